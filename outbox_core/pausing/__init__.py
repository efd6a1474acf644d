"""Pause and resume tenants, subscriptions, bots and consumers."""

from outbox_core.pausing.api import Pausing

__all__ = ["Pausing"]
