"""Claim the due effects that a worker knows of, as far as its pool has room.

An effect that was announced to this worker is claimed by id, in one command. If more is due than the worker can take,
or it does not know the ids, it claims in order. Queues and tenants alternate, and one claim serves up to
MAX_SHARED_TENANTS tenants. Under TENANT_SLOTS it serves one, and takes permits first, so each effect costs more
commands; so does a limited bot or task.

A lone job is claimed at once. A steady stream is claimed in batches, which `loop.Spacing` keeps apart.
"""

from __future__ import annotations

import sys
import threading
from collections import OrderedDict
from contextlib import contextmanager
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.effects.admission import Admission, is_closed
from outbox_core.effects.flow import limited_bot
from outbox_core.effects.model import Reservation
from outbox_core.effects.pauses import holds_tenant
from outbox_core.worker.admitted import AdmittedClaims
from outbox_core.worker.capacity import Capacity
from outbox_core.worker.due import DueWork, Timers
from outbox_core.worker.endpoints import Endpoints, endpoint_of
from outbox_core.worker.jobs import accept_claim
from outbox_core.worker.loop import POLL_S, Loop
from outbox_core.worker.overflow import Overflow
from outbox_core.worker.pacing import Spacing
from outbox_core.worker.poller import HORIZON

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator, Mapping, Sequence

    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.model import Claim
    from outbox_core.effects.pauses import Scope
    from outbox_core.events.launching import ExecutionContext
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.stores.mongo.finding import WorkFinder
    from outbox_core.worker.due import Turn
    from outbox_core.worker.members import Members
    from outbox_core.worker.poller import Poller
    from outbox_core.worker.pool import Pool
    from outbox_core.worker.settler import Settler


_BUSY_CHECK_S = 0.05
"""How often a full pool is checked, because nothing announces the end of an ordinary task."""

_IDLE_CHECK_S = 0.25
_SLOW_JOB_S = 0.5
_REMEMBERED_CLAIMS = 1_000
_NEW_CALLS_GAP_S = 0.1
"""While calls arrive for a batch, a worker checks at most this often whether it is full."""


