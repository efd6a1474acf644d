"""Serve the tenants with live work first while a stored queue has a backfill.

A backfill is work for past events or repeated calls, and has the lowest priority. All other work is live.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.limits.survey import Source

if TYPE_CHECKING:
    from outbox_core.engine.dispatch.due import Turn
    from outbox_core.engine.dispatch.planner import NextClaim, Planner
    from outbox_core.engine.store.store import Store


class BackfillTurns:
    """Changes the order of a queue's tenants during a backfill.

    Priorities order only the effects of one claim, so a live effect would otherwise wait for every tenant's turn.
    """

    def __init__(self, store: Store, planner: Planner, default_queue: str) -> None:
        self._default_queue = default_queue
        self._store = store
        self._planner = planner

    def choose(self, decision: NextClaim) -> Turn:
        """Return the planned turn, or a turn of the tenants with live work instead. May raise TransientError."""
        turn = decision.turn
        queue = turn.queue
        if not self._planner.count_backfill_check(queue):
            return turn
        admission = decision.admission
        if admission and admission.scope is not ClaimScope.GIVEN_TENANTS:
            return turn
        tenant_ids = [*turn.tenant_ids, *self._planner.waiting_tenants(queue)]
        if len(tenant_ids) == 1:
            return turn
        live = self._store.surveys.with_live_work(Source(queue, self._default_queue), tenant_ids)
        if not live:
            return turn
        size = admission.group_size if admission else MAX_SHARED_TENANTS
        return self._planner.exchange_turn(turn, [tenant_id for tenant_id in tenant_ids if tenant_id in live][:size])
