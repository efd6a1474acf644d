"""The thread of a worker's main process that drains the tenants with new events, which turns those into launches.

The launches are stored as already claimed if this worker can start them at once.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING
from zlib import crc32

from outbox_core.common.ids import task_key
from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.engine.dispatch.pacing import Spacing, TenantQueue
from outbox_core.engine.dispatch.peers import EVENTS, Wakeup, Wakeups
from outbox_core.engine.dispatch.watcher import Watcher
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.states import MATERIALIZE
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.work_kind import WorkKind
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.engine.run import timings
from outbox_core.engine.run.jobs import new_job
from outbox_core.engine.run.loop import IDLE, POLL_S, Loop
from outbox_core.engine.run.pool import PoolCall
from outbox_core.engine.settle.starting import startable_calls
from outbox_core.engine.store.announcing import Inserted, Watched
from outbox_core.engine.store.effects_codec import claimed_task_document, decode_effect, effect_document
from outbox_core.engine.store.polling import SAMPLE
from outbox_core.events.model import Event
from outbox_core.operations.handover import Handovers
from outbox_core.operations.upkeep.ticks import hint_undrained
from outbox_core.subscriptions.declaring import SubscriptionSync
from outbox_core.subscriptions.drain import Step, drain_group
from outbox_core.subscriptions.launching import ExecutionContext
from outbox_core.subscriptions.subscribers import Launched, launch_in_drain

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.dispatch.direct import DirectInsert
    from outbox_core.engine.dispatch.dispatcher import Dispatcher
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.model.polled import Polled
    from outbox_core.engine.model.workers import Peer
    from outbox_core.engine.run.pool import Duties, Pool
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.announcing import Announcing
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.subscriptions.store.group import Undrained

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


class DirectLaunches:
    """Inserts a drain's effects. Those that start here need no claim, and no second read of their events."""

    def __init__(self, store: Store, runtime: Runtime, pool: Pool, dispatcher: Dispatcher) -> None:
        self._store = store
        self._runtime = runtime
        self._pool = pool
        self._claims = dispatcher.direct
        self._settler = dispatcher.settler
        self._poller = dispatcher.poller
        self._held = dispatcher.held

    def materialize(
        self,
        started_at: float,
        writer: MongoEffectStore,
        effects: Sequence[NewEffect],
        now: datetime,
        reads: Mapping[str, Undrained],
    ) -> frozenset[str]:
        """Insert effects and start some. Returns the new ids. `now` was read after `started_at` on the local clock."""
        startable = self._startable(effects)
        with self._claims.claiming(len(startable), started_at, now) as direct:
            own = {one.effect_id: replace(one, holder=direct.holder) for one in startable[: direct.room]}
            direct.effects = [decode_effect(effect_document(one, now)) for one in own.values()]
            contexts = {one: _context(reads[one]) for one in {effect.tenant_id for effect in direct.effects}}
            direct.known = contexts
            launched: Sequence[Launched] = ()
            if direct.room == len(startable):  # Otherwise the other launches would wait for these tasks' processes.
                launched = self._launch(direct, contexts)
            for job, _outcome, call in launched:
                own[job.effect.effect_id] = replace(own[job.effect.effect_id], call=call)
                direct.effects = [*direct.effects, decode_effect(claimed_task_document(call, direct.holder, now))]
            direct.new_ids = writer.materialize([own.get(one.effect_id, one) for one in effects], now)
            ended = [one for one in launched if task_key(one.call.tenant_id, one.call.task_id) in direct.new_ids]
            self._finish(ended)
            direct.finished_ids = frozenset(one.job.effect.effect_id for one in ended)
        return direct.new_ids.intersection(effect.effect_id for effect in effects)

    def _launch(self, direct: DirectInsert, contexts: Mapping[str, ExecutionContext]) -> list[Launched]:
        """Run the launches whose calls can take their room."""
        runtime = self._runtime
        launches = [effect for effect in direct.effects if runtime.tasks.get(effect.bot_id)]
        if not launches:
            return []
        pauses = self._poller.pauses(list(contexts))
        jobs = [new_job(runtime, direct.claim, effect) for effect in launches if not pauses.get(effect.tenant_id)]
        ran = [launch_in_drain(self._store, runtime, job, contexts[job.effect.tenant_id]) for job in jobs]
        inline = [one for one in ran if one and not one.call.chunks]
        return [one for one in inline if any(map(self._claims.can_start, startable_calls([one.call])))]

    def _startable(self, effects: Iterable[NewEffect]) -> list[NewEffect]:
        """Return the effects that are due in this worker's queues and need no permit, in the order of claims."""
        if self._runtime.limits.tenant_slots:
            return []
        duties = self._pool.duties()
        startable = []
        for effect in effects:
            queue = _queue_of(effect)
            due = effect.kind == LAUNCH and effect.birth is MATERIALIZE and not (effect.not_before or effect.again)
            is_slowed = self._claims.is_slowed(WorkKind(effect.tenant_id, queue, effect.bot_id))
            is_known = self._runtime.bots.get(effect.bot_id) or self._runtime.tasks.get(effect.bot_id)
            if due and is_known and queue in duties.queues and not (StoredQueue.parse(queue).key or is_slowed):
                startable.append(effect)
        return sorted(startable, key=lambda effect: _claim_order(effect, duties))

    def _finish(self, launches: Sequence[Launched]) -> None:
        for job, outcome, _call in launches:
            self._held.add([job])
            self._held.skip(job, Result(outcome))
            self._settler.write_soon()


def _queue_of(effect: NewEffect) -> str:
    return effect.placement.queue if effect.placement else ""


def _claim_order(effect: NewEffect, duties: Duties) -> tuple[int, int]:
    queue_position = duties.queues.index(_queue_of(effect)) if duties.in_order else 0
    rank = effect.placement.rank if effect.placement else 0
    return queue_position, rank


def _context(read: Undrained) -> ExecutionContext:
    return ExecutionContext(
        events={entry.event_id: entry for entry in read.entries if isinstance(entry, Event)},
        subscriptions={subscription.sub_id: subscription for subscription in read.subscriptions},
    )
