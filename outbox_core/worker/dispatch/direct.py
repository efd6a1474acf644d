"""Insert the effects of a drain, and follow-on tasks, already claimed for the free processes of their own worker."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from outbox_core.effects.model import LAUNCH, Claim, Effect, Enqueued, Holder, NewTask
from outbox_core.effects.settling import commit_calls
from outbox_core.effects.states import MATERIALIZE
from outbox_core.effects.stored_queues import is_separate
from outbox_core.effects.work_kind import WorkKind
from outbox_core.events.launching import ExecutionContext
from outbox_core.events.model import Event
from outbox_core.stores.codec.effects import decode_effect, effect_document
from outbox_core.worker.dispatch.messages import Claimed
from outbox_core.worker.jobs import new_job

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.model import NewEffect
    from outbox_core.effects.store import EffectWriter
    from outbox_core.runtime import Runtime
    from outbox_core.store import Undrained
    from outbox_core.worker.dispatch.claimer import Claimer
    from outbox_core.worker.dispatch.poller import Poller
    from outbox_core.worker.pool import Duties, Pool


@dataclass
class _Direct:
    """Up to `room` of an insert's `effects` have this holder. `new_ids` are known to be stored."""

    holder: Holder
    room: int
    effects: Sequence[Effect] = ()
    new_ids: frozenset[str] = frozenset()
    contexts: Mapping[str, ExecutionContext] = field(default_factory=dict)


class DirectClaims:
    """Such an effect needs no announcement and no claim, and a drain has just read its event and subscription.

    If the worker dies after the insert, the effect is reclaimed as after any other claim.
    """

    def __init__(
        self,
        claimer: Claimer,
        poller: Poller,
        now: Callable[[], datetime],
        held: HeldJobs,
        runtime: Runtime,
        pool: Pool,
    ) -> None:
        self._claimer = claimer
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
            direct.new_ids = writer.materialize([own.get(one.effect_id, one) for one in effects], now)
        return direct.new_ids

    def commit_calls(
        self, effects: EffectWriter, calls: Sequence[NewTask], transaction: Transaction | None
    ) -> Enqueued:
        """Like the function of this name, and start some of the calls."""
        queues = self._pool.duties().queues if self._poller.knows_no_paused_tenant() else ()
        startable = [call for call in calls if call.queue in queues and self._can_start(call)]
        if not startable or len({(call.queue, call.rank) for call in startable}) > 1:  # Claims keep their order.
            return commit_calls(effects, calls, transaction)
        with self._claiming(len(startable), self._runtime.clock.monotonic(), self._now()) as direct:
            stored = effects.enqueue(
                calls, transaction, {call.task_id: direct.holder for call in startable[: direct.room]}
            )
            direct.effects = stored.claimed
            if transaction is not None:
                transaction.commit()
            direct.new_ids = frozenset(effect.effect_id for effect in stored.claimed)
        return stored

    def _can_start(self, call: NewTask) -> bool:
        waits = call.due or call.key or call.unique or call.chord_write or self._runtime.limits.tenant_slots
        is_slowed = self._is_slowed(WorkKind(call.tenant_id, call.queue, call.bot_id))
        return not (waits or is_slowed) and self._runtime.tasks.get(call.bot_id) is not None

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
        direct = _Direct(holder, self._claimer.take_room(wanted))
        try:
            yield direct
        finally:
            claim = Claim(
                claim_id=holder.claim_id,
                worker=holder.worker,
                effects=tuple(effect for effect in direct.effects if effect.effect_id in direct.new_ids),
                claimed_at=now,
                lease_ends=started_at + lease.total_seconds(),
                more=False,
            )
            unclear = [
                new_job(runtime, claim, effect) for effect in direct.effects if effect.effect_id not in direct.new_ids
            ]
            self._held.add(unclear)
            self._held.give_up(unclear)
            if direct.room:
                self._claimer.post(Claimed(direct.room, claim, direct.contexts))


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
