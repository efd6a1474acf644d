"""The former location of `StopFlag`."""

from outbox_core.integrations.celery.stopping import StopFlag

__all__ = ["StopFlag"]