class Claimer:
    """Takes queues in the worker's order and tenants in turn, several to a command.

    The worker is crowded for a moment after another one took effects that it had chosen from a backlog, and then
    samples its candidates instead of taking the oldest.
    """

    def __init__(  # noqa: PLR0913, PLR0917 - the dispatcher's parts
        self,
        store: Store,
        finder: WorkFinder,
        runtime: Runtime,
        held: HeldJobs,
        pool: Pool,
        members: Members,
        poller: Poller,
        settler: Settler,
    ) -> None:
        self._store = store
        self._finder = finder
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._members = members
        self._poller = poller
        self._settler = settler
        self.due = DueWork()
        self.capacity = Capacity(runtime.clock, runtime.limits, held, pool)
        self.spacing = Spacing(runtime)
        self.endpoints = Endpoints(runtime, held, pool)
        self._timers = Timers(runtime.clock)
        self._overflow = Overflow(runtime.clock, finder.announcing, members, self.due)
        self._admitted = AdmittedClaims(self, pool, members, poller, self._overflow)
        self._claiming = threading.Lock()
        self._claimed: OrderedDict[str, None] = OrderedDict()
        self._found_by_poll = False
        self._crowded_until = 0.0
        self.loop = Loop("claiming work", self.step)

    def announce(self, queue: str, tenant_id: str, delay_s: float = 0.0, effect_id: str = "") -> None:
        """Note that a tenant has an effect that is due in a stored queue after a delay. Other workers do not know."""
        if delay_s > 0:
            self.expect(queue, tenant_id, delay_s)
        elif effect_id and self._runtime.flow(limited_bot(queue)).batch:
            self._runtime.controls.note_new_calls(queue, tenant_id)
            self.expect(queue, tenant_id, _NEW_CALLS_GAP_S, due="new calls")
        elif effect_id not in self._claimed and not is_closed(self._runtime, queue, tenant_id):
            if effect_id:
                self.due.add_effects(queue, tenant_id, [effect_id])
            else:
                self.due.add(queue, [tenant_id])
            self._overflow.note(queue)
            self.loop.wake()

    def expect(self, queue: str, tenant_id: str, delay_s: float, due: Hashable = None) -> None:
        """Announce an effect after a delay, unless a poll will report it first. A repeated `due` is ignored."""
        if delay_s <= HORIZON.total_seconds():
            self._timers.add(queue, tenant_id, delay_s, due)
            self.loop.wake()

    def note_permit_freed(self, queue: str, tenant_id: str) -> None:
        """Give the tenant a turn without effects, in which only those that were refused a permit are claimed."""
        self.due.add_effects(queue, tenant_id, ())
        self.loop.wake()

    def note_polled(self, queue: str, tenant_ids: Sequence[str]) -> None:
        """Note that a poll has found due effects, which the other workers' polls find too."""
        self._found_by_poll = True
        self.due.add(queue, tenant_ids)
        self.loop.wake()

    def note_finished(self, seconds: float) -> None:
        """Note that a job has left its process after this long."""
        self.capacity.note_finished(seconds)
        if seconds >= _SLOW_JOB_S and not self.due and not self._members.is_alone:
            self._poller.poll_within(0.0)  # Effects may be waiting for another worker's processes.
        if self._members.own.full or (self.due and self.capacity.wanted()):
            self.loop.wake()

    def step(self) -> float:
        """Make at most one claim, and return the seconds until the next step."""
        if self._pool.is_stopping():
            return POLL_S
        for queue, tenant_id in self._timers.take():
            self.announce(queue, tenant_id)
        self._members.set_full(full=self.capacity.is_full(has_work=bool(self.due)))
        if not self.due:
            self._overflow.note_caught_up()
            return min(_IDLE_CHECK_S, self._timers.wait_s())
        if not self.capacity.wanted():
            return min(_BUSY_CHECK_S, self._overflow.announce(self.capacity.job_s))
        self.spacing.wait()
        if not self._runtime.controls.is_read:  # The first poll has not ended.
            self._runtime.controls.update(self._store.limiters.controls(), self._finder.now())
        with self._claiming:
            self._settler.await_crashes()
            wanted = self.capacity.wanted()
            if wanted and (turn := self.due.take(self._pool.duties(), self._group_size)):
                self._serve(turn, wanted)
        return 0.0

    @contextmanager
    def room(self) -> Iterator[int]:
        """Yield how many new effects the caller may claim and `accept`. None may overtake effects that are due."""
        self._settler.await_crashes()
        if self.due or not self._claiming.acquire(blocking=False):
            yield 0
            return
        try:
            yield self.capacity.wanted()
        finally:
            self._claiming.release()

    def _group_size(self, queue: str) -> int:
        admission = Admission.of(self._store, self._runtime, queue)
        if admission is None:
            return MAX_SHARED_TENANTS
        return sys.maxsize if admission.across_tenants else 1

    def _serve(self, turn: Turn, wanted: int) -> None:
        if endpoint_of(turn.queue):
            wanted = min(wanted, self.endpoints.room(turn.queue))
            if wanted <= 0:
                return  # The end of one of its deliveries gives it another turn.
        admission = Admission.of(self._store, self._runtime, turn.queue)
        if admission is None:
            self._claim_for_group(turn, wanted)
        elif (free := self.capacity.free()) > 0:
            self._admitted.claim(admission, turn, free, suspects=not self._held.has_suspect())
        else:  # A permit is taken only for a free process.
            self.due.add(turn.queue, turn.tenant_ids, this_round=True)
            self._overflow.announce(self.capacity.job_s)
            self._runtime.clock.sleep(_BUSY_CHECK_S / 10)

    def _claim_for_group(self, turn: Turn, wanted: int) -> None:
        pauses = self._poller.pauses(turn.tenant_ids)
        active = [tenant_id for tenant_id in turn.tenant_ids if not holds_tenant(pauses[tenant_id])]
        if not active:
            return
        if turn.effect_ids and len(turn.effect_ids) <= wanted:
            claim = self._claim_by_id(turn.queue, active, turn.effect_ids)
        else:
            claim = self._claim_in_order(turn.queue, active, wanted)
        self.accept(claim, pauses)

    def _claim_by_id(self, queue: str, tenant_ids: Sequence[str], effect_ids: Sequence[str]) -> Claim:
        runtime = self._runtime
        rows = [{"_id": effect_id} for effect_id in effect_ids]
        claim = self._store.group(tenant_ids).effects.claim_due(
            len(rows),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=queue,
            reserved=Reservation(runtime.entropy.token(), rows, self._finder.now()),
        )
        self.capacity.backlog = self.capacity.backlog and bool(self.due)
        self.spacing.note(len(claim.effects))
        return claim

    def _claim_in_order(self, queue: str, tenant_ids: Sequence[str], wanted: int) -> Claim:
        runtime = self._runtime
        claim = self._store.group(tenant_ids).effects.claim_due(
            wanted,
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            crowded=self._runtime.clock.monotonic() < self._crowded_until,
            queue=queue,
            suspects=not self._held.has_suspect(),
        )
        if claim.lost:
            self._crowded_until = self._runtime.clock.monotonic() + POLL_S
        self.capacity.backlog = claim.more
        if claim.more or claim.dead_lettered:
            served = dict.fromkeys(effect.tenant_id for effect in claim.effects)
            self.due.add(queue, [tenant_id for tenant_id in tenant_ids if tenant_id not in served], this_round=True)
            self.due.add(queue, served)
            return claim
        self.spacing.note(len(claim.effects))
        if self._found_by_poll and claim.effects:
            self._poller.note_found()
        self._found_by_poll = False
        return claim

    def accept(
        self,
        claim: Claim,
        pauses: Mapping[str, frozenset[Scope]],
        contexts: Mapping[str, ExecutionContext] | None = None,
    ) -> None:
        """Hold a claim's effects and submit them to the pool. Their `contexts` are read unless they are given."""
        if not claim.effects:
            return
        # The announcement of an effect can arrive after it was claimed in order.
        self._claimed.update(dict.fromkeys(effect.effect_id for effect in claim.effects))
        while len(self._claimed) > _REMEMBERED_CLAIMS:
            self._claimed.popitem(last=False)
        group = self._store.group(list(dict.fromkeys(effect.tenant_id for effect in claim.effects)))
        jobs = accept_claim(self._store.tenant, self._runtime, self._held, claim, pauses, group, contexts)
        jobs = self.endpoints.admit(jobs)
        self._pool.submit(jobs)
        if len(jobs) < len(claim.effects):
            self.capacity.note_skipped(len(claim.effects) - len(jobs), len(claim.effects))
            self._settler.write_soon()
