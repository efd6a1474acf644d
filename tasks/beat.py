"""A beat scheduler that keeps ticks from piling up while workers are busy.

One queued tick is as good as many. Other schedulers are safe too, but their ticks accumulate behind slow bots.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from celery.beat import Scheduler as UpstreamScheduler

from outbox_core.integrations.celery.broker import waiting_in
from tasks import clock

if TYPE_CHECKING:
    from celery.beat import ScheduleEntry

_logger = logging.getLogger(__name__)


class Scheduler(UpstreamScheduler):
    """Celery's in-memory scheduler, with a queue check before each tick.

    A tick is sent only if its queue has been seen empty since this beat last sent that kind of tick. So at most one
    tick of each kind is queued per running beat, even across restarts, and no kind starves another. A skipped tick is
    considered again at its next interval.
    """

    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ANN401 - as Celery's
        """Start with no sendable ticks, because a new beat does not know what is queued."""
        self._sendable: dict[str, set[str]] = {}
        super().__init__(*args, **options)

    def apply_entry(self, entry: ScheduleEntry, producer: Any = None) -> None:  # noqa: ANN401 - kombu's
        """Send a due tick unless one may already be queued. Never raises."""
        clock.check_in_background("beat")
        if self._should_send(entry, producer):
            super().apply_entry(entry, producer=producer)
        else:
            _logger.debug("tick %s skipped: one may already be queued", entry.name)

    def _should_send(self, entry: ScheduleEntry, producer: Any) -> bool:  # noqa: ANN401 - kombu's
        queue = entry.options.get("queue")
        if queue is None:
            return True
        sendable = self._sendable.setdefault(queue, set())
        try:
            waiting = waiting_in(producer, queue)
        except Exception as error:  # noqa: BLE001 - beat must survive any broker error
            # Send anyway: publishing either reconnects or reports the error.
            _logger.warning("beat cannot inspect queue %s: %s", queue, type(error).__name__)
            sendable.discard(entry.name)
            return True
        if not waiting:
            sendable.update(self.schedule)
        should_send = entry.name in sendable
        sendable.discard(entry.name)
        return should_send
