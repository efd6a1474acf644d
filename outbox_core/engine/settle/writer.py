"""Store the outcomes of finished jobs, in groups.

Every write is fenced: it matches an effect only while that has the job's `claim_id`. If worker A finishes
`send_invoice` after worker B has reclaimed it, A's write changes nothing, and A's follow-on tasks, such as the next
task of a chain, are not stored. No clock decides whether an outcome is too late, so a write can be retried for any
length of time.

`CombinedCommit` is a fast path, which writes a few outcomes, their follow-on tasks and the steps that they end with one
command in a transaction. It assumes that no task is revoked, to be undone or stored already, and that no claim is lost.
If an assumption is wrong, the transaction is aborted, and `OutcomeWriter` starts again with a command for each write.

A task whose outcome MongoDB can never accept fails, and does not run again (E59).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, cast

from outbox_core.common.ids import task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.common.transactions import after_commit
from outbox_core.engine.limits.claiming.refunds import announce_finished, note_freed
from outbox_core.engine.model.effect import DueEffect
from outbox_core.engine.model.flow import LAUNCH_KEYS
from outbox_core.engine.model.hints import hint_due, hint_queue, hint_tasks
from outbox_core.engine.model.outcomes import DropReason, Failed, settlement
from outbox_core.engine.model.revocations import applies
from outbox_core.engine.model.states import RETRY, RETRY_LATER, RETRY_TASK, SUSPEND, UNFINISHED, State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.settle.starting import Starting, start_none, startable_calls
from outbox_core.engine.store.protocols import Marked
from outbox_core.engine.store.unblocking import unblock
from outbox_core.engine.telemetry.context import bound
from outbox_core.engine.telemetry.endings import count_left_signals, count_outcome
from outbox_core.engine.telemetry.meters import Count
from outbox_core.engine.workflows.chord_writes import ChordEnded
from outbox_core.engine.workflows.chords import (
    ChordState,
    ending_call,
    past_deadline,
    with_deferred_checks,
    without_needless_checks,
)
from outbox_core.engine.workflows.ending import (
    REFUSED_OUTCOME,
    calls_after_outcome,
    failing_after_run,
    follow_ons_of_revoked,
)
from outbox_core.engine.workflows.resuming import resuming_call, resumption_of
from outbox_core.engine.workflows.store.undos import Undoing
from outbox_core.engine.workflows.store.unread import leave_signals
from outbox_core.errors import (
    ClaimLostError,
    InvalidInputError,
    OutboxError,
    TooLargeForCacheError,
    TransientError,
    UnstorableRowError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from contextlib import AbstractContextManager
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.limits.lasting import LastingPermit
    from outbox_core.engine.model.effect import Claim, Enqueued, NewTask
    from outbox_core.engine.model.job import Finished, Job
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.protocols import Claims
    from outbox_core.engine.store.store import Stores
    from outbox_core.engine.workflows.chord_writes import Part
    from outbox_core.engine.workflows.resuming import Resumption

_log = logging.getLogger("outbox.slice")

StartReading: TypeAlias = "Callable[[Callable[[], Any]], Callable[[], Any]]"
"""Starts a read, and returns a function that gives its result. In a worker, the read runs in the background."""

_MAX_CALLS = 16
"""The most calls in one command. It stores them by upserts, which beyond this cost more than the commands saved."""

REFUSALS = (InvalidInputError, UnstorableRowError, TooLargeForCacheError, UnicodeEncodeError)
"""The errors that no retry can cure, if an outcome that is written alone causes them."""


class OutcomeWriter:
    """Writes a worker's outcomes with their follow-on tasks, and announces the work that they make due."""

    def __init__(
        self,
        stores: Stores,
        runtime: EngineRuntime,
        effects_of: Callable[[Sequence[str]], MongoEffectStore] | None,
    ) -> None:
        self._stores = stores
        self._runtime = runtime
        self._effects_of = effects_of
        self.settled = 0
        """The number of outcomes that have been stored."""
        self.fenced_out = 0
        """The number of jobs whose outcomes were not stored, because their claims were lost."""
        self.starting: Starting = start_none
        """A worker replaces this, to start follow-on tasks in its free processes."""
        self.start_reading: StartReading = lambda read: read
        """A worker replaces this, to make a read while a write is in progress."""
        self.time_limit: Callable[[float], AbstractContextManager[None]] = lambda _: nullcontext()
        """Given a write's duration in seconds, limits the commands after it. If those fail, other work repeats them."""
        self.unblocked_queues: set[str] = set()
        """The stored queues in which an effect has received an ordering key that an outcome freed."""

    def effects_of(self, jobs: Iterable[Job]) -> MongoEffectStore:
        """Return a handle for the effects of these jobs' tenants."""
        tenant_ids = list(dict.fromkeys(job.effect.tenant_id for job in jobs))
        if len(tenant_ids) == 1 or self._effects_of is None:
            return self._stores(tenant_ids[0]).effects
        return self._effects_of(tenant_ids)

    def write(self, finished: Sequence[Finished], *, had_conflict: bool = False) -> None:
        """Write the outcomes together, and mark each as `written`.

        If this raises, a smaller group may still succeed. If MongoDB can never accept an outcome that is written alone,
        a failure of its task is stored instead.
        """
        unwritten = [one for one in finished if not one.written]
        while True:
            try:
                self._write_together(unwritten, had_conflict=had_conflict)
            except REFUSALS as error:
                if len(unwritten) > 1 or not fail_refused(self._runtime, unwritten[0], error):
                    raise UnstorableRowError(cause_of(error)) from error
            else:
                return

    def _write_together(self, finished: Sequence[Finished], *, had_conflict: bool) -> None:
        started_at = self._runtime.clock.monotonic()
        uncommitted = [one for one in finished if not one.committed]
        if len({one.job.effect.effect_id for one in uncommitted}) < len(uncommitted):
            raise ClaimLostError("this worker lost an effect and claimed it again, so it has two outcomes")
        checks: Mapping[tuple[str, str], NewTask] = {}
        if any(one.follow_ons or _may_leave_calls(one) or self._runtime.needs_transaction(one) for one in uncommitted):
            checks = self._write_in_transaction(uncommitted, had_conflict=had_conflict)
        elif uncommitted and (with_undo := self._write_plain(uncommitted, had_conflict=had_conflict)):
            self._write_in_transaction(with_undo, had_conflict=had_conflict)
        for one in finished:
            if one.committed:
                self._note_settled(one)
        write_s = self._runtime.clock.monotonic() - started_at
        with self.time_limit(write_s):
            self._pass_on(finished)
        if checks:
            with suppress(OutboxError), self.time_limit(write_s):  # The stored checks then run as tasks.
                self._check_chords(self.effects_of(one.job for one in uncommitted), checks)
        self._report_unread(finished)

    def _write_plain(self, finished: Sequence[Finished], *, had_conflict: bool) -> list[Finished]:
        """Write outcomes without a transaction, and count each as settled or fenced out.

        Returns those that were not written, because their tasks have undos.
        """
        effects = self.effects_of(one.job for one in finished)
        workflows = [one.job.effect.effect_id for one in finished if _may_leave_signals(one)]
        settled = effects.settle_claims(_claims(finished), had_conflict=had_conflict, workflows=workflows)
        for one in finished:
            one.is_without_signals = one.job.effect.effect_id in settled.without_signals
            if one.job.effect.effect_id in settled.owned:
                self._note_settled(one)
            elif one.job.effect.effect_id not in settled.with_undo:
                one.written = True
                one.follow_ons = ()
                self.note_lost(one.job)
        return [one for one in finished if one.job.effect.effect_id in settled.with_undo]

    def _write_in_transaction(
        self, finished: Sequence[Finished], *, had_conflict: bool
    ) -> Mapping[tuple[str, str], NewTask]:
        """Write the outcomes in one transaction, and return the checks of chords that it has stored.

        Follow-on tasks commit with the fenced outcome, so a stale or repeated run adds none, whatever their ids.
        """
        try:
            return self._commit(finished, had_conflict=had_conflict)
        except ClaimLostError:
            if len(finished) > 1:
                raise
        # The fence refuses this write too, but it shows whether a commit whose response was lost stored the outcome.
        if self._write_plain(finished, had_conflict=False):
            raise TransientError("an outcome was not stored")
        return {}

    def _commit(self, finished: Sequence[Finished], *, had_conflict: bool) -> Mapping[tuple[str, str], NewTask]:
        """Commit the outcomes with their follow-on calls, first trying a `CombinedCommit`. Raises ClaimLostError."""
        ids = {(call.tenant_id, call.task_id) for one in finished for call in one.follow_ons}
        if len({task_id for _, task_id in ids}) < len(ids):
            raise InvalidInputError("the calls of two tenants have one id, so they cannot be stored together")
        effects = self.effects_of(one.job for one in finished)
        begin = self._stores(finished[0].job.effect.tenant_id).transactions.begin
        combined = CombinedCommit(effects, finished)
        committed = None
        if not any(map(self._runtime.needs_transaction, finished)) and combined.is_possible():
            with begin() as transaction:
                committed = combined.commit(transaction, _claims(finished), self.starting, self.start_reading)
        if committed is None:
            with begin() as transaction:
                if had_conflict:
                    effects.lock_counters(transaction, [call for one in finished for call in one.follow_ons])
                calls, checks = with_deferred_checks(settle_with(effects, self._runtime, transaction, finished))
                for kind in self._runtime.kinds().values():
                    kind.write_with(self._stores, transaction, finished)
                # Last, because a replacement takes over the id of the task that it replaces.
                committed = Committed(calls, checks, self._commit_calls(effects, calls, transaction))
        for one in finished:
            one.follow_ons = ()
            self._note_settled(one)
        count_left_signals(self._runtime.meters, committed.calls, committed.stored)
        self._announce(committed.calls, committed.stored, committed.resumptions)
        return committed.checks

    def _commit_calls(
        self, effects: MongoEffectStore, calls: Sequence[NewTask], transaction: Transaction | None
    ) -> Enqueued:
        """Store calls and, if there is a transaction, commit it."""
        with self.starting(startable_calls(calls)) as start:
            stored = effects.enqueue(calls, transaction, start.holders)
            start.claimed = stored.claimed
            if transaction is not None:
                transaction.commit()
        return stored

    def _announce(self, calls: Sequence[NewTask], stored: Enqueued, resumptions: Sequence[Resumption] = ()) -> None:
        """Send hints for the new calls and resumed tasks, except those that this worker has stored as claimed."""
        started = {effect.task_id for effect in stored.claimed}
        hint_tasks(self._runtime.hints, [call for call in calls if call.task_id not in started], stored.at)
        callers = [one.caller.effect for one in resumptions if one.caller.effect.task_id not in started]
        due = [DueEffect(one.tenant_id, str(one.queue), effect_id=one.effect_id) for one in callers]
        hint_due(self._runtime.hints, due)

    def _check_chords(self, effects: MongoEffectStore, checks: Mapping[tuple[str, str], NewTask]) -> None:
        """Check at once whether these chords are complete, so that their stored checks need not run as tasks.

        A chord that has ended already is skipped, and its stored check still runs.
        """
        found = {
            key: one for key, one in effects.chord_checks(checks.keys()).items() if one.state is not ChordState.ENDED
        }
        ends = [
            ending_call(checks[key], checks[key].message, one)
            for key, one in found.items()
            if one.state is not ChordState.WAITING
        ]
        if ends:
            self._announce(ends, self._commit_calls(effects, ends, None))
        effects.end_checks([task_key(checks[key].tenant_id, checks[key].task_id) for key in found])

    def _note_settled(self, one: Finished) -> None:
        one.written = True
        self.settled += 1
        self._runtime.meters.settled(one.job.effect, one.settlement, one.timing)
        count_outcome(self._runtime.meters, one.job, one.settlement)
        if frees_permit(self._runtime, one.job):
            note_freed(self._runtime, one.job.effect)
        if one.settlement.edge.target is State.FAILED:
            ending = "was dead-lettered" if one.job.effect.call is None else "has failed"
            _warn(one.job, f"{ending}: {one.settlement.error}")

    def note_lost(self, job: Job) -> None:
        """Count and log a job whose claim was lost."""
        self.fenced_out += 1
        self._runtime.meters.count(Count.FENCED_OUT)
        _warn(job, "is no longer claimed by this run; nothing is written")

    def _pass_on(self, written: Sequence[Finished]) -> None:
        """Announce the work that these outcomes made due, and give their ordering keys to the next effects."""
        runtime = self._runtime
        with_keys: list[Job] = []
        lasting: dict[str, list[LastingPermit]] = defaultdict(list)
        for one in written:
            effect = one.job.effect
            settled = one.settlement
            if effect.ordering_key or one.job.gives_keys or (settled.placement and settled.placement.key):
                with_keys.append(one.job)
            if settled.placement and not settled.placement.key:
                hint_queue(runtime.hints, effect.tenant_id, settled.placement.queue)
            elif settled.edge in (RETRY, RETRY_LATER, RETRY_TASK, SUSPEND):
                queue = settled.retry.queue if settled.retry else str(effect.queue)
                hint_queue(runtime.hints, effect.tenant_id, queue, max(0.0, settled.delay.total_seconds()))
            if settled.placement and one.committed:  # A backfill's launch has passed its former key to the next one.
                hint_queue(runtime.hints, effect.tenant_id)
            if settled.wait and not settled.wait.new_step:  # What it waits for may have arrived during the run.
                hint_queue(runtime.hints, effect.tenant_id, str(effect.queue))
            if one.follow_ons:
                hint_tasks(runtime.hints, one.follow_ons, one.job.now())
            if effect.call and effect.call.lasting_permit and _ends_lasting_permit(settled):
                lasting[effect.tenant_id].append(effect.call.lasting_permit)
            if effect.ordering_key and settled.outcome == DropReason.REPLACED:
                runtime.hints.unblock(effect.tenant_id)  # Another effect of its key may carry its flag now.
        if with_keys:
            # An ordered launch has also settled others and stored their tasks. Many calls get their keys at once.
            has_group = any(job.gives_keys or job.effect.ordering_key.startswith(LAUNCH_KEYS) for job in with_keys)
            effect_ids = [] if has_group else [job.effect.effect_id for job in with_keys]
            self.unblocked_queues |= unblock(self.effects_of(with_keys), runtime.hints, effect_ids)
        for tenant_id, permits in lasting.items():
            announce_finished(self._stores(tenant_id).effects, runtime.hints, tenant_id, permits)

    def _report_unread(self, written: Sequence[Finished]) -> None:
        """Pass on or log the signals that these tasks have ended without reading. They stay visible after an error."""
        if jobs := [one.job for one in written if _may_leave_signals(one) or _fails_entity(one)]:
            with suppress(OutboxError):
                leave_signals(self.effects_of(jobs), [job.effect.effect_id for job in jobs])


