"""Decide a worker's next claim, without I/O. Only the thread that claims changes this state.

Stored queues take turns, as do the tenants of each. A permit is taken only for a free process, so a queue that needs
permits keeps its turn until there is one. Otherwise the jobs that other queues claim ahead would leave it none.

The effects that are stored without a queue's name count as those of the worker's default queue.

A few new effects beside a backlog of quick jobs are claimed at once, and start first. Otherwise each task of an
ordering key would wait for the backlog's next claim, and then for the jobs that were claimed ahead.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, NamedTuple, assert_never

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.effects.admission import Admission, is_closed
from outbox_core.effects.model import DueEffect
from outbox_core.effects.stored_queues import broker_queue, stored_forms, task_of
from outbox_core.worker import timings
from outbox_core.worker.dispatch.capacity import Capacity
from outbox_core.worker.dispatch.due import DueWork, Timers, Turn
from outbox_core.worker.dispatch.messages import Expected, Found, Notice, OthersPolled, PermitFreed, RunEnded
from outbox_core.worker.dispatch.overflow import Overflow
from outbox_core.worker.loop import POLL_S, REST_S
from outbox_core.worker.pacing import Rate

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.job import Job
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store
    from outbox_core.worker.dispatch.peers import Peers
    from outbox_core.worker.dispatch.poller import Poller
    from outbox_core.worker.pool import Pool

_REMEMBERED_CLAIMS = 1_000
_FIRST_PER_CLAIM = 8
_FIRST_PER_POLL = 30
"""Further effects take their turns, so that they neither stop a backlog nor cost a claim each."""


class NextClaim(NamedTuple):
    """Claim up to `wanted` effects of a turn, with the permits of `admission` if they need any."""

    turn: Turn
    wanted: int
    admission: Admission | None
    starts_first: bool = False


class NoClaim(NamedTuple):
    """Nothing is due, or there is no room. Ask again after `wait_s`."""

    wait_s: float


class Planner:
    """Knows what is due and what room there is."""

    def __init__(
        self, store: Store, runtime: Runtime, held: HeldJobs, pool: Pool, peers: Peers, poller: Poller
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._peers = peers
        self._poller = poller
        self._timers = Timers(runtime.clock)
        self._claimed: OrderedDict[str, None] = OrderedDict()
        self._newcomers: dict[str, set[str]] = {}
        """The tenants of each stored queue that have got due effects during another's backlog."""
        self._started_first = Rate(runtime.clock, POLL_S, _FIRST_PER_POLL)
        self.due = DueWork()
        self.capacity = Capacity(runtime.clock, runtime.limits, held, pool)
        self.overflow = Overflow(runtime.clock, self.due)
        self.found_by_poll = False
        self.backfills: dict[str, int] = {}
        """The stored queues with a backfill, each with the number of claims that are still to look for live work."""

    def receive(self, message: Notice) -> None:
        """Apply a message."""
        named = self._runtime.named_queue
        match message:
            case DueEffect():
                self._announce(message._replace(queue=named(message.queue)))
            case Expected(effect, cause):
                if effect.delay_s <= timings.HORIZON_S:  # A poll reports a later one in time.
                    self._timers.add(named(effect.queue), effect.tenant_id, effect.delay_s, cause)
            case Found(queue, tenant_ids):
                self.found_by_poll = True
                self._note_newcomers(named(queue), tenant_ids)
                self.due.add(named(queue), tenant_ids)
            case OthersPolled(free_queues, needed):
                self.capacity.note_others(free_queues, needed=needed)
            case PermitFreed(queue, tenant_id):
                self.due.add_freed_permit(named(queue), tenant_id)
            case RunEnded():
                self._note_ended(message)
            case _:
                assert_never(message)

    def _announce(self, effect: DueEffect) -> None:
        queue = effect.queue
        if effect.delay_s > 0:
            self.receive(Expected(effect))
        elif effect.effect_id and self._runtime.flow(task_of(queue)).batch:
            self.receive(Expected(effect._replace(delay_s=timings.NEW_CALLS_GAP_S), cause="new calls"))
        elif effect.effect_id not in self._claimed and not is_closed(self._runtime, queue, effect.tenant_id):
            self._note_newcomers(queue, [effect.tenant_id])
            if effect.effect_id:
                self.due.add_effect(effect)
            else:
                self.due.add(queue, [effect.tenant_id])
            self.overflow.note(queue)

    def _note_newcomers(self, queue: str, tenant_ids: Sequence[str]) -> None:
        if self.capacity.backlog:
            new = [tenant_id for tenant_id in tenant_ids if not self.due.has_tenant(queue, tenant_id)]
            self._newcomers.setdefault(queue, set()).update(new)

    def _note_ended(self, run: RunEnded) -> None:
        self._claimed.pop(run.returning_id, None)
        self.capacity.note_finished(run.seconds)
        if run.seconds >= timings.SLOW_JOB_S and not self.due and not self._peers.is_alone:
            self._poller.poll_within(0.0)  # Effects may be waiting for another worker's processes.

    def note_submitted(self, jobs: Sequence[Job]) -> None:
        """Remember claimed effects, whose announcements may still arrive."""
        self._claimed.update(dict.fromkeys(job.effect.effect_id for job in jobs))
        while len(self._claimed) > _REMEMBERED_CLAIMS:
            self._claimed.popitem(last=False)

    def next_claim(self) -> NextClaim | NoClaim:
        """Return the claim to make now, or when to ask again."""
        for queue, tenant_id in self._timers.take():
            self._runtime.controls.note_new_calls(queue, tenant_id)
            self._announce(DueEffect(tenant_id, queue))
        self._peers.set_full(full=self.capacity.is_full(has_work=bool(self.due)))
        if turn := self._turn_beside_backlog():
            return NextClaim(turn, _FIRST_PER_CLAIM, admission=None, starts_first=True)
        first = self.due.first_queue(self._pool.duties()) if self.due else None
        if first is None:
            self.overflow.note_caught_up()
            self.capacity.note_caught_up(is_shared=not self._peers.is_alone)
            check_s = REST_S if self._pool.is_idle() else timings.RUNNING_CHECK_S
            return NoClaim(min(check_s, self._timers.wait_s()))
        awaits_poll = self._poller.standby.is_active
        self._poller.note_work()
        if awaits_poll:  # The poll's result wakes the claimer.
            return NoClaim(POLL_S)
        admission = Admission.of(self._store, self._runtime, first)
        count = self.capacity.wanted(is_backfill=first in self.backfills)
        group_size = MAX_SHARED_TENANTS
        if admission is not None:
            count = self.capacity.permits_wanted(first)
            group_size = admission.group_size
        if count <= 0:
            return NoClaim(min(timings.BUSY_CHECK_S, self.overflow.wait_s(self.capacity.job_s)))
        if admission is not None and admission.across_tenants:  # It chooses the tenant, so it must know all of them.
            return NextClaim(self.due.take_tenants(first, self.due.tenants(first)), count, admission)
        return NextClaim(self.due.take(first, group_size), count, admission)

    def _turn_beside_backlog(self) -> Turn | None:
        """No effect overtakes a waiting job of its own tenant and queue, or a queue that the worker serves first."""
        while self._newcomers:
            queue, tenant_ids = self._newcomers.popitem()
            if not 0 < len(tenant_ids) <= _FIRST_PER_CLAIM or not self._may_start_first(queue):
                continue
            forms = stored_forms(queue, self._runtime.default_queue)
            tenant_ids -= {job.effect.tenant_id for job in self._held.waiting() if job.effect.queue in forms}
            if tenant_ids:
                return self.due.take_tenants(queue, sorted(tenant_ids))
        return None

    def _may_start_first(self, queue: str) -> bool:
        if queue in self.backfills:  # Most new effects belong to the backfill, and would leave no room for live ones.
            return False
        if self._started_first.recent() >= _FIRST_PER_POLL or not self.capacity.has_quick_backlog():
            return False
        duties = self._pool.duties()
        is_served = broker_queue(queue) in duties.queues and not duties.in_order
        return is_served and Admission.of(self._store, self._runtime, queue) is None

    def note_started_first(self, claimed: int) -> None:
        """Note a claim beside a backlog, which it has not ended."""
        self._started_first.note(max(1, claimed))
        self.capacity.claim_size.note_other_work()
        self.capacity.backlog = bool(self.due)
