"""Store the launches of a drain as already claimed, if this worker can start them at once."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.states import MATERIALIZE
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.work_kind import WorkKind
from outbox_core.engine.run.jobs import new_job
from outbox_core.engine.settle.starting import startable_calls
from outbox_core.engine.store.effects_codec import claimed_task_document, decode_effect, effect_document
from outbox_core.events.model import Event
from outbox_core.subscriptions.launching import ExecutionContext
from outbox_core.subscriptions.subscribers import Launched, launch_in_drain

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.dispatch.direct import DirectInsert
    from outbox_core.engine.dispatch.dispatcher import Dispatcher
    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.run.pool import Duties, Pool
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.subscriptions.store.group import Undrained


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
