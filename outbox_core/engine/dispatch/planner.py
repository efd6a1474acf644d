"""Decide a worker's next claim, or that other workers must be asked to make it.

The decisions need no I/O. Only the claimer changes the planner's state, under its lock.

Stored queues take turns, as do the tenants of each. Effects that are stored without a queue's name belong to the
worker's default queue.

An effect under a limit needs a permit, which is requested only for a free process. A queue that needs permits therefore
keeps its turn until a process is free. Otherwise the jobs that other queues claim ahead would occupy every process.

If a few new effects arrive during a backlog of quick jobs, they are claimed at once and start first. Otherwise each
task of an ordering key would wait for the backlog's next claim, and then for the jobs that were claimed ahead.

If this worker has no room for the effects that were sent to it, `Overflow` decides when to ask other workers to poll.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import TYPE_CHECKING, NamedTuple, assert_never

from outbox_core.common.limits import MAX_SHARED_TENANTS
from outbox_core.engine.dispatch.capacity import Capacity
from outbox_core.engine.dispatch.due import DueWork, Timers, Turn
from outbox_core.engine.dispatch.messages import Expected, Found, Notice, OthersPolled, PermitFreed, RunEnded
from outbox_core.engine.dispatch.pacing import Rate
from outbox_core.engine.limits.claiming.admission import Admission, is_closed
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run import timings
from outbox_core.engine.run.loop import POLL_S, REST_S

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.common.system import Clock
    from outbox_core.engine.dispatch.peers import Peers
    from outbox_core.engine.dispatch.poller import Poller
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.store import Store

_REMEMBERED_CLAIMS = 1_000
_BACKFILL_CHECKS = 4
"""After this many claims without a backfill's effect, a queue's tenants take their usual turns again."""

_FIRST_PER_CLAIM = 8
_FIRST_PER_POLL = 30
"""The most effects a second that start before a backlog. More would stop the backlog, or cost a claim each."""

_MAX_IN_A_ROW = 6
"""The most notices before the worker catches up. By then, the other workers' polls have found the backlog."""


class NextClaim(NamedTuple):
    """A decision to claim up to `wanted` effects of a turn, with the permits of `admission` if they need any."""

    turn: Turn
    wanted: int
    admission: Admission | None
    starts_first: bool = False
    """Whether the claimed jobs go before the ones that already wait for a process."""


class NoClaim(NamedTuple):
    """A decision to claim nothing, because nothing is due or there is no room. Ask again after `wait_s`."""

    wait_s: float


