"""Run beat's ticks, and those that are overdue because no beat sends them."""

from __future__ import annotations

import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.errors import OutboxError
from outbox_core.worker.loop import POLL_S, Loop

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from outbox_core.pruning import Pass
    from outbox_core.worker.entry_points import WorkerEntryPoints
    from outbox_core.worker.pool import Pool

_OVERDUE_SHARE = 0.4
"""A tick is overdue this fraction of its interval after it is due. Until then it is left to beat."""

_MAX_CHECK_S = 60.0


@dataclass(slots=True)
class _Tick:
    run: Callable[[], None]
    interval: timedelta
    stored_name: str = ""
    received: bool = False
    check_at: float = 0.0


class Ticker:
    """Ticks never wait for a pool process. The stored time of each removes duplicates between workers and beats."""

    def __init__(self, outbox: WorkerEntryPoints, pool: Pool) -> None:
        self._outbox = outbox
        self._pool = pool
        limits = outbox.settings.limits
        self._ticks = {
            "drain_tick": _Tick(outbox.drain_tick, limits.drain_tick, "drain"),
            "sweep_tick": _Tick(outbox.sweep_tick, limits.sweep_tick, "sweep"),
            "repair_undrained": _Tick(outbox.repair_undrained, limits.repair_tick),
            "consumers_tick": _Tick(self._consumers_tick, limits.consumer_poll),
            "prune": _Tick(outbox.prune, limits.prune_tick),
        }
        self._passes: deque[Pass] = deque()
        self.loop = Loop("running ticks", self._step)

    def receive(self, name: str) -> None:
        """Note a tick from beat. Other names are ignored."""
        if tick := self._ticks.get(name):
            tick.received = True
            self.loop.wake()

    def continue_pruning(self, position: Pass) -> None:
        """Continue a pass after the ticks that are due."""
        self._passes.append(position)

    def _consumers_tick(self) -> None:
        if self._pool.duties().consumers:  # It reserves the consumers for this worker.
            self._outbox.consumers_tick()

    def _step(self) -> float:
        if self._pool.is_stopping():
            return POLL_S
        for tick in self._ticks.values():
            if self._is_due(tick):
                with suppress(OutboxError):  # It has been logged.
                    tick.run()
        if self._passes:
            with suppress(OutboxError):
                self._outbox.prune_more(*self._passes.popleft())
            return 0.0
        return min(tick.check_at for tick in self._ticks.values()) - time.monotonic()

    def _is_due(self, tick: _Tick) -> bool:
        now = time.monotonic()
        received, tick.received = tick.received, False
        if not received and now < tick.check_at:
            return False
        finder = self._outbox.finder
        if received or not tick.stored_name or finder is None:
            tick.check_at = now + min(tick.interval.total_seconds(), _MAX_CHECK_S)
            return True
        tick.check_at = now + min(tick.interval.total_seconds() / 2, _MAX_CHECK_S)
        return finder.is_tick_overdue(tick.stored_name, tick.interval * _OVERDUE_SHARE)
