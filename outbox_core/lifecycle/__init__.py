"""Deliver committed deletions and restores, in order, to consumers with durable cursors."""

import importlib


def __getattr__(name: str) -> object:
    """Keep `from outbox_core.lifecycle import LifecycleConsumer` working."""
    if name != "LifecycleConsumer":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("outbox_core"), name)
