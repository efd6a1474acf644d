"""A beat scheduler that keeps ticks from piling up while no worker receives them.

One queued tick is as good as many. Other schedulers are safe too, but their ticks can accumulate.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from celery.beat import Scheduler as UpstreamScheduler

from outbox_core.worker.celery.beat import TickGate

if TYPE_CHECKING:
    from celery.beat import ScheduleEntry

_logger = logging.getLogger(__name__)


class Scheduler(UpstreamScheduler):
    """Celery's in-memory scheduler, with a queue check before each tick. A skipped tick waits for its next interval."""

    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ANN401 - as Celery's
        """Start with no sendable ticks, because a new beat does not know what is queued."""
        self._gate = TickGate()
        super().__init__(*args, **options)

    def apply_entry(self, entry: ScheduleEntry, producer: Any = None) -> None:  # noqa: ANN401 - kombu's
        """Send a due tick unless one may already be queued. Never raises."""
        queue = entry.options.get("queue")
        if queue is None or self._gate.allows(producer, queue, entry.name, self.schedule):
            super().apply_entry(entry, producer=producer)
        else:
            _logger.debug("tick %s skipped: one may already be queued", entry.name)
