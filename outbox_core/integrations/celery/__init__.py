"""Add the outbox to a Celery app with `install`, and make its tasks durable with `DurableTask`."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from outbox_core.integrations.celery.hosted import install
    from outbox_core.integrations.celery.task import DurableTask

__all__ = ["DurableTask", "install"]

_MODULES = {"install": "hosted", "DurableTask": "task"}


def __getattr__(name: str) -> object:
    """Import on first use, so that importing a submodule does not load the others."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