def _ends_lasting_permit(settled: Settlement) -> bool:
    """Return whether the call has finished, or waits for the permit of another key or limit."""
    moved = settled.retry or settled.placement
    return settled.edge.target not in UNFINISHED or (moved is not None and StoredQueue.parse(moved.queue).is_entry)


def _may_leave_signals(finished: Finished) -> bool:
    """Return whether a task ends, and may have received signals that it has not read."""
    job = finished.job
    call = job.effect.call
    may_have_signals = job.result.has_steps or bool(
        call and (call.unique_key or (call.workflow and call.workflow.received))
    )
    return may_have_signals and not finished.is_without_signals and finished.settlement.edge.target is State.DONE


def _fails_entity(finished: Finished) -> bool:
    """Return whether an entity's call fails. If it was revoked during its run, that is its end."""
    call = finished.job.effect.call
    has_signals = finished.job.result.has_steps or bool(call and call.workflow and call.workflow.received)
    return has_signals and bool(call and call.unique_key) and finished.settlement.edge.target is State.FAILED


def _may_leave_calls(finished: Finished) -> bool:
    """Return whether a workflow ends as revoked, and may be waiting for called tasks; see `Undoing`."""
    job = finished.job
    if finished.settlement.outcome != DropReason.REVOKED or job.effect.call is None:
        return False
    steps = job.effect.call.workflow.steps.values() if job.effect.call.workflow else ()
    return job.result.has_steps or any(step.children and not step.has_result for step in steps)


