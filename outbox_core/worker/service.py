"""Everything that the outbox runs in a worker's main process: the dispatcher, the ticks and consumers' polls."""

from __future__ import annotations

import threading
from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.effects.pausing import end_timed_pauses
from outbox_core.effects.workers import RECORD_INTERVAL
from outbox_core.errors import OutboxError
from outbox_core.handlers import observers
from outbox_core.lifecycle.ticks import consumers_tick_name
from outbox_core.stores.mongo.announcing import Watched
from outbox_core.worker.dispatcher import Dispatcher
from outbox_core.worker.loop import POLL_S, Loop
from outbox_core.worker.pacing import Spacing, TenantQueue
from outbox_core.worker.pool_process import PoolCall
from outbox_core.worker.relaying import Relaying
from outbox_core.worker.scheduler import Scheduler
from outbox_core.worker.watcher import Watcher

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from outbox_core.effects.retention import Pass
    from outbox_core.stores.mongo.finding import WorkFinder
    from outbox_core.stores.mongo.polling import Polled
    from outbox_core.tasks.periodic.firing import Entries
    from outbox_core.worker.api import WorkerMethods
    from outbox_core.worker.members import Members
    from outbox_core.worker.pool import Pool


_OVERDUE_SHARE = 0.4
"""A tick is overdue this fraction of its interval after it is due. Until then it is left to beat."""

_FALLBACK_INTERVALS = 10
"""Polls show when a tick with a stored name is overdue. In case they fail, it is also tried after this many."""

_MAX_CHECK_S = 60.0

_IDLE_S = 60.0