class Planner:
    """Chooses claims from the due effects and the worker's room, which is the number of effects that it may claim.

    Without the claimer's lock, other threads read only `has_due`, `has_backlog` and `wants_more`.
    """

    def __init__(
        self, store: Store, runtime: EngineRuntime, held: HeldJobs, pool: Pool, peers: Peers, poller: Poller
    ) -> None:
        self._store = store
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._peers = peers
        self._poller = poller
        self._timers = Timers(runtime.clock)
        self._claimed: OrderedDict[str, None] = OrderedDict()
        """The ids of recently claimed effects, whose late announcements are ignored."""
        self._newcomers: dict[str, set[str]] = {}
        """The tenants of each stored queue that have got due effects during another's backlog."""
        self._started_first = Rate(runtime.clock, POLL_S, _FIRST_PER_POLL)
        self._due = DueWork()
        self._capacity = Capacity(runtime.clock, runtime.limits, held, pool)
        self._overflow = Overflow(runtime.clock, self._due)
        self._found_by_poll = False
        self._backfills: dict[str, int] = {}
        """The stored queues with a backfill, each with the number of claims that are still to look for live work."""

    @property
    def has_due(self) -> bool:
        """Whether any effect is known to be due."""
        return bool(self._due)

    @property
    def has_backlog(self) -> bool:
        """Whether more effects were due after the last claim, and some still are."""
        return self._capacity.backlog and self.has_due

    @property
    def wants_more(self) -> bool:
        """Whether so few jobs are unfinished that a claim may follow."""
        return self._held.unfinished <= self._capacity.refill_at

    # Messages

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
                self._found_by_poll = True
                self._note_newcomers(named(queue), tenant_ids)
                self._due.add(named(queue), tenant_ids)
            case OthersPolled(free_queues, needed):
                self._capacity.note_others(free_queues, needed=needed)
            case PermitFreed(queue, tenant_id):
                self._due.add_freed_permit(named(queue), tenant_id)
            case RunEnded():
                self._note_ended(message)
            case _:
                assert_never(message)

    def _announce(self, effect: DueEffect) -> None:
        queue = effect.queue
        if effect.delay_s > 0:
            self.receive(Expected(effect))
        elif effect.effect_id and self._runtime.flow(StoredQueue.parse(queue).task).batch:
            self.receive(Expected(effect._replace(delay_s=timings.NEW_CALLS_GAP_S), cause="new calls"))
        elif effect.effect_id not in self._claimed and not is_closed(self._runtime, queue, effect.tenant_id):
            self._note_newcomers(queue, [effect.tenant_id])
            if effect.effect_id:
                self._due.add_effect(effect)
            else:
                self._due.add(queue, [effect.tenant_id])
            self._overflow.note(queue)

    def _note_newcomers(self, queue: str, tenant_ids: Sequence[str]) -> None:
        if self._capacity.backlog:
            new = [tenant_id for tenant_id in tenant_ids if not self._due.has_tenant(queue, tenant_id)]
            self._newcomers.setdefault(queue, set()).update(new)

    def _note_ended(self, run: RunEnded) -> None:
        self._claimed.pop(run.returning_id, None)
        self._capacity.note_finished(run.seconds)

    # The next claim

    def next_claim(self) -> NextClaim | NoClaim:
        """Return the claim to make now, or when to ask again."""
        for queue, tenant_id in self._timers.take():
            self._runtime.controls.note_new_calls(queue, tenant_id)
            self._announce(DueEffect(tenant_id, queue))
        self._peers.set_full(full=self._capacity.is_full(has_work=bool(self._due)))
        if turn := self._turn_beside_backlog():
            return NextClaim(turn, _FIRST_PER_CLAIM, admission=None, starts_first=True)
        first = self._due.first_queue(self._pool.duties()) if self._due else None
        if first is None:
            return NoClaim(self.idle_wait_s())
        awaits_poll = self._poller.standby.is_active
        self._poller.note_work()
        if awaits_poll:  # The poll's result wakes the claimer.
            return NoClaim(POLL_S)
        admission = Admission.of(self._store, self._runtime, first)
        count = self._capacity.wanted(is_backfill=first in self._backfills)
        group_size = MAX_SHARED_TENANTS
        if admission is not None:
            count = self._capacity.permits_wanted(first)
            group_size = admission.group_size
        if count <= 0:
            return NoClaim(min(timings.BUSY_CHECK_S, self._overflow.wait_s()))
        if admission is not None and admission.scope is not ClaimScope.GIVEN_TENANTS:
            # It chooses the tenant, so it must know all of them.
            return NextClaim(self._due.take_tenants(first, self._due.tenants(first)), count, admission)
        return NextClaim(self._due.take(first, group_size), count, admission)

    def idle_wait_s(self) -> float:
        """Return how long `next_claim` would have nothing to do, unless a message arrives.

        If nothing is due, also record that the worker has caught up.
        """
        if self._due:
            return 0.0
        self._overflow.note_caught_up()
        self._capacity.note_caught_up(is_shared=not self._peers.is_alone)
        return min(REST_S if self._pool.is_idle() else timings.RUNNING_CHECK_S, self._timers.wait_s())

    def _turn_beside_backlog(self) -> Turn | None:
        """Remove and return a turn of tenants whose new effects may start before the backlog, if there are any.

        No effect overtakes a waiting job of its own tenant and queue, or a queue that the worker serves first.
        """
        while self._newcomers:
            queue, tenant_ids = self._newcomers.popitem()
            if not 0 < len(tenant_ids) <= _FIRST_PER_CLAIM or not self._may_start_first(queue):
                continue
            forms = StoredQueue.parse(queue).forms(self._runtime.default_queue)
            tenant_ids -= {job.effect.tenant_id for job in self._held.waiting() if str(job.effect.queue) in forms}
            if tenant_ids:
                return self._due.take_tenants(queue, sorted(tenant_ids))
        return None

    def _may_start_first(self, queue: str) -> bool:
        if queue in self._backfills:  # Most new effects belong to the backfill, and would leave no room for live ones.
            return False
        if self._started_first.recent() >= _FIRST_PER_POLL or not self._capacity.has_quick_backlog():
            return False
        duties = self._pool.duties()
        is_served = StoredQueue.parse(queue).name in duties.queues and not duties.in_order
        return is_served and Admission.of(self._store, self._runtime, queue) is None

    # Turns

    def waiting_tenants(self, queue: str) -> list[str]:
        """Return the tenants that wait for a turn in a stored queue, in order."""
        return self._due.tenants(queue)

    def pass_over(self, queue: str, tenant_ids: Sequence[str]) -> None:
        """Put tenants of the current turn back into this round, because the claim will not cover them."""
        self._due.add(queue, tenant_ids, this_round=True)

    def exchange_turn(self, turn: Turn, tenant_ids: list[str]) -> Turn:
        """Put a turn's tenants back into this round, and return a turn of the given waiting tenants instead."""
        self.pass_over(turn.queue, turn.tenant_ids)
        return self._due.take_tenants(turn.queue, tenant_ids)

    def count_backfill_check(self, queue: str) -> bool:
        """Return whether a stored queue's next claim must look for work outside its backfill, and count the check."""
        if not self._backfills.get(queue):
            return False
        self._backfills[queue] -= 1
        return True

    # The result of a claim

    def note_claimed_by_id(self, queue: str) -> None:
        """Note a claim of announced effects, which does not show whether others are due."""
        self._capacity.backlog = queue in self._due or self.has_backlog

    def note_claimed_in_order(self, queue: str, tenant_ids: Sequence[str], claim: Claim, seconds: float) -> None:
        """Note a claim of the oldest effects, and how long it took."""
        if claim.effects:
            self._capacity.claim_size.note_claim(len(claim.effects), seconds)
        self._capacity.backlog = claim.more or queue in self._due
        if claim.more or claim.dead_lettered:
            self._due.add_again(queue, tenant_ids, claim)
            return
        if self._found_by_poll and claim.effects:
            self._poller.note_found()
        self._found_by_poll = False

    def note_admitted(self, queue: str, again: Sequence[str], claim: Claim | None, seconds: float) -> None:
        """Note a claim with permits, how long it took, and the tenants that may be served `again`."""
        if claim is not None:
            self._capacity.note_permitted(queue, seconds, more=claim.more)
        self._due.add_again(queue, again, claim)

    def note_started_first(self, claimed: int) -> None:
        """Note a claim of effects that start before a backlog. The claim does not show that the backlog has ended."""
        self._started_first.note(max(1, claimed))
        self._capacity.claim_size.note_other_work()
        self._capacity.backlog = bool(self._due)

    def note_submitted(self, jobs: Sequence[Job]) -> None:
        """Remember claimed effects, whose announcements may still arrive."""
        self._claimed.update(dict.fromkeys(job.effect.effect_id for job in jobs))
        while len(self._claimed) > _REMEMBERED_CLAIMS:
            self._claimed.popitem(last=False)

    def note_skipped(self, skipped: int, claimed: int) -> None:
        """Note that some of a claim's effects needed no process."""
        self._capacity.note_skipped(skipped, claimed)

    def note_backfill(self, queue: str, claim: Claim) -> None:
        """Note whether a claim contains effects of a backfill."""
        if any(effect.rank == BACKFILL_RANK for effect in claim.effects):
            self._backfills[queue] = _BACKFILL_CHECKS
            self._capacity.claim_size.note_other_work()  # A live event may come to wait for the key of any outcome.
        elif not self._backfills.get(queue):
            self._backfills.pop(queue, None)

    # Room for new effects, drains and follow-on tasks

    def room(self) -> int:
        """Return how many new effects would start about as soon here as on another worker."""
        room = self._unused_room()
        return max(0, min(room, self._capacity.refill_at - self._held.unfinished - self._capacity.reserved))

    def _unused_room(self) -> int:
        is_ready = self._runtime.controls.is_read and not (self._poller.standby.is_active or self._pool.is_stopping())
        return self._capacity.wanted() if is_ready and self.idle_wait_s() > 0 else 0

    def reserve_room(self, wanted: int) -> int:
        """Reserve room for up to `wanted` new effects, and return for how many. Due effects have precedence."""
        room = min(wanted, self._unused_room())
        self._capacity.reserved += room
        return room

    def return_room(self, room: int) -> None:
        """Free the room that `reserve_room` has reserved."""
        self._capacity.reserved -= room

    # Other workers

    def ask_others(self, queue: str) -> None:
        """Note that other workers should poll for a stored queue."""
        self._overflow.notices.append(queue)

    def queues_for_others(self) -> Iterator[str]:
        """Remove and yield the stored queues for which other workers should poll."""
        while self._overflow.notices:
            yield self._overflow.notices.pop()


