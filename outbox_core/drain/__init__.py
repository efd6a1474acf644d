"""Match a tenant's new events against its subscriptions and create their effects."""
