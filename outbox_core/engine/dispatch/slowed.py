"""Claim a tenant's other work while one of its tasks is slowed.

A task is slowed while too many of its outcomes are unwritten. Claims then skip its calls.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.messages import Expected
from outbox_core.engine.dispatch.pacing import SearchGap
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.run import timings

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.planner import Planner
    from outbox_core.engine.model.work_kind import WorkKind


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
