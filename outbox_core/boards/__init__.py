"""Boards and cards, whose changes commit together with their events."""

import importlib


def __getattr__(name: str) -> object:
    """Keep `from outbox_core.boards import Boards` working."""
    if name != "Boards":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module("outbox_core"), name)