class WorkerService:
    """The dispatcher, the ticks and the consumers' polls. As `Hints`, it wakes the right one.

    `create_outbox` receives this object as its hints. A PostgreSQL-only worker has no dispatcher.
    """

    def __init__(
        self,
        create_outbox: Callable[[WorkerService], WorkerMethods],
        pool: Pool,
        *,
        drain_in_pool: bool,
        entries: Entries,
    ) -> None:
        self.outbox = outbox = create_outbox(self)
        self.pool = pool
        self.ticker = Ticker(outbox, pool)
        self._polls = ConsumerPolls(outbox, pool)
        self._loops = [self.ticker.loop, self._polls.loop]
        self._stop_listening: Callable[[], None] = lambda: None
        self.dispatcher: Dispatcher | None = None
        settings = outbox.settings
        finder = outbox.finder
        if finder is not None:
            self.dispatcher = Dispatcher(
                outbox.store, finder, outbox.runtime, pool, watch=settings.hints, drain_in_pool=drain_in_pool
            )
            self._loops += self.dispatcher.loops
            self.dispatcher.poller.on_polled.append(self.ticker.note_polled)
            if outbox.tasks.keys():
                self.ticker.add("subscriptions", self.dispatcher.drainer.subscriptions.sync, RECORD_INTERVAL)
            self.dispatcher.poller.app = entries.app
            for computed in {False, any(entry.build for entry in entries.by_key.values())}:
                scheduler = Scheduler(outbox.store, outbox.runtime, entries, computed=computed)
                self.dispatcher.poller.on_polled.append(scheduler.note_polled)
                self._loops.append(scheduler.loop)
            if settings.postgres_url:
                self._loops.append(Relaying(outbox, pool, self.dispatcher).loop)
            if settings.hints and not (settings.postgres_url and settings.postgres_table):
                self._loops.append(self._watch_cards(finder, self.dispatcher.members))
        self._locator = Loop("asking PostgreSQL whether it holds the consumers", self._locate_consumers)
        if settings.postgres_url:
            self._loops.append(self._locator)
        self._starter = Loop("preparing the database", self._start_when_ready)

    def start(self) -> None:
        """Start in the background, once the database can be reached and has its schema."""
        self._starter.start()

    def _start_when_ready(self) -> float:
        self.outbox.require_schema()
        self.ticker.run_first("subscriptions")
        self._starter.stop()
        for loop in self._loops:
            loop.start()
        return 0.0

    def _locate_consumers(self) -> float:
        """This has its own thread, so that an outage of PostgreSQL delays no tick."""
        outbox = self.outbox
        if outbox.lifecycle is outbox.postgres and outbox.settings.hints and observers.ids():
            self._stop_listening = outbox.watch_lifecycle(self._polls.wake)
        self._locator.stop()
        self.ticker.receive("consumers_tick")
        return 0.0

    def _watch_cards(self, finder: WorkFinder, members: Members) -> Loop:
        """Two workers listen for each tenant, because an idle consumer that is not woken can wait for a minute."""
        outbox = self.outbox
        topic = consumers_tick_name(observers.ids())

        def is_wanted() -> bool:
            return self._polls.is_wanted() and outbox.is_lifecycle_known and outbox.lifecycle is outbox.store

        watcher = Watcher(
            Watched.LIFECYCLE,
            select=lambda: members.share(topic, copies=2),
            watch=partial(finder.announcing.watch_tenants, Watched.LIFECYCLE),
            on_insert=lambda inserted: self._polls.wake(inserted.tenant_id),
            on_missed=lambda: self.ticker.receive("consumers_tick"),
            is_busy=lambda: False,
            spacing=Spacing(outbox.runtime),
        )
        members.offer(lambda: [topic] if is_wanted() and not watcher.refused else [])
        members.on_change.append(watcher.wake)
        return watcher

    def stop(self) -> None:
        """Stop every thread, and store what remains. Call this once the pool has stopped."""
        for loop in (self._starter, *self._loops):
            loop.stop()
        if self.dispatcher is not None:
            self.dispatcher.flush(self.outbox.settings.limits.effect_lease.total_seconds())
        self.outbox.flush_meters()
        threading.Thread(target=self._close, name="outbox: closing", daemon=True).start()

    def _close(self) -> None:
        """Close the connection without delaying the shutdown. The process may continue, as it does in tests."""
        for loop in (self._starter, *self._loops):
            loop.join(_IDLE_S)
        self._stop_listening()
        self.outbox.close()

    def drain(self, tenant_id: str, token: str | None = None) -> bool:
        """Wake the drainer for events that a tick has found."""
        return self.turn(tenant_id, token)

    def turn(self, tenant_id: str, token: str | None = None) -> bool:  # noqa: ARG002 - the names in Hints
        """Wake the drainer, if this worker drains."""
        if self.dispatcher is None or not self.dispatcher.drainer.is_on_duty():
            return False
        self.dispatcher.drainer.announce(tenant_id)
        return True

    def slice(self, tenant_id: str, token: str | None) -> bool:
        """Wake the claimer for the default queue."""
        return self.tasks(tenant_id, "", token, 0.0)

    def tasks(self, tenant_id: str, queue: str, token: str | None, seconds: float) -> bool:  # noqa: ARG002 - as above
        """Wake the claimer for a queue, after a delay."""
        if self.dispatcher is not None:
            self.dispatcher.claimer.announce(queue, tenant_id, seconds)
        return self.dispatcher is not None

    def permit_freed(self, tenant_id: str, queue: str) -> None:
        """Let the claimer look for effects that were refused a permit."""
        if self.dispatcher is not None:
            self.dispatcher.claimer.note_permit_freed(queue, tenant_id)

    def unblock(self, tenant_id: str) -> None:
        """Pass on a tenant's free ordering keys."""
        if self.dispatcher is not None:
            self.dispatcher.unblocker.add(tenant_id)

    def poll(self, tenant_id: str, consumer_id: str) -> bool:
        """Submit a consumer's poll to the pool."""
        self._polls.poll(tenant_id, consumer_id)
        return True

    def wake(self, tenant_id: str) -> bool:
        """Wake a tenant's consumers."""
        self._polls.wake(tenant_id)
        return True

    def prune_more(self, position: Pass) -> bool:
        """Continue pruning after the ticks that are due."""
        self.ticker.continue_pruning(position)
        return True

    def unconsumed(self, queues: Sequence[str]) -> Sequence[str]:
        """Return the queues that no worker consumes."""
        return self.pool.unconsumed(queues)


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
            "sweep_tick": _Tick(outbox.sweep_tick, limits.sweep_tick, "sweep"),
            "repair_undrained": _Tick(outbox.repair_undrained, limits.repair_tick),
            "consumers_tick": _Tick(self._consumers_tick, limits.consumer_poll),
            "prune": _Tick(outbox.prune, limits.prune_tick),
        }
        self._passes: deque[Pass] = deque()
        self._pause_is_over = False
        self.loop = Loop("running periodic checks", self._step)

    def add(self, name: str, run: Callable[[], None], interval: timedelta) -> None:
        """Add a check that every worker runs for itself."""
        self._ticks[name] = _Tick(run, interval)

    def run_first(self, name: str) -> None:
        """Run a check, if there is one with this name, before the worker's threads start."""
        if (tick := self._ticks.get(name)) and self._is_due(tick):
            with suppress(OutboxError):
                tick.run()

    def receive(self, name: str) -> None:
        """Note a tick from beat. Other names are ignored."""
        if tick := self._ticks.get(name):
            tick.received = True
            self.loop.wake()

    def note_polled(self, polled: Polled) -> None:
        """Run the ticks that are overdue, or have no valid time, and lift the pauses that are over."""
        if polled.pause_is_over:
            self._pause_is_over = True
            self.loop.wake()
        for name, tick in self._ticks.items():
            if not tick.stored_name:
                continue
            margin = tick.interval * _OVERDUE_SHARE
            ahead = polled.ticks.get(tick.stored_name)
            # A time far ahead means that the server clock has stepped back.
            if ahead is None or not -margin < ahead < 10 * margin:
                self.receive(name)

    def continue_pruning(self, position: Pass) -> None:
        """Continue a pass after the ticks that are due."""
        self._passes.append(position)

    def _consumers_tick(self) -> None:
        # The tick reserves the consumers for this worker.
        if self._pool.duties().consumers and self._outbox.is_lifecycle_known:
            self._outbox.consumers_tick()

    def _step(self) -> float:
        if self._pool.is_stopping():
            return POLL_S
        if self._pause_is_over:
            self._pause_is_over = False
            end_timed_pauses(self._outbox.store, self._outbox.runtime)
        for tick in self._ticks.values():
            if self._is_due(tick):
                with suppress(OutboxError):  # It has been logged.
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


