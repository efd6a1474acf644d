"""Keep a backlog from delaying the other work in its stored queue.

A backfill is work for past events or repeated calls, and has the lowest priority. All other work is live. While a
stored queue has a backfill, the tenants with live work are served first.

A task is slowed while too many of its outcomes are unwritten. Claims then skip its calls, and take its tenant's other
work.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.engine.dispatch.messages import Expected
from outbox_core.engine.dispatch.pacing import SearchGap
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.limits.survey import Source
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.run import timings

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.due import Turn
    from outbox_core.engine.dispatch.planner import NextClaim, Planner
    from outbox_core.engine.model.work_kind import WorkKind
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


class SlowedSearches:
    """Limits the share of time for claims that skip a slowed task, because each may read the task's whole backlog."""

    def __init__(self, clock: Clock, planner: Planner) -> None:
        self._clock = clock
        self._planner = planner
        self._searches = SearchGap(clock, timings.SLOWED_SEARCH_GAP, timings.LONGEST_SLOWED_GAP_S)

    def choose(self, queue: str, tenant_ids: Sequence[str], slowed: Collection[WorkKind]) -> Sequence[str]:
        """Return the tenants to claim for now, and give the others a later turn.

        Tenants with `slowed` work get a separate claim, and only once the gap after the previous one has ended.
        """
        affected = {work.tenant_id for work in slowed}
        searched = [tenant_id for tenant_id in tenant_ids if tenant_id in affected]
        others = [tenant_id for tenant_id in tenant_ids if tenant_id not in affected]
        wait_s = self._searches.wait_s()
        if searched and wait_s <= 0:
            self._planner.pass_over(queue, others)
            return searched
        for tenant_id in searched:
            self._planner.receive(Expected(DueEffect(tenant_id, queue, wait_s), cause="slowed"))
        return others

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Make the next search wait in proportion to the duration of the block."""
        started_at = self._clock.monotonic()
        yield
        self._searches.note(started_at)
