"""Deliver committed deletions and restores, in order, to consumers with durable cursors."""

from outbox_core.lifecycle.hosting import LifecycleConsumer

__all__ = ["LifecycleConsumer"]
