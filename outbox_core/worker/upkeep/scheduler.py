"""A worker's thread that fires the schedules of tasks when its poll shows that one is due."""

from __future__ import annotations

import math
from concurrent.futures import Future, wait
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.workers import GONE_AFTER, RECORD_INTERVAL
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.engine.run.pool import PoolCall
from outbox_core.errors import DefinitiveError, UnreachableError
from outbox_core.tasks.periodic.firing import Firing
from outbox_core.tasks.periodic.syncing import EntrySync

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from outbox_core.engine.model.polled import DueSchedule, Polled
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.tasks.periodic.firing import Entries

_TURN_S = 0.1
"""Workers try in turn, this far apart, so that usually only one reads and writes."""

_COMPUTING_S = 600.0
_LAST_TURN = 6
_OUTAGE_S = 30.0
"""A longer time without a successful poll is an outage. An election is shorter."""

_LONGEST_UPTIME_S = 3_600.0
"""Occurrences that are later than this, as after a jump of the clock, count as missed in an outage."""


class Scheduler:
    """It sends no command while nothing is due, except to keep an app's entries in step with its code.

    A second one fires the entries with `computed` arguments, so that slow user code delays no other schedule.
    """

    def __init__(self, store: Store, runtime: Runtime, entries: Entries, *, computed: bool = False) -> None:
        self._store = store
        self._runtime = runtime
        self._computed = computed
        own = {key: entry for key, entry in entries.by_key.items() if bool(entry.build) == computed}
        self._entries = replace(entries, by_key=own)
        self._firing = Firing(store, runtime, self._entries, at_run_time=not computed)
        self._sync = EntrySync(store, runtime, entries)
        self._sync_at = 0.0
        self._fire_at = math.inf
        self._polled_at = self._up_since = runtime.clock.monotonic()
        self._knows_others = False
        self._has_leftovers = False
        self._turn_s = 0.0
        self.loop = Loop("storing the calls of schedules", self.step, on_demand=not entries.is_periodic)

    def note_polled(self, polled: Polled) -> None:
        """Plan the next pass."""
        now = self._runtime.clock.monotonic()
        if now - self._polled_at > _OUTAGE_S:
            self._up_since = now
            self._knows_others = True
        self._polled_at = now
        earlier = sum(peer.worker_id < self._runtime.worker for peer in polled.peers)
        self._turn_s = _TURN_S * min(earlier, _LAST_TURN)
        own = [one.delay_s for one in polled.schedules if self._is_own(one)]
        late_s = -GONE_AFTER.total_seconds()
        self._has_leftovers = any(one.is_entry and one.delay_s < late_s for one in polled.schedules)
        if own:
            self._fire_at = min(self._fire_at, now + max(0.0, min(own)) + self._turn_s)
        if own or self._has_leftovers:
            self.loop.wake()

    def _is_own(self, schedule: DueSchedule) -> bool:
        return schedule.key in self._entries.by_key if schedule.is_entry else not self._computed

    def step(self) -> float:
        """Do what is due, and return the seconds until the next step."""
        if self._runtime.stopping():
            return POLL_S
        clock = self._runtime.clock
        syncs = not self._computed and (self._entries.is_periodic or self._has_leftovers)
        if syncs and clock.monotonic() >= self._sync_at:
            self._sync_at = clock.monotonic() + 2 * POLL_S  # If it fails, schedules are fired before it is repeated.
            self._sync.sync()
            self._sync_at = clock.monotonic() + RECORD_INTERVAL.total_seconds()
        if clock.monotonic() >= self._fire_at:
            self._fire_at = math.inf
            self._fire()
        wake_at = min(self._fire_at, self._sync_at) if syncs else self._fire_at
        return wake_at - clock.monotonic()

    def _fire(self) -> None:
        clock = self._runtime.clock
        if clock.monotonic() - self._polled_at > _OUTAGE_S:
            return
        if not self._knows_others:
            now = self._store.maintenance.now()
            own_start = now - timedelta(seconds=clock.monotonic() - self._up_since)
            workers = [worker for worker in self._store.workers.all() if worker.app == self._entries.app]
            self._up_since -= (own_start - _up_since(workers, own_start)).total_seconds()
            self._knows_others = True
        fired = self._firing.fire(timedelta(seconds=min(clock.monotonic() - self._up_since, _LONGEST_UPTIME_S)))
        wait_s = fired.wait_s
        if fired.is_contended:
            wait_s = (_TURN_S / 5 + 5 * self._turn_s) * self._runtime.entropy.jitter()
        elif wait_s:
            wait_s += self._turn_s
        self._fire_at = min(self._fire_at, clock.monotonic() + wait_s)


def _up_since(workers: Sequence[Worker], since: datetime) -> datetime:
    """Return since when some worker has been up without a break. One that was killed may have outlived its report."""
    for worker in sorted(workers, key=lambda worker: worker.seen_at, reverse=True):
        if worker.seen_at + (timedelta(0) if worker.stopped else RECORD_INTERVAL * 1.1) >= since:
            since = min(since, worker.started_at)
    return since


def entry_topics(entries: Entries) -> list[str]:
    """Return the topic that workers with the same entries share, so that some of them always poll every second."""
    versions = "|".join([entries.app, *sorted(entries.tokens)])
    return [f"schedules:{crc32(versions.encode()):x}"] if entries.by_key else []


def computed_in_pool(entries: Entries, pool: Pool) -> Entries:
    """Return entries whose arguments the pool computes. Processes that are forked later must inherit no connection."""

    def build(key: str) -> NewTask:
        built: Future[NewTask | str | None] = Future()
        pool.submit([PoolCall("build_entry", (key,), _COMPUTING_S, built.set_result)])
        while not pool.is_stopping() and not wait([built], POLL_S).done:
            pass
        if pool.is_stopping():
            raise UnreachableError("the worker is stopping")
        if isinstance(call := built.result(), NewTask):
            return call
        raise DefinitiveError(call or "the process that computed its arguments has ended")

    by_key = {key: one._replace(build=partial(build, key)) if one.build else one for key, one in entries.by_key.items()}
    return replace(entries, by_key=by_key)
