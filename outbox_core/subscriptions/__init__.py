"""What events start: subscriptions, the drain, bots and backfills."""
