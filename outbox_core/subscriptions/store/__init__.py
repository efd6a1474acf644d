"""The queries of subscriptions, their declarations and the drain."""