def _claims(finished: Sequence[Finished]) -> Claims:
    settlements = {one.job: one.settlement for one in finished}
    return [(claim, {job.effect.effect_id: settlements[job] for job in jobs}) for claim, jobs in by_claim(settlements)]


def settle_with(
    effects: MongoEffectStore, runtime: EngineRuntime, transaction: Transaction, finished: Sequence[Finished]
) -> list[NewTask]:
    """Write outcomes in a transaction, and return the calls to store with them. Raises ClaimLostError.

    This write decides how a task ends if a stop has raced with its run. A run that has reached its own end keeps it.
    """
    marked = effects.settle_in(transaction, _claims(finished)) if finished else Marked()
    task_ids = [one.job.effect.task_id for one in finished if _depends_on_document(one, marked)]
    stored = {task.effect_id: task for task in effects.relatives(task_ids, transaction)} if task_ids else {}
    undoing = Undoing(effects, runtime.entropy, transaction)
    calls: list[NewTask] = []
    for one in finished:
        effect = one.job.effect
        task = stored.get(effect.effect_id)
        own = one.follow_ons
        if effect.effect_id in marked.revoked and not _has_beaten_deadline(effects, one, task):
            own = follow_ons_of_revoked(runtime.entropy, effect, one.settlement, own)
        if effect.effect_id in marked.revoked and one.settlement.replaced_by:  # The write has ended it as revoked.
            revoked = replace(one.settlement, outcome=DropReason.REVOKED.value)
            after_commit(transaction, partial(count_outcome, runtime.meters, one.job, revoked))
        if task is not None:
            own = past_deadline(own) if task.is_overdue else own
            own = undoing.start_if_due(task, effect.queue, own, has_failed_itself=one.settlement.is_of_task)
        calls += own
    return calls


