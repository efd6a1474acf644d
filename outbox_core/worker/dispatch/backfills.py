"""Serve the tenants with live work first while a stored queue has a backfill."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.effects.flow import BACKFILL_RANK

if TYPE_CHECKING:
    from outbox_core.effects.model import Claim
    from outbox_core.store import Store
    from outbox_core.worker.dispatch.due import Turn
    from outbox_core.worker.dispatch.planner import NextClaim, Planner

_CHECKED_CLAIMS = 4
"""After this many claims without a backfill's effect, a queue's tenants take their usual turns again."""


class BackfillTurns:
    """A rank orders only the effects of one claim, so a live effect would otherwise wait for every tenant's turn."""

    def __init__(self, store: Store, planner: Planner, default_queue: str) -> None:
        self._default_queue = default_queue
        self._store = store
        self._planner = planner
        self._checks_left = planner.backfills

    def note(self, queue: str, claim: Claim) -> None:
        """Note whether a claim has met a backfill."""
        planner = self._planner
        if any(effect.rank == BACKFILL_RANK for effect in claim.effects):
            self._checks_left[queue] = _CHECKED_CLAIMS
            planner.capacity.claim_size.note_other_work()  # A live event may come to wait for the key of any outcome.
        elif not self._checks_left.get(queue):
            self._checks_left.pop(queue, None)

    def choose(self, decision: NextClaim) -> Turn:
        """Return the planned turn, or one of the tenants with live work instead. May raise TransientError."""
        turn = decision.turn
        queue = turn.queue
        if not self._checks_left.get(queue):
            return turn
        self._checks_left[queue] -= 1
        due = self._planner.due
        admission = decision.admission
        if admission and admission.across_tenants:
            return turn
        tenant_ids = [*turn.tenant_ids, *due.tenants(queue)]
        if len(tenant_ids) == 1:
            return turn
        live = self._store.limiters.with_live_work(queue, tenant_ids, self._default_queue)
        if not live:
            return turn
        due.add(queue, turn.tenant_ids, this_round=True)
        size = admission.group_size if admission else MAX_SHARED_TENANTS
        return due.take_tenants(queue, [tenant_id for tenant_id in tenant_ids if tenant_id in live][:size])
