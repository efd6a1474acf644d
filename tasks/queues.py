"""The former location of `waiting_in`."""

from outbox_core.worker.celery.broker import waiting_in

__all__ = ["waiting_in"]
