"""Claim due effects and submit them to the pool.

In each step, the claimer reads the messages of the other threads, asks the planner for the next claim, and makes it. An
effect whose id was announced to this worker is claimed by id, in one command. If more effects are due than the worker
has room for, or it does not know their ids, it claims the first ones in the queue's order.

A claim writes a new `claim_id` and a lease into each effect. If worker A dies after it has claimed `send_invoice`, the
lease expires, worker B makes the call pending again (`engine/settle/recovery.py`), and any worker can claim it.
"""

from __future__ import annotations

import threading
from collections import deque
from contextlib import nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.dispatch.admitted import AdmittedClaims
from outbox_core.engine.dispatch.backlogs import BackfillTurns, SlowedSearches
from outbox_core.engine.dispatch.planner import NextClaim, Planner
from outbox_core.engine.dispatch.unrunnable import UnrunnableTasks
from outbox_core.engine.limits.claiming.rules import ClaimScope
from outbox_core.engine.model.effect import Claim, DueEffect, Reservation
from outbox_core.engine.model.flow import BACKFILL_RANK
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import Scope, holds_tenant
from outbox_core.engine.run import timings
from outbox_core.engine.run.jobs import accept_claim
from outbox_core.engine.run.loop import POLL_S, Loop
from outbox_core.errors import OutboxError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.dispatch.messages import Claimed, Notice, RunEnded
    from outbox_core.engine.dispatch.peers import Peers, Wakeups
    from outbox_core.engine.dispatch.poller import Poller
    from outbox_core.engine.extending import Gate
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.work_kind import WorkKind
    from outbox_core.engine.run.pool import Pool
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.settle.settler import Settler
    from outbox_core.engine.store.finding import WorkFinder
    from outbox_core.engine.store.store import Store


