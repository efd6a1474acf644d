"""Send hints with the broker settings and routes of a Celery app."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.integrations.celery.hints import BrokerHints, connection_of
from outbox_core.integrations.celery.sender import CAPACITY, FLUSH_S, PAUSE_S, BackgroundSender, Sender

if TYPE_CHECKING:
    from celery import Celery

__all__ = ["CAPACITY", "FLUSH_S", "PAUSE_S", "BackgroundSender", "CeleryHints", "Sender"]


class CeleryHints(BrokerHints):
    """The hints of a Celery app."""

    def __init__(self, app: Celery, expires_s: float) -> None:
        super().__init__(
            lambda: connection_of(app),
            lambda task, queue: queue or app.amqp.router.route({}, task)["queue"].name,
            expires_s,
        )
