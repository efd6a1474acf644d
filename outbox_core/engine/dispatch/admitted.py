"""Make a worker's claims that need permits, and decide when it tries again after a refusal."""

from __future__ import annotations

import math
from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.messages import Expected
from outbox_core.engine.dispatch.pacing import Rate
from outbox_core.engine.limits.claiming.admission import WHOLE_QUEUE
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.model.effect import Claim, DueEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run import timings

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from outbox_core.engine.dispatch.due import Turn
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.dispatch.planner import Planner
    from outbox_core.engine.dispatch.poller import Poller
    from outbox_core.engine.limits.claiming.admission import Admission
    from outbox_core.engine.limits.claiming.parking import Wait
    from outbox_core.engine.limits.turns import NextTurn, QueueLimit
    from outbox_core.engine.model.work_kind import WorkKind
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs

_SAME_TIMER_S = 0.005
_RETURNING_WINDOW_S = 0.5
_RETURNING_GAP_S = 0.25
_MAX_RETURNING = 3


class AdmittedClaims:
    """The part of `Claimer` that serves the stored queues with a limit or a batch."""

    def __init__(
        self, runtime: EngineRuntime, planner: Planner, held: HeldJobs, pool: Pool, peers: Peers, poller: Poller
    ) -> None:
        self._runtime = runtime
        self._planner = planner
        self._held = held
        self._pool = pool
        self._peers = peers
        self._poller = poller
        self._limited_tenants: dict[str, set[str]] = defaultdict(set)
        self._timers: dict[tuple[str, str], float] = {}
        """When the first timer of each queue and tenant ends, for the waits that may become shorter."""
        self._returning = Rate(runtime.clock, _RETURNING_WINDOW_S, _MAX_RETURNING)

    def claim(
        self, admission: Admission, turn: Turn, tenant_ids: Sequence[str], wanted: int, slowed: Sequence[WorkKind]
    ) -> Claim | None:
        """Claim through an `Admission`, and tell the planner when to claim from the queue again.

        If other workers serve the queue, this one claims only as many effects as were announced to it.

        `slowed` has the kinds of work with too many unwritten outcomes. A limited task has its own stored queue, so the
        tenants in which it is slowed are skipped. Under TENANT_SLOTS alone nothing is skipped, because unwritten
        outcomes keep their permits, which already bounds their number.
        """
        left_out = {work.tenant_id for work in slowed} if StoredQueue.parse(turn.queue).key else set()
        if admission.scope is ClaimScope.GIVEN_TENANTS:
            tenant_ids = [tenant_id for tenant_id in tenant_ids if tenant_id not in left_out]
        is_needless = turn.has_only_freed_permits and not admission.depends_on_ends
        if not tenant_ids or is_needless:
            return None
        others = len(self._peers.others(self._peers.queue_topic(turn.queue)))
        takes_only_announced = others > 0 and bool(turn.announced) and not turn.has_freed_permit
        if takes_only_announced:
            wanted = min(wanted, len(turn.announced))
        known = self._limited_tenants[str(StoredQueue.parse(turn.queue).unparked)]
        if admission.scope is ClaimScope.ALL_TENANTS and not StoredQueue.parse(turn.queue).is_parked:
            known.update(tenant_ids)
        started_at = self._runtime.clock.monotonic()
        admitted = admission.claim(
            tenant_ids,
            wanted,
            suspects=not self._held.has_suspect(),
            paused=self._paused(admission, left_out),
            known=known,
        )
        self._limited_tenants[str(StoredQueue.parse(turn.queue).unparked)] = set(admitted.known or ())
        claimed = len(admitted.claim.effects) if admitted.claim else 0
        used_s = self._runtime.clock.monotonic() - started_at
        has_own_share = takes_only_announced and claimed >= len(turn.announced)
        again = [] if has_own_share and not admitted.has_hidden_calls else admitted.again
        self._planner.note_admitted(admission.queue, again, admitted.claim, used_s)
        for wait in admitted.waits:
            if wait.queue != admission.queue or wait.tenant_id not in again:
                self._try_later(wait, admission.scope, competitors=0 if claimed else others)
        for limit in admitted.limits:
            if limit.next_turn is not None:
                self._pass_turn(limit, limit.next_turn, may_return=not (claimed or admission.has_one_limit))
        return admitted.claim

    def _paused(self, admission: Admission, left_out: Collection[str]) -> Collection[str] | None:
        """Return the tenants that a limit across tenants must skip, or None to let the admission read the pauses."""
        if self._poller.knows_no_paused_tenant():
            return left_out
        if not left_out:
            return None
        return [*left_out, *admission.read_paused_tenants()]

    def _try_later(self, wait: Wait, scope: ClaimScope, *, competitors: int) -> None:
        """Set a timer for the next start that a limit allows. It is later if other workers compete for that start."""
        gaps = min(competitors, 1) if wait.is_reserved else competitors
        delay_s = wait.seconds + gaps * timings.REFUSED_GAP_S
        effect = DueEffect(wait.tenant_id, wait.queue, delay_s)
        timer_of = wait.tenant_id if scope is ClaimScope.GIVEN_TENANTS else WHOLE_QUEUE
        if not wait.may_be_earlier:
            self._planner.receive(Expected(effect, cause="permit"))
        elif self._is_first_timer(wait.queue, timer_of, delay_s):
            self._planner.receive(Expected(effect))

    def _is_first_timer(self, queue: str, tenant_id: str, delay_s: float) -> bool:
        """Note a timer and return True, unless one is set that ends no later. That timer's claim sets the next."""
        now = self._runtime.clock.monotonic()
        self._timers = {key: ends_at for key, ends_at in self._timers.items() if ends_at > now}
        first_at = self._timers.get((queue, tenant_id), math.inf)
        if delay_s > timings.HORIZON_S or first_at < now + delay_s + _SAME_TIMER_S:
            return False
        self._timers[queue, tenant_id] = now + delay_s
        return True

    def _pass_turn(self, limit: QueueLimit, turn: NextTurn, *, may_return: bool) -> None:
        """Plan a claim for the queue whose turn is next or, if this worker does not consume it, tell those that do.

        Two queues with several limits can each wait for the other, so frequent turns that `may_return` are delayed.
        """
        if self._runtime.named_queue(turn.queue) == limit.queue:
            return  # A process without a default queue has stored the turn, and this worker's claims cannot take it.
        if StoredQueue.parse(turn.queue).name in self._pool.duties().queues:
            wait_s = turn.wait_s
            if may_return and not wait_s:
                wait_s = _RETURNING_GAP_S if self._returning.recent() >= _MAX_RETURNING else 0.0
                self._returning.note(1)
            if limit.quota.is_divided and not limit.is_slots:
                self._runtime.backlogs[self._runtime.named_queue(turn.queue)].freed.append(limit.ref)
            effect = DueEffect(limit.tenant_id, turn.queue, wait_s)
            message = Expected(effect, cause="turn") if wait_s else Expected(effect)
            self._planner.receive(message)
        elif not turn.is_timed:
            self._planner.ask_others(turn.queue)