def _has_beaten_deadline(effects: MongoEffectStore, finished: Finished, task: StoredEffect | None) -> bool:
    """Return whether a call has reached its own end, after nothing but its deadline had asked it to stop."""
    if task is None or not task.is_overdue or not finished.settlement.is_end:
        return False
    # A revocation is recorded before it removes the task's mark.
    revoked_at = effects.revocation_times([task.effect_id]).get(task.effect_id)
    return not applies(revoked_at, task.created_at)


def _depends_on_document(finished: Finished, marked: Marked) -> bool:
    """Return whether a task may have to be undone, or may have been stopped only by its deadline."""
    effect = finished.job.effect
    has_deadline = effect.call is not None and bool(effect.call.deadline_at or effect.call.is_overdue)
    may_be_overdue = has_deadline and effect.effect_id in marked.revoked
    may_be_undone = effect.effect_id in marked.with_undo and finished.settlement.is_unsuccessful_end
    return may_be_overdue or may_be_undone or _may_leave_calls(finished)


def frees_permit(runtime: EngineRuntime, job: Job) -> bool:
    """Return whether other effects may be waiting for the job's permit, which is free once its outcome is stored."""
    return bool(job.effect.queue.key) or bool(runtime.limits.tenant_slots)


def by_claim(jobs: Iterable[Job]) -> list[tuple[Claim, list[Job]]]:
    """Group jobs by their claims."""
    groups: dict[str, list[Job]] = defaultdict(list)
    for job in jobs:
        groups[job.claim_id].append(job)
    return [(group[0].claim_of(tuple(job.effect for job in group)), group) for group in groups.values()]


