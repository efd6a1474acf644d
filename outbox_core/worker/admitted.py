"""A worker's claims that need permits, and when it tries again after a refusal."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Protocol

from outbox_core.effects.flow import broker_queue
from outbox_core.effects.pauses import holds_tenant
from outbox_core.worker.members import queue_topic

if TYPE_CHECKING:
    from collections.abc import Hashable, Mapping

    from outbox_core.effects.admission import Admission, NextTurn
    from outbox_core.effects.model import Claim
    from outbox_core.effects.pauses import Scope
    from outbox_core.worker.due import DueWork, Turn
    from outbox_core.worker.members import Members
    from outbox_core.worker.overflow import Overflow
    from outbox_core.worker.poller import Poller
    from outbox_core.worker.pool import Pool

_REFUSED_GAP_S = 0.1
"""A worker that a rate has refused waits this much longer for each other worker, so that they do not all try again."""


class _Claimer(Protocol):
    due: DueWork

    def announce(self, queue: str, tenant_id: str) -> None: ...

    def expect(self, queue: str, tenant_id: str, delay_s: float, due: Hashable = None) -> None: ...

    def accept(self, claim: Claim, pauses: Mapping[str, frozenset[Scope]]) -> None: ...


class AdmittedClaims:
    """The part of `Claimer` that serves the stored queues with a limit or a batch."""

    def __init__(self, claimer: _Claimer, pool: Pool, members: Members, poller: Poller, overflow: Overflow) -> None:
        self._claimer = claimer
        self._pool = pool
        self._members = members
        self._poller = poller
        self._overflow = overflow

    def claim(self, admission: Admission, turn: Turn, free: int, *, suspects: bool) -> None:
        """Claim in order. Beside other listeners, take only as many effects as were announced to this one."""
        queue = turn.queue
        tenant_id = turn.tenant_ids[0]
        pauses = self._poller.pauses([tenant_id])
        if not admission.across_tenants and holds_tenant(pauses[tenant_id]):
            return
        others = len(self._members.others(queue_topic(broker_queue(queue))))
        own = len(turn.effect_ids) if others and turn.effect_ids else sys.maxsize
        claim = admission.claim(
            tenant_id,
            min(free, own),
            suspects=suspects,
            paused=() if self._poller.knows_no_paused_tenant() else None,
            if_refused=turn.effect_ids == [],
        )
        if claim is not None and claim.more and len(claim.effects) < own:
            self._claimer.due.add(queue, [tenant_id])
        elif admission.wait_s:
            gaps = 0 if claim else min(others, 1) if admission.is_reserved else others
            self._claimer.expect(queue, tenant_id, admission.wait_s + gaps * _REFUSED_GAP_S, due="permit")
        if claim is not None:
            self._claimer.accept(claim, pauses)
        if admission.next_turn is not None:
            self._pass_turn(admission.next_turn, tenant_id, across_tenants=admission.across_tenants)

    def _pass_turn(self, turn: NextTurn, tenant_id: str, *, across_tenants: bool) -> None:
        """Claim for another queue of the limit or, if this worker does not consume it, tell those that do."""
        if broker_queue(turn.queue) not in self._pool.duties().queues:
            if not turn.is_timed:
                self._overflow.tell_listeners(turn.queue, () if across_tenants else [tenant_id])
        elif turn.wait_s:
            self._claimer.expect(turn.queue, tenant_id, turn.wait_s, due="turn")
        else:
            self._claimer.announce(turn.queue, tenant_id)
