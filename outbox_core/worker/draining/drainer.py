"""Drain the tenants that have new events."""

from __future__ import annotations

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.engine.dispatch.pacing import Spacing, TenantQueue
from outbox_core.engine.dispatch.peers import EVENTS
from outbox_core.engine.dispatch.wakeups import Wakeup, Wakeups
from outbox_core.engine.dispatch.watcher import Watcher
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import IDLE, POLL_S, Loop
from outbox_core.engine.run.pool import PoolCall
from outbox_core.engine.store.announcing import Inserted, Watched
from outbox_core.engine.store.polling import SAMPLE
from outbox_core.operations.handover import Handovers
from outbox_core.operations.upkeep.ticks import hint_undrained
from outbox_core.subscriptions.declaring import SubscriptionSync
from outbox_core.subscriptions.drain import Step, drain_group

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.model.polled import Polled
    from outbox_core.engine.model.workers import Peer
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.announcing import Announcing
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.worker.draining.direct import DirectLaunches


_FREQUENT_PER_SECOND = 80
_MAX_DRAINERS = 4


class Drainer:
    """Drains in the main process or, if bots' ordering-key functions may be called, `in_pool`.

    Those functions are user code, which must not delay the renewal of leases in the main process.

    A change stream costs the server time for every write to any collection. So only one worker listens for events, and
    a worker without subscribers relies on its polls until it meets an event.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - the dispatcher's parts
        self,
        store: Store,
        announcing: Announcing,
        runtime: Runtime,
        held: HeldJobs,
        pool: Pool,
        peers: Peers,
        wakeups: Wakeups,
        direct: DirectLaunches,
        poll_now: Callable[[], None],
        *,
        watch: bool,
        in_pool: bool,
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._peers = peers
        self._wakeups = wakeups
        self._direct = direct
        self._poll_now = poll_now
        self._watch = watch
        self._in_pool = in_pool
        self._tenants = TenantQueue(runtime)
        self._yielded: dict[str, float] = {}
        self._stuck_until: dict[str, float] = {}
        self._search = False
        self._running_in_pool = False
        self._pool_steps: Mapping[str, Step] | None = None
        self._expects_events = any(runtime.bots)
        self._spacing = Spacing(runtime, threshold_per_s=_FREQUENT_PER_SECOND)
        self.subscriptions = SubscriptionSync(store, runtime, Handovers(store, runtime).carry_out)
        self.loop = Loop("looking for new events", self.step, on_demand=True)
        self.watcher = Watcher(
            Watched.EVENTS,
            select=lambda: Watched.EVENTS if peers.listens(EVENTS) else None,
            watch=announcing.watch_tenants,
            on_inserts=self._divide,
            on_missed=self._search_now,
            is_busy=lambda: peers.is_alone and bool(self._tenants),
            spacing=self._spacing,
        )
        wakeups.on_received.append(self._note_wakeup)
        peers.offer(self._topics)
        peers.on_update.append(self.watcher.follow)

    def _topics(self) -> list[str]:
        able = self._watch and not self.watcher.refused
        expects_events = self._expects_events or self.subscriptions.routes
        return [EVENTS] if able and expects_events and self.is_on_duty() else []

    def is_on_duty(self) -> bool:
        """Return whether this worker drains. If drains need a pool, a subscribed task must not wait for another's."""
        duties = self._pool.duties()
        has_subscribed_tasks = bool(duties.queues and self.subscriptions.routes)
        return (duties.drains or (self._in_pool and has_subscribed_tasks)) and not self._pool.is_stopping()

    def announce(self, tenant_id: str) -> None:
        """Note that a tenant has new events."""
        if not self._expects_events:
            self._expects_events = True
            self._poll_now()
        self._tenants.add(tenant_id)
        self.loop.wake()

    def _divide(self, inserts: Sequence[Inserted]) -> None:
        """Give each tenant to the same worker every time, because two drains of one tenant repeat each other's work."""
        drainers = self._drainers()
        tenants = defaultdict(list)
        for inserted in inserts:
            tenants[drainers[crc32(inserted.tenant_id.encode()) % len(drainers)]].append(inserted.tenant_id)
        for peer, tenant_ids in tenants.items():
            wakeup = Wakeup(undrained=tenant_ids)
            if peer.worker_id == self._runtime.worker:
                self._note_wakeup(wakeup)
            else:
                self._wakeups.send(peer, wakeup)

    def _drainers(self) -> list[Peer]:
        """The listener drains alone, unless events are frequent."""
        others = self._wakeups.reachable(EVENTS) if self._spacing.is_frequent() else []
        return [self._peers.own, *others][:_MAX_DRAINERS]

    def _note_wakeup(self, wakeup: Wakeup) -> None:
        if wakeup.undrained and (substitute := self._substitute()):
            self._wakeups.send(substitute, Wakeup(undrained=wakeup.undrained))
            return
        for tenant_id in wakeup.undrained:
            self.announce(tenant_id)

    def _substitute(self) -> Peer | None:
        """Return the next free worker, if a drain needs a process and this one has none."""
        if not self._in_pool or self._pool.spare() > self._held.unfinished:
            return None
        later = [peer for peer in self._wakeups.reachable(EVENTS) if peer.worker_id > self._runtime.worker]
        return next((peer for peer in later if not peer.full), None)

    def note_polled(self, polled: Polled) -> None:
        """Take the undrained tenants that no other worker is draining."""
        if not self.is_on_duty():
            return
        watched = bool(self._peers.members(EVENTS))
        now = self._runtime.clock.monotonic()
        for tenant_id, neglected in polled.undrained.items():
            stuck = now < self._stuck_until.get(tenant_id, 0.0)
            paused = Scope(PauseKind.TENANT, tenant_id) in polled.pauses
            if not paused and (not watched or (neglected and not stuck)):
                self.announce(tenant_id)
        if len(polled.undrained) == SAMPLE and not watched:
            self._search_now()

    def _search_now(self) -> None:
        """List all undrained tenants in the next step."""
        self._search = True
        self.loop.wake()

    def step(self) -> float:
        """Drain one group of tenants, and return the seconds until the next step."""
        if self._running_in_pool or not self.is_on_duty():
            return POLL_S
        if self._pool_steps is not None:
            self._continue(self._pool_steps)
            self._pool_steps = None
        now = self._runtime.clock.monotonic()
        if self._search:
            self._search = False
            hint_undrained(self._store, self._runtime)
        for tenant_id in [tenant_id for tenant_id, until in self._yielded.items() if until <= now]:
            del self._yielded[tenant_id]
            self._tenants.add(tenant_id)
        if not self._tenants:
            return min(self._yielded.values(), default=IDLE) - now
        tenant_ids = [one for one in self._tenants.take(MAX_SHARED_TENANTS) if one not in self._yielded]
        if tenant_ids:
            self._drain(tenant_ids)
        return 0.0

    def _drain(self, tenant_ids: list[str]) -> None:
        if not self._in_pool:
            materialize = partial(self._direct.materialize, self._runtime.clock.monotonic())
            self._continue(drain_group(self._store, self._runtime, tenant_ids, materialize))
            return
        self._running_in_pool = True
        limits = self._runtime.limits
        time_limit_s = (limits.effect_time_limit + limits.kill_grace).total_seconds()
        self._pool.submit([PoolCall("drain", (tenant_ids,), time_limit_s, self._finish_in_pool)])

    def _finish_in_pool(self, steps: Mapping[str, Step] | None) -> None:
        self._pool_steps = steps
        self._running_in_pool = False
        self._poll_now()  # The hints of that process do not reach this one.
        self.loop.wake()

    def _continue(self, steps: Mapping[str, Step]) -> None:
        """Queue the tenants that have a backlog. One that waits for events continues with its next insert or poll."""
        now = self._runtime.clock.monotonic()
        self._stuck_until = {tenant_id: until for tenant_id, until in self._stuck_until.items() if until > now}
        for tenant_id, step in steps.items():
            if step is Step.ADVANCED:
                self._tenants.add(tenant_id)
            elif step is Step.AGAIN:
                self._yielded[tenant_id] = now + timings.YIELD_S
            elif step is not Step.CAUGHT_UP:
                self._stuck_until[tenant_id] = now + self._runtime.limits.drain_tick.total_seconds()