class Overflow:
    """Collects the stored queues whose new effects have waited too long for this worker."""

    def __init__(self, clock: Clock, due: DueWork) -> None:
        self._clock = clock
        self.notices: list[str] = []
        """The stored queues that other workers should poll for. Each wakes several workers, so few are added."""
        self._due = due
        self._unserved_since: dict[str, float] = {}
        self._in_a_row = 0

    def note(self, queue: str) -> None:
        """Note that only this worker knows of a due effect in a stored queue."""
        self._unserved_since.setdefault(queue, self._clock.monotonic())

    def note_caught_up(self) -> None:
        """Note that the worker has claimed everything that it knows of."""
        self._in_a_row = 0
        for queue in list(self._unserved_since):
            if queue not in self._due:
                del self._unserved_since[queue]

    def wait_s(self) -> float:
        """Add notices for the queues that have waited long enough, and return the seconds until the next check."""
        if not self._unserved_since or self._in_a_row >= _MAX_IN_A_ROW:
            return math.inf
        now = self._clock.monotonic()
        waiting = dict(self._unserved_since)
        wait_s = min(waiting.values()) + timings.OVERFLOW_WAIT_S - now
        if wait_s > 0:
            return wait_s
        self._in_a_row += 1
        for queue in waiting:
            del self._unserved_since[queue]
            if queue in self._due:
                self.notices.append(queue)
        return 0.0
