"""Deliver new events to functions in this process, as `outbox.follow_events` does. Nothing is stored."""