def _warn(job: Job, text: str) -> None:
    effect = job.effect
    with bound(worker=job.worker, claim_id=job.claim_id, tenant=effect.tenant_id, effect_id=effect.effect_id):
        _log.warning("tenant %s: %s %s", effect.tenant_id, effect.label, text)


class Committed(NamedTuple):
    """What a transaction has stored together with a group of outcomes."""

    calls: Sequence[NewTask]
    """The follow-on calls."""
    checks: Mapping[tuple[str, str], NewTask]
    """The calls that check whether a chord has ended, by the ids of the tenant and the chord."""
    stored: Enqueued
    resumptions: Sequence[Resumption] = ()
    """The tasks that waited in `step.call`, and that the outcomes have resumed."""


class CombinedCommit:
    """One attempt to store a group of outcomes with the combined command."""

    def __init__(self, effects: MongoEffectStore, finished: Sequence[Finished]) -> None:
        self._effects = effects
        self._finished = finished
        resuming = [resuming_call(one.job.effect, one.follow_ons) for one in finished]
        self._resuming = {call.task_id: call for call in resuming if call}
        others = [call for one in finished for call in one.follow_ons if call.task_id not in self._resuming]
        self._calls, self._checks = with_deferred_checks(others)
        self._inserted = without_needless_checks(self._calls)

    def is_possible(self) -> bool:
        """Return whether the command can be tried: the calls are few and, as far as is known, only need inserting."""
        calls = [call for one in self._finished if (call := one.job.effect.call)]
        if len(self._inserted) > _MAX_CALLS or any(call.revoked or call.continues for call in calls):
            return False
        task_ids = [call.task_id for call in self._inserted] + [_part(one).caller_id for one in self._resuming.values()]
        needs_reads = any(call.key or call.unique or call.replaces or call.chunks for call in self._calls)
        return not needs_reads and len(set(task_ids)) == len(task_ids)

    def commit(
        self, transaction: Transaction, claims: Claims, starting: Starting, start_reading: StartReading
    ) -> Committed | None:
        """Write the outcomes and commit. Returns None if an assumption was wrong, and the caller must then abort."""
        effects = self._effects
        may_be_revoked = [call for call in self._inserted if call.revocation_keys()]
        revocations: Callable[[], Mapping[str, datetime]] = dict
        if may_be_revoked:
            revocations = start_reading(partial(effects.revocations_of, may_be_revoked))
        resumptions = self._write_chords(transaction, start_reading)
        if len(resumptions) < len(self._resuming):
            return None
        with starting([*startable_calls(self._inserted), *(one.startable for one in resumptions)]) as start:
            stored = effects.settle_with_calls(transaction, claims, self._inserted, resumptions, start.holders)
            revoked_at = revocations()
            if stored is None or any(call.is_revoked(revoked_at) for call in may_be_revoked):
                return None
            start.claimed = stored.claimed
            transaction.commit()
        return Committed(self._calls, self._checks, stored, resumptions)

    def _write_chords(self, transaction: Transaction, start_reading: StartReading) -> list[Resumption]:
        """Write to the chords, and end those of the resumed callers. Returns the callers that can be resumed."""
        effects = self._effects
        resuming = list(self._resuming.values())
        parts = {task_key(call.tenant_id, _part(call).caller_id): _part(call) for call in resuming}
        read_callers = start_reading(partial(effects.suspended_tasks, parts)) if parts else dict[str, Any]
        ends = [replace(call, chord_write=ChordEnded(_part(call).chord_id, True, DONE_TTL)) for call in resuming]
        effects.write_chords([*self._calls, *resuming, *ends], transaction)
        callers = read_callers()
        now = self._finished[0].job.now()
        found = [resumption_of(callers.get(effect_id), part, now) for effect_id, part in parts.items()]
        return [one for one in found if one is not None]


def _part(call: NewTask) -> Part:
    return cast("Part", call.chord_write)


def fail_refused(runtime: EngineRuntime, finished: Finished, error: Exception) -> bool:
    """Replace an outcome that MongoDB has refused with a failure, and return whether there is anything new to write.

    If the failure is refused too, each further call of this function drops one of its follow-on calls. The calls that
    report to chords are dropped last.
    """
    if finished.written or (finished.is_refused and not finished.follow_ons):
        return False
    if finished.is_refused:
        finished.follow_ons = finished.follow_ons[1:]
        return True
    effect = finished.job.effect
    failed = Failed(f"{REFUSED_OUTCOME}: {cause_of(error)}", definitive=True, error_class=type(error).__name__)
    settled = settlement(effect, failed, finished.job.now(), runtime.limits, jitter=1.0)
    finished.settlement = replace(settled, ran=finished.settlement.ran)
    finished.follow_ons = [
        *failing_after_run(runtime.entropy, effect, settled.error),
        *calls_after_outcome(runtime.entropy, effect, settled, ()),
    ]
    finished.is_refused = True
    return True


def cause_of(error: Exception) -> str:
    """Describe a refusal without the server's whole response, which may quote the document."""
    return str(error).partition(", full error")[0]