class Claimer:
    """The thread that makes claims. Other threads use every public member except `step` and `read_messages`."""

    def __init__(  # noqa: PLR0913, PLR0917 - the dispatcher's parts
        self,
        store: Store,
        finder: WorkFinder,
        runtime: EngineRuntime,
        held: HeldJobs,
        pool: Pool,
        peers: Peers,
        wakeups: Wakeups,
        poller: Poller,
        settler: Settler,
    ) -> None:
        self._store = store
        self._finder = finder
        self._runtime = runtime
        self._held = held
        self._pool = pool
        self._peers = peers
        self._wakeups = wakeups
        self._poller = poller
        self._settler = settler
        self.planner = Planner(store, runtime, held, pool, peers, poller)
        self.gates: list[Gate] = []
        """The checks with which features keep some work from starting in this worker."""
        self.on_no_claim: Callable[[], None] = lambda: None
        """Called when a step claims nothing. Effects that are still due then wait for a process."""
        self._unrunnable = UnrunnableTasks(store, finder, runtime)
        self._slowed = SlowedSearches(runtime.clock, self.planner)
        self._backfills = BackfillTurns(store, self.planner, runtime.default_queue)
        self._inbox: deque[Notice] = deque()
        self._claimed: deque[Claimed] = deque()
        self._planning = threading.Lock()
        """Locked during each step. Between the steps, another thread may ask the planner for room."""
        self._admitted = AdmittedClaims(runtime, self.planner, held, pool, peers, poller)
        self._crowded_until = 0.0
        """Until this time, claims sample the due effects, because another worker has just won some of the oldest."""
        self.loop = Loop("claiming work", self.step, busy_wait_s=timings.RUNNING_CHECK_S)

    def post(self, *messages: Notice) -> None:
        """Queue messages, and wake the thread."""
        self._inbox.extend(messages)
        self.loop.wake()

    def post_ended(self, run: RunEnded) -> None:
        """Queue the end of a run. It wakes the thread only if that can lead to a claim."""
        self._inbox.append(run)
        if self.planner.wants_more and self.planner.has_due:
            self.loop.wake()

    def claim_now(self, *messages: Notice) -> None:
        """Queue messages, and make the first claim in the calling thread. Raises no OutboxError.

        If a claim is in progress or other effects are already due, the claimer's thread makes the claim, as after
        `post`.
        """
        self._inbox.extend(messages)
        wait_s = 0.0
        if not self.planner.has_due and self._planning.acquire(blocking=False):
            try:
                wait_s = self._step() or self.planner.idle_wait_s()
            except OutboxError as error:  # Polls find the effects, as after any failed claim.
                self.loop.report(error)
            finally:
                self._planning.release()
        if wait_s < timings.RUNNING_CHECK_S:
            self.loop.wake()

    def post_claimed(self, claimed: Claimed) -> None:
        """Give back the room that `take_room` has reserved, and queue the effects that were stored as claimed."""
        self._claimed.append(claimed)
        self.loop.wake()

    def room(self) -> int:
        """Return how many new effects the worker could claim at once. It is 0 if they would overtake a due effect."""
        return self._ask(self.planner.room)

    def take_room(self, wanted: int) -> int:
        """Reserve room for up to `wanted` new effects, and return for how many. `post_claimed` gives it back."""
        return self._ask(partial(self.planner.reserve_room, wanted))

    def _ask(self, question: Callable[[], int]) -> int:
        """Ask the planner about room. Return 0 if effects are due, a claim is in progress or a crash is unwritten."""
        if self.planner.has_due or not self._planning.acquire(timeout=timings.ROOM_WAIT_S):
            return 0
        try:
            self._read_notices()
            return 0 if self._settler.has_crashes else question()
        finally:
            self._planning.release()

    def _read_notices(self) -> None:
        for _ in range(len(self._inbox)):
            self.planner.receive(self._inbox.popleft())

    def read_messages(self) -> None:
        """Apply the messages that have arrived."""
        self._read_notices()
        while self._claimed:
            room, claim, known = self._claimed.popleft()
            self.planner.return_room(room)
            # A feature passes what it knows of a tenant only if it has seen that the tenant is not paused.
            self._accept(claim, dict.fromkeys(known, frozenset()), known)

    def finish(self, patience_s: float) -> None:
        """Wait for a claim in another thread, and accept the last effects that were stored as claimed.

        Call it after the loop has stopped, so that the shutdown can release every claimed effect.
        """
        if self._planning.acquire(timeout=patience_s):
            try:
                self.read_messages()
            finally:
                self._planning.release()

    def step(self) -> float:
        """Make at most one claim, and return the seconds until the next step."""
        with self._planning:
            return self._step()

    def _step(self) -> float:
        planner = self.planner
        self.read_messages()
        if self._pool.is_stopping():
            return POLL_S
        if not self._runtime.controls.is_read:  # The first poll has not ended.
            self._runtime.controls.update(self._store.limiters.controls(), self._finder.now())
        self._unrunnable.set_some_aside()
        self._settler.await_crashes()
        self.read_messages()
        decision = planner.next_claim()
        if isinstance(decision, NextClaim):
            self._claim(decision)
            wait_s = 0.0
        else:
            self.on_no_claim()
            wait_s = decision.wait_s
        for queue in planner.queues_for_others():
            self._wakeups.ask_some_to_poll(self._peers.queue_topic(queue))
        return wait_s

    def _claim(self, decision: NextClaim) -> None:
        """Make a planned claim for the tenants that are not paused: with permits, by id, or in the queue's order."""
        _planned, wanted, admission, starts_first = decision
        turn = self._backfills.choose(decision)
        wanted = self._unrunnable.claim_size(turn.queue, wanted)
        for gate in self.gates:
            wanted = gate.room(turn.queue, wanted)
        if wanted <= 0:
            return
        if admission is not None and admission.scope is not ClaimScope.GIVEN_TENANTS:
            pauses: Mapping[str, frozenset[Scope]] = {}
        else:
            pauses = self._poller.pauses(turn.tenant_ids)
        active = [tenant_id for tenant_id in turn.tenant_ids if not holds_tenant(pauses.get(tenant_id, ()))]
        if not active:
            return
        queue = str(StoredQueue.parse(turn.queue).unparked)
        slowed = [work for work in self._held.slowdown().kinds if self._runtime.named_queue(work.queue) == queue]
        has_slowed = any(work.tenant_id in active for work in slowed)
        if admission is not None:
            claim = self._admitted.claim(admission, turn, active, wanted, slowed)
        elif turn.announced and len(turn.announced) <= wanted and not has_slowed:  # An id does not name its task.
            claim = self._claim_by_id(turn.queue, active, turn.announced)
        else:
            claim = self._claim_in_order(turn.queue, active, wanted, slowed)
        if starts_first:
            self.planner.note_started_first(len(claim.effects) if claim else 0)
        if claim is not None:
            self._accept(claim, pauses, starts_first=starts_first)
            self.planner.note_backfill(turn.queue, claim)

    def _claim_by_id(self, queue: str, tenant_ids: Sequence[str], announced: Sequence[DueEffect]) -> Claim:
        runtime = self._runtime
        planner = self.planner
        rows = [
            {"_id": one.effect_id, "may_be_locked": one.is_unique, "document": one.as_inserted} for one in announced
        ]
        claim = self._store.group(tenant_ids).effects.claim_due(
            len(rows),
            worker=runtime.worker,
            lease=runtime.limits.effect_lease,
            queue=queue,
            default_queue=runtime.default_queue,
            reserved=Reservation(runtime.entropy.token(), rows, self._finder.now()),
        )
        if claim.lost and any(one.as_inserted for one in announced):  # One may only have changed, as by a signal.
            planner.pass_over(queue, tenant_ids)
        planner.note_claimed_by_id(queue)
        return claim

    def _claim_in_order(
        self, queue: str, tenant_ids: Sequence[str], wanted: int, slowed: Sequence[WorkKind]
    ) -> Claim | None:
        runtime = self._runtime
        planner = self.planner
        tenant_ids, postponed = self._unrunnable.split(self._slowed.choose(queue, tenant_ids, slowed))
        planner.pass_over(queue, postponed)
        if not tenant_ids:
            return None
        slowed = [work for work in slowed if work.tenant_id in tenant_ids]
        started_at = runtime.clock.monotonic()
        with self._slowed.timed() if slowed else nullcontext():
            claim = self._store.group(tenant_ids).effects.claim_due(
                wanted,
                worker=runtime.worker,
                lease=runtime.limits.effect_lease,
                crowded=runtime.clock.monotonic() < self._crowded_until,
                queue=queue,
                default_queue=runtime.default_queue,
                suspects=not self._held.has_suspect(),
                skipped=[one for one in self._unrunnable.skipped if runtime.named_queue(one.queue) == queue],
                slowed=slowed,
            )
        if claim.lost:
            self._crowded_until = runtime.clock.monotonic() + POLL_S
        planner.note_claimed_in_order(queue, tenant_ids, claim, runtime.clock.monotonic() - started_at)
        return claim

    def _accept(
        self,
        claim: Claim,
        pauses: Mapping[str, frozenset[Scope]],
        known: Mapping[str, object] | None = None,
        *,
        starts_first: bool = False,
    ) -> None:
        """Turn a claim's effects into jobs and submit them to the pool. See `accept_claim` for `pauses` and `known`."""
        if not claim.effects:
            return
        tenant_ids = list(dict.fromkeys(effect.tenant_id for effect in claim.effects))
        with suppress(OutboxError):  # `accept_claim` then reads the pauses, or releases the effects.
            pauses = pauses or self._poller.pauses(tenant_ids)
        group = self._store.group(tenant_ids)
        jobs = accept_claim(
            self._store.tenant,
            self._runtime,
            self._held,
            claim,
            pauses,
            group,
            known,
            redirects=[redirect for gate in self.gates if (redirect := gate.redirect())],
            last_revoked_at=self._poller.last_revoked_at(),
        )
        for gate in self.gates:
            jobs = gate.admit(jobs)
        self.planner.note_submitted(jobs)
        self._submit(jobs, starts_first=starts_first)
        if skipped := len(claim.effects) - sum(len(job.members) for job in jobs):
            self.planner.note_skipped(skipped, len(claim.effects))
            self._settler.write_soon()
            self._unrunnable.note(claim, pauses)
        self._unrunnable.return_if_known(claim)

    def _submit(self, jobs: Sequence[Job], *, starts_first: bool) -> None:
        """Submit jobs to the pool. If only a backfill's jobs are waiting there, other jobs go before them."""
        earlier_ranks = {job.effect.rank for job in set(self._held.waiting()).difference(jobs)}
        passes_backfill = earlier_ranks == {BACKFILL_RANK}
        live = [job for job in jobs if job.effect.rank != BACKFILL_RANK]
        backfill = [job for job in jobs if job.effect.rank == BACKFILL_RANK]
        self._pool.submit(live, first=starts_first or passes_backfill)
        if backfill:
            self._pool.submit(backfill)
