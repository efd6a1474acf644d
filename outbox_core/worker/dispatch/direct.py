"""Insert the effects of a drain, and follow-on tasks, already claimed for the free processes of their own worker."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.effects.job import Result
from outbox_core.effects.model import LAUNCH, Claim, Effect, Holder
from outbox_core.effects.starting import Start, Startable, startable_calls
from outbox_core.effects.states import MATERIALIZE
from outbox_core.effects.stored_queues import is_separate
from outbox_core.effects.work_kind import WorkKind
from outbox_core.events.launching import ExecutionContext
from outbox_core.events.model import Event
from outbox_core.stores.codec.effects import claimed_task_document, decode_effect, effect_document
from outbox_core.worker.dispatch.messages import Claimed
from outbox_core.worker.dispatch.subscribers import Launched, launch_in_drain
from outbox_core.worker.jobs import new_job

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.model import NewEffect
    from outbox_core.effects.store import EffectWriter
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store, Undrained
    from outbox_core.worker.dispatch.claimer import Claimer
    from outbox_core.worker.dispatch.poller import Poller
    from outbox_core.worker.dispatch.settler import Settler
    from outbox_core.worker.pool import Duties, Pool


@dataclass
class _Direct:
    """Up to `room` of an insert's `effects` have this holder. `new_ids` are known to be stored.

    `launched` are the launches whose calls are among the effects.
    """

    holder: Holder
    claim: Claim
    room: int
    effects: Sequence[Effect] = ()
    new_ids: frozenset[str] = frozenset()
    contexts: Mapping[str, ExecutionContext] = field(default_factory=dict)
    launched: Sequence[Launched] = ()


class DirectClaims:
    """Such an effect needs no announcement and no claim, and a drain has just read its event and subscription.

    If the worker dies after the insert, the effect is reclaimed as after any other claim.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - the dispatcher's parts
        self,
        store: Store,
        claimer: Claimer,
        settler: Settler,
        poller: Poller,
        now: Callable[[], datetime],
        held: HeldJobs,
        runtime: Runtime,
        pool: Pool,
    ) -> None:
        self._store = store
        self._claimer = claimer
        self._settler = settler
        self._poller = poller
        self._now = now
        self._held = held
        self._runtime = runtime
        self._pool = pool

    def materialize(
        self,
        started_at: float,
        writer: EffectWriter,
        effects: Sequence[NewEffect],
        now: datetime,
        reads: Mapping[str, Undrained],
    ) -> frozenset[str]:
        """Insert effects and start some. Returns the new ids. `now` was read after `started_at` on the local clock."""
        startable = self._startable(effects)
        with self._claiming(len(startable), started_at, now) as direct:
            own = {one.effect_id: replace(one, holder=direct.holder) for one in startable[: direct.room]}
            direct.effects = [decode_effect(effect_document(one, now)) for one in own.values()]
            direct.contexts = {one: _context(reads[one]) for one in {effect.tenant_id for effect in direct.effects}}
            if direct.room == len(startable):  # Otherwise the other launches would wait for these tasks' processes.
                direct.launched = self._launch(direct)
            for job, _outcome, call in direct.launched:
                own[job.effect.effect_id] = replace(own[job.effect.effect_id], call=call)
                direct.effects = [*direct.effects, decode_effect(claimed_task_document(call, direct.holder, now))]
            direct.new_ids = writer.materialize([own.get(one.effect_id, one) for one in effects], now)
        return direct.new_ids.intersection(effect.effect_id for effect in effects)

    def _launch(self, direct: _Direct) -> list[Launched]:
        """Run the launches whose calls can take their room."""
        runtime = self._runtime
        launches = [effect for effect in direct.effects if runtime.tasks.get(effect.bot_id)]
        if not launches:
            return []
        pauses = self._poller.pauses(list(direct.contexts))
        jobs = [new_job(runtime, direct.claim, effect) for effect in launches if not pauses.get(effect.tenant_id)]
        ran = [launch_in_drain(self._store, runtime, job, direct.contexts[job.effect.tenant_id]) for job in jobs]
        inline = [one for one in ran if one and not one.call.chunks]
        return [one for one in inline if any(map(self._can_start, startable_calls([one.call])))]

    @contextmanager
    def starting(self, tasks: Sequence[Startable]) -> Iterator[Start]:
        """Give some of these tasks a holder. Those that the block has stored as claimed start after it."""
        may_start = self._poller.knows_no_paused_tenant()
        startable = [task for task in tasks if may_start and self._can_start(task)]
        if len({(task.work.queue, task.rank) for task in startable}) != 1:  # Claims keep their order.
            yield Start()
            return
        with self._claiming(len(startable), self._runtime.clock.monotonic(), self._now()) as direct:
            start = Start({task.task_id: direct.holder for task in startable[: direct.room]})
            try:
                yield start
            finally:
                direct.effects = start.claimed
            direct.new_ids = frozenset(effect.effect_id for effect in start.claimed)

    def _can_start(self, task: Startable) -> bool:
        work = task.work
        is_served = work.queue in self._pool.duties().queues and self._runtime.tasks.get(work.bot_id) is not None
        return is_served and not (self._runtime.limits.tenant_slots or self._is_slowed(work))

    def _is_slowed(self, work: WorkKind) -> bool:
        return work in self._held.slowdown().kinds

    def _startable(self, effects: Iterable[NewEffect]) -> list[NewEffect]:
        """Return the effects that are due in this worker's queues and need no permit, in the order of claims."""
        if self._runtime.limits.tenant_slots:
            return []
        duties = self._pool.duties()
        startable = []
        for effect in effects:
            queue = _queue_of(effect)
            due = effect.kind == LAUNCH and effect.birth is MATERIALIZE and not (effect.not_before or effect.again)
            is_slowed = self._is_slowed(WorkKind(effect.tenant_id, queue, effect.bot_id))
            is_known = self._runtime.bots.get(effect.bot_id) or self._runtime.tasks.get(effect.bot_id)
            if due and is_known and queue in duties.queues and not (is_separate(queue) or is_slowed):
                startable.append(effect)
        return sorted(startable, key=lambda effect: _claim_order(effect, duties))

    @contextmanager
    def _claiming(self, wanted: int, started_at: float, now: datetime) -> Iterator[_Direct]:
        """Take room, and afterwards start the new effects. A failed or repeated insert may have stored the others."""
        runtime = self._runtime
        lease = runtime.limits.effect_lease
        holder = Holder(runtime.entropy.token(), runtime.worker, now + lease)
        lease_ends = started_at + lease.total_seconds()
        claim = Claim(
            claim_id=holder.claim_id,
            worker=holder.worker,
            effects=(),
            claimed_at=now,
            lease_ends=lease_ends,
            more=False,
        )
        direct = _Direct(holder, claim, self._claimer.take_room(wanted))
        try:
            yield direct
        finally:
            unclear = [new_job(runtime, claim, one) for one in direct.effects if one.effect_id not in direct.new_ids]
            self._held.add(unclear)
            self._held.give_up(unclear)
            ended = [one for one in direct.launched if task_key(one.call.tenant_id, one.call.task_id) in direct.new_ids]
            self._finish(ended)
            to_run = direct.new_ids.difference(one.job.effect.effect_id for one in ended)
            effects = tuple(effect for effect in direct.effects if effect.effect_id in to_run)
            if direct.room:
                self._claimer.post_claimed(Claimed(direct.room, replace(claim, effects=effects), direct.contexts))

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
