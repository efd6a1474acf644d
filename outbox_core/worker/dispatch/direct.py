"""Let a drain insert effects that are already claimed, for the free processes of its own worker."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.effects.flow import limited_bot
from outbox_core.effects.model import LAUNCH, Claim, Holder
from outbox_core.effects.states import MATERIALIZE
from outbox_core.events.launching import ExecutionContext
from outbox_core.events.model import Event
from outbox_core.stores.codec.effects import decode_effect, effect_document
from outbox_core.worker.dispatch.messages import Claimed
from outbox_core.worker.jobs import new_job

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.model import NewEffect
    from outbox_core.effects.store import EffectWriter
    from outbox_core.runtime import Runtime
    from outbox_core.store import Undrained
    from outbox_core.worker.dispatch.claimer import Claimer
    from outbox_core.worker.pool import Pool


class DirectClaims:
    """Such an effect needs no announcement and no claim, and its event and subscription have just been read.

    If the worker dies after the insert, the effect is reclaimed as after any other claim.
    """

    def __init__(self, claimer: Claimer, held: HeldJobs, runtime: Runtime, pool: Pool) -> None:
        self._claimer = claimer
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
        runtime = self._runtime
        startable = self._startable(effects)
        room = self._claimer.take_room() if startable else 0
        if not room:
            return writer.materialize(effects, now)
        holder = Holder(runtime.entropy.token(), runtime.worker, now + runtime.limits.effect_lease)
        own = {one.effect_id: replace(one, holder=holder) for one in startable[:room]}
        lease_ends = started_at + runtime.limits.effect_lease.total_seconds()
        claim = Claim(
            claim_id=holder.claim_id,
            worker=holder.worker,
            effects=(),
            claimed_at=now,
            lease_ends=lease_ends,
            more=False,
        )
        new_ids: frozenset[str] = frozenset()
        try:
            claim = replace(claim, effects=tuple(decode_effect(effect_document(one, now)) for one in own.values()))
            new_ids = writer.materialize([own.get(one.effect_id, one) for one in effects], now)
        finally:
            self._hand_over(room, claim, new_ids, reads)
        return new_ids

    def _startable(self, effects: Iterable[NewEffect]) -> list[NewEffect]:
        """Return the effects that are due in this worker's queues and need no permit, in the order of claims."""
        if self._runtime.limits.tenant_slots:
            return []
        duties = self._pool.duties()
        ranked: list[tuple[int, int, int, NewEffect]] = []
        for effect in effects:
            queue = effect.placement.queue if effect.placement else ""
            due = effect.kind == LAUNCH and effect.birth is MATERIALIZE and not (effect.not_before or effect.again)
            if due and queue in duties.queues and not limited_bot(queue):
                rank = effect.placement.rank if effect.placement else 0
                ranked.append((duties.queues.index(queue) if duties.in_order else 0, rank, len(ranked), effect))
        return [entry[-1] for entry in sorted(ranked)]

    def _hand_over(self, room: int, claim: Claim, new_ids: Container[str], reads: Mapping[str, Undrained]) -> None:
        """Release the effects that are not known to be new: a failed or repeated insert may have stored them."""
        unclear = [new_job(self._runtime, claim, effect) for effect in claim.effects if effect.effect_id not in new_ids]
        self._held.add(unclear)
        self._held.give_up(unclear)
        inserted = tuple(effect for effect in claim.effects if effect.effect_id in new_ids)
        contexts = {tenant_id: _context(reads[tenant_id]) for tenant_id in {effect.tenant_id for effect in inserted}}
        self._claimer.post(Claimed(room, replace(claim, effects=inserted), contexts))


def _context(read: Undrained) -> ExecutionContext:
    return ExecutionContext(
        events={entry.event_id: entry for entry in read.entries if isinstance(entry, Event)},
        subscriptions={subscription.sub_id: subscription for subscription in read.subscriptions},
    )
