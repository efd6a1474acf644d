"""The former location of `waiting_in`."""

from outbox_core.worker.broker import waiting_in

__all__ = ["waiting_in"]
