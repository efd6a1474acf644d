"""The thread of a worker that runs the ticks, when beat requests them or they are overdue."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.engine.model.server_clock import CLOCK_TOLERANCE
from outbox_core.engine.mongo.client import compressed
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.errors import AccessDeniedError, OutboxError
from outbox_core.subscriptions.pausing import end_timed_pauses
from outbox_core.tasks.revoking.stopping import end_lately_revoked
from outbox_core.worker.upkeep.clock_steps import ClockSteps

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import timedelta

    from outbox_core.engine.model.polled import Polled
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.run.pruning import Pass
    from outbox_core.operations.upkeep.api import WorkerMethods


_OVERDUE_SHARE = 0.4
"""A tick is overdue this fraction of its interval after it is due. Until then it is left to beat."""

_FAR_AHEAD_INTERVALS = 4
"""If a tick is due more than this many intervals from now, the server's clock has gone back."""

_FALLBACK_INTERVALS = 10
"""Polls show when a tick with a stored name is overdue. In case they fail, it is also tried after this many."""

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

    def __init__(self, outbox: WorkerMethods, pool: Pool) -> None:
        self._outbox = outbox
        self._pool = pool
        self._clock = outbox.runtime.clock
        limits = outbox.settings.limits
        self._ticks = {
            "drain_tick": _Tick(outbox.drain_tick, limits.drain_tick, "drain"),
            "sweep_tick": _Tick(self._sweep, limits.sweep_tick, "sweep"),
            "repair_undrained": _Tick(outbox.repair_undrained, limits.repair_tick),
            "consumers_tick": _Tick(self._consumers_tick, limits.consumer_poll),
            "prune": _Tick(outbox.prune, limits.prune_tick),
        }
        self._clock_steps: ClockSteps | None = None
        """It is made at the first poll, because only a worker with MongoDB polls."""
        self._passes: deque[Pass] = deque()
        self._pause_is_over = False
        self._has_recent_revocation = False
        self._peer_ids: set[str] = set()
        self.loop = Loop("running periodic checks", self._step)

    def add(self, name: str, run: Callable[[], None], interval: timedelta) -> None:
        """Add a check that every worker runs for itself."""
        self._ticks[name] = _Tick(run, interval)

    def run_first(self, name: str) -> None:
        """Run a check before the worker's threads start. Raises TransientError, unless a privilege is missing."""
        tick = self._ticks[name]
        with suppress(AccessDeniedError):
            tick.run()
        tick.check_at = self._clock.monotonic() + tick.interval.total_seconds()

    def receive(self, name: str) -> None:
        """Note a tick from beat. Other names are ignored."""
        if tick := self._ticks.get(name):
            tick.received = True
            self.loop.wake()

    def note_polled(self, polled: Polled) -> None:
        """Run the ticks that are overdue, or have no valid time, and lift the pauses that are over."""
        peer_ids = {peer.worker_id for peer in polled.peers}
        if not peer_ids >= self._peer_ids:  # A worker has left, perhaps the last with a version of `on`.
            self.receive("subscriptions")
        self._peer_ids = peer_ids
        self._has_recent_revocation = polled.has_recent_revocation
        if polled.pause_is_over:
            self._pause_is_over = True
            self.loop.wake()
        tick_is_ahead = False
        for name, tick in self._ticks.items():
            if not tick.stored_name:
                continue
            margin = tick.interval * _OVERDUE_SHARE
            far_ahead = tick.interval * _FAR_AHEAD_INTERVALS
            ahead = polled.ticks.get(tick.stored_name)
            if ahead is None or not -margin < ahead < far_ahead:
                self.receive(name)
            tick_is_ahead |= ahead is not None and ahead > far_ahead + CLOCK_TOLERANCE
        self._watch_clock(tick_is_ahead=tick_is_ahead)

    def _watch_clock(self, *, tick_is_ahead: bool) -> None:
        if self._clock_steps is None:
            self._clock_steps = ClockSteps(self._outbox.store, self._outbox.runtime)
        self._clock_steps.note_polled(tick_is_ahead=tick_is_ahead)
        if self._clock_steps.is_due:
            self.loop.wake()

    def continue_pruning(self, position: Pass) -> None:
        """Continue a pass after the ticks that are due."""
        self._passes.append(position)

    def _sweep(self) -> None:
        self._outbox.sweep_tick()
        if self._has_recent_revocation:
            self._outbox._effects_tick("the check for revoked calls", end_lately_revoked)  # noqa: SLF001 - not public

    def _consumers_tick(self) -> None:
        # The tick reserves the consumers for this worker.
        if self._pool.duties().consumers and self._outbox.is_lifecycle_known:
            self._outbox.consumers_tick()

    def _step(self) -> float:
        if self._pool.is_stopping():
            return POLL_S
        if self._clock_steps:
            self._clock_steps.correct()
        if self._pause_is_over:
            self._pause_is_over = False
            end_timed_pauses(self._outbox.store, self._outbox.runtime)
        for tick in self._ticks.values():
            if self._is_due(tick):
                with suppress(OutboxError), compressed():  # The error has been logged.
                    tick.run()
        if self._passes:
            with suppress(OutboxError):
                self._outbox.prune_more(*self._passes.popleft())
            return 0.0
        return min(tick.check_at for tick in self._ticks.values()) - self._clock.monotonic()

    def _is_due(self, tick: _Tick) -> bool:
        now = self._clock.monotonic()
        received, tick.received = tick.received, False
        if not received and now < tick.check_at:
            return False
        intervals = _FALLBACK_INTERVALS if tick.stored_name else 1
        tick.check_at = now + min(intervals * tick.interval.total_seconds(), _MAX_CHECK_S)
        return True
