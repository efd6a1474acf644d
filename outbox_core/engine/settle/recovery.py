"""End the claims that nobody renews: those of lost workers, and any in this worker's name that it does not hold."""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.common.ids import effect_label
from outbox_core.engine.dispatch.loop import Loop
from outbox_core.engine.model.effect import Claim
from outbox_core.engine.model.leases import MAX_OVERDUE
from outbox_core.engine.settle.held import ClaimStatus

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.leases import Held, Lease
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.handles import EngineStore
    from outbox_core.engine.store.protocols import EffectWriter

_log = logging.getLogger("outbox.dispatcher")

_IDLE_S = 5.0
_MAX_GAP_S = 2.0
_MIN_GAPS = 5


class Recovery:
    """Reads the overdue leases, which have missed a renewal, and reclaims them when they have expired.

    A lease may be overdue only because MongoDB accepted no writes. So it is reclaimed only if it has stayed overdue
    through an unbroken series of this worker's own writes that spans a renewal interval. A killed worker's lease is
    overdue early enough for that series to be complete when it expires. Without overdue leases, nothing is written.

    A worker never reclaims what it holds itself, because it is still trying to renew, settle or release that. Nor
    does it reclaim while it is stalled. The cause may stall the other workers too, so once it has gone, they get a
    whole series in which to renew.
    """

    def __init__(
        self, store: EngineStore, runtime: EngineRuntime, held: HeldJobs, on_reclaimed: Callable[[], None]
    ) -> None:
        self._store = store
        self._leases = store.maintenance.leases
        self._runtime = runtime
        self._held = held
        self._on_reclaimed = on_reclaimed
        self.on_lost: Callable[[Job], None] = lambda _: None
        """Called once for a stalled job that another worker has reclaimed. No renewal would find that out."""
        self.may_reclaim: Callable[[Sequence[Lease]], bool] = lambda _: True
        """Called after each write with the leases that are due, if any. A refusal ends every series."""
        interval_s = runtime.limits.renew_interval.total_seconds()
        self._idle_s = min(_IDLE_S, interval_s / 2)
        self._gaps = max(_MIN_GAPS, math.ceil(interval_s / _MAX_GAP_S))
        self._gap_s = interval_s / self._gaps
        self._writes: dict[Held, int] = {}
        self._step_at = -math.inf
        self.loop = Loop("reclaiming expired leases", self.step)

    def step(self) -> float:
        """Look at the leases if it is time, and return the seconds until the next step."""
        runtime = self._runtime
        if runtime.stopping():
            return self._idle_s
        if runtime.clock.monotonic() >= self._step_at:
            try:
                self._recover()
            finally:
                self._step_at = runtime.clock.monotonic() + self._gap_s
            if not self._writes:
                # Workers that started together must not all reclaim the same leases at the same moment.
                idle_s = self._idle_s * (0.65 + runtime.entropy.jitter() / 4)  # From 0.85 to 0.95 times.
                self._step_at = runtime.clock.monotonic() + idle_s
        return max(0.0, self._step_at - runtime.clock.monotonic())

    def _recover(self) -> None:
        runtime = self._runtime
        earlier, self._writes = self._writes, {}  # An error ends every series.
        read_at = runtime.clock.monotonic()
        leases = self._leases.overdue(runtime.limits.effect_lease / 2)
        if len(leases) < MAX_OVERDUE:
            for job in self._held.take_reclaimed({lease.held for lease in leases}, read_at):
                self.on_lost(job)
        statuses = self._held.compare([lease.held for lease in leases if lease.worker == runtime.worker])
        if not leases:
            return
        self._leases.check_writes()
        writes = {lease.held: earlier.get(lease.held, 0) + 1 for lease in leases}
        unstarted = [lease for lease in leases if statuses.get(lease.held) is ClaimStatus.UNSTARTED and lease.claim_id]
        not_held = [
            lease for lease in set(leases).difference(unstarted) if statuses.get(lease.held) is not ClaimStatus.HELD
        ]
        due = [lease for lease in not_held if lease.expired and writes[lease.held] > self._gaps]
        if not self.may_reclaim(due):
            writes = {}
        elif due:
            self._reclaim(due)
        self._writes = writes  # An effect that is locked against its release must not delay the reclaims.
        if unstarted:
            self._release(unstarted)

    def _release(self, leases: Sequence[Lease]) -> None:
        by_claim = defaultdict(list)
        for lease in leases:
            by_claim[lease.claim_id].append(lease)
        for claim_id, group in by_claim.items():
            first = group[0]
            claim = Claim(
                claim_id=claim_id, worker=first.worker, effects=(), claimed_at=first.ends, lease_ends=0.0, more=False
            )
            if released := self._effects_of(group).release(claim, [lease.effect_id for lease in group]):
                _log.warning(
                    "released %d claims, such as that of %s, that were made in this worker's name but never reached it",
                    released,
                    effect_label(first.effect_id),
                )
                self._on_reclaimed()

    def _reclaim(self, leases: Sequence[Lease]) -> None:
        size = self._runtime.limits.command_rows
        for start in range(0, len(leases), size):
            group = leases[start : start + size]
            self._effects_of(group).reclaim(only=[lease.effect_id for lease in group])
            self._on_reclaimed()  # The count leaves out what a first, timed-out write has reclaimed.
        for lease in leases:
            if lease.worker == self._runtime.worker:
                _log.warning(
                    "reclaiming %s: this worker ran it, but no outcome was stored", effect_label(lease.effect_id)
                )

    def _effects_of(self, leases: Sequence[Lease]) -> EffectWriter:
        return self._store.group(list(dict.fromkeys(lease.tenant_id for lease in leases))).effects