class ConsumerPolls:
    """Keeps at most one poll of each consumer in this worker's pool."""

    def __init__(self, outbox: WorkerMethods, pool: Pool) -> None:
        self._outbox = outbox
        self._pool = pool
        self._woken = TenantQueue(outbox.runtime)
        self._lock = threading.RLock()
        self._again: dict[tuple[str, str], bool] = {}
        self.loop = Loop("waking consumers", self._step)

    def is_wanted(self) -> bool:
        """Return whether this worker runs any consumer."""
        return bool(observers.ids()) and self._pool.duties().consumers and not self._pool.is_stopping()

    def wake(self, tenant_id: str | None) -> None:
        """Note that a tenant has new lifecycle events. For None, the next tick finds them."""
        if tenant_id and self.is_wanted():
            with self._lock:  # A poll that holds its lease is not woken, but may have passed these events.
                self._again.update({key: True for key in self._again if key[0] == tenant_id})
            self._woken.add(tenant_id)
            self.loop.wake()

    def _step(self) -> float:
        self._woken.serve(self._wake_consumers)
        return 0.0 if self._woken else _IDLE_S

    def _wake_consumers(self, tenant_id: str) -> None:
        with suppress(OutboxError):  # It has been logged, and the next tick finds the consumers.
            self._outbox.wake_consumers(tenant_id)

    def poll(self, tenant_id: str, consumer_id: str) -> None:
        """Submit a poll or, if one is in the pool already, repeat that one when it ends."""
        key = (tenant_id, consumer_id)
        with self._lock:
            submitted = key in self._again
            self._again[key] = submitted
        if not submitted:
            limits = self._outbox.settings.limits
            time_limit = observers.longest_limit(limits) + limits.slice_time + limits.kill_grace
            self._pool.submit([PoolCall("poll_consumer", key, time_limit.total_seconds(), partial(self._finish, key))])

    def _finish(self, key: tuple[str, str], more: object) -> None:
        with self._lock:
            again = self._again.pop(key)
        if (more or again) and self.is_wanted():
            self.poll(*key)
