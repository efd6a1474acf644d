"""The beat schedule, and the check that keeps ticks from piling up while no worker receives them."""

from __future__ import annotations

import logging
import runpy
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outbox_core.integrations.celery.broker import waiting_in

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.domain.limits import Limits

# Loaded by path, because the application may have its own module called beat_schedule.
TICKS = runpy.run_path(str(Path(__file__).parents[3] / "beat_schedule.py"))["TICKS"]

_logger = logging.getLogger("tasks.beat")


def ticks(limits: Limits) -> dict[str, dict[str, object]]:
    """Return the beat schedule with the deployment's intervals."""
    return {
        tick.name: {
            "task": tick.task,
            "schedule": getattr(limits, tick.limit).total_seconds(),
            "options": {"expires": limits.tick_expiry.total_seconds(), "queue": tick.queue},
        }
        for tick in TICKS
    }


class TickGate:
    """Allows a tick only if its queue has been seen empty since this beat last sent that kind of tick.

    So at most one tick of each kind is queued per running beat, even across restarts, and no kind starves another.
    """

    def __init__(self) -> None:
        self._sendable: dict[str, set[str]] = {}

    def allows(self, producer: Any, queue: str, kind: str, kinds: Iterable[str]) -> bool:
        """Return whether to send a tick of this kind now. Never raises."""
        sendable = self._sendable.setdefault(queue, set())
        try:
            waiting = waiting_in(producer, queue)
        except Exception as error:  # noqa: BLE001 - beat must survive any broker error
            # Send anyway: publishing either reconnects or reports the error.
            _logger.warning("beat cannot inspect queue %s: %s", queue, type(error).__name__)
            sendable.discard(kind)
            return True
        if not waiting:
            sendable.update(kinds)
        allowed = kind in sendable
        sendable.discard(kind)
        return allowed
