"""Run a task's function once for a batch, and then each call through Celery's tracer, which gives it its outcome."""

from __future__ import annotations

from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from celery import signals, states
from celery.app.task import Context
from celery.app.trace import task_has_custom
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from outbox_core.common.redaction import hidden_values
from outbox_core.common.user_code import reraise_shutdown
from outbox_core.effects.batches import BatchCall, Fails, Succeeds, mark_rest
from outbox_core.effects.cancellation import StopCheck
from outbox_core.effects.outcomes import Crashed, Postponed
from outbox_core.effects.running import assigned, contended
from outbox_core.errors import BotOverstayedError, EventConflictError, RetryLater, TransientError
from outbox_core.events.transaction import batch_transaction, commit_outcomes
from outbox_core.tasks.batched import call_function, conclude, instead_of_function
from outbox_core.tasks.internals import as_current_task
from outbox_core.tasks.running.attempt import time_limits

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from outbox_core.effects.batches import Mark
    from outbox_core.effects.outcomes import Outcome
    from outbox_core.tasks.running.claimed import ClaimedTask

    Begin = Callable[[ClaimedTask], tuple[Any, dict[str, Any]] | Outcome]


def run_batch(
    task: Any, worker: Any, tracer: Any, runs: Sequence[ClaimedTask], begin: Begin, exchange: Any
) -> list[Outcome]:
    """Return the outcome of each run. `begin` returns its attempt and request, or its outcome if it must not run."""
    try:
        if task.outbox_async:
            worker.lifespan.enter()
    except RetryLater as error:
        return [Postponed(error.delay, str(error))] * len(runs)
    begun = [_begin(run, begin) for run in runs]
    members = [one for one in begun if isinstance(one, Member)]
    limits = time_limits(task, (None, None), worker.time_limits)
    outcomes = iter(BatchRun(task, tracer, members, *limits).run() if members else ())
    if exchange is not None and members:
        exchange.traced = members[0].attempt.traced
    return [next(outcomes) if isinstance(one, Member) else one for one in begun]


def _begin(run: ClaimedTask, begin: Begin) -> Member | Outcome:
    try:
        begun = begin(run)
    except TransientError as error:
        return contended(run.runtime, run.effect, run.now(), error)
    return Member(*begun) if isinstance(begun, tuple) else begun


class Member:
    """One call of a batch, with its `Attempt` and its request."""

    def __init__(self, attempt: Any, request: dict[str, Any]) -> None:
        attempt.is_batched = True
        self.attempt = attempt
        self.job = attempt.run.job
        self.request = request
        self.call = BatchCall(
            id=request["id"],
            args=tuple(request["args"]),
            kwargs=request["kwargs"],
            retries=request["retries"],
            request=Context(request),
        )


class _RolledBackError(Exception):
    """The function has raised, so its writes must not commit."""


class BatchRun:
    """One run of a batch task. `hard` and `soft` are the task's time limits."""

    def __init__(
        self, task: Any, tracer: Any, members: Sequence[Member], hard: timedelta | None, soft: timedelta | None
    ) -> None:
        self._task = task
        self._tracer = tracer
        self._members = members
        self._calls = [member.call for member in members]
        self._first = members[0].attempt.run
        self._hard = hard
        self._soft = soft
        self._ran: tuple[tuple[str, float] | None, float] = (None, 0.0)

    def run(self) -> list[Outcome]:
        """Return each member's outcome. Raises TransientError if its transaction did not commit, or may not have."""
        is_transactional = self._task.transactional
        try:
            self._calls = list(filter(self._may_start, self._calls))
            if not self._calls:
                return list(map(self._trace, self._members))
            if is_transactional and self._hard is not None:
                return self._run_in_transaction(self._hard)
            mark = self._call_function()
        except _RolledBackError as error:
            mark = error.args[0]
        except BaseException as error:
            reraise_shutdown(error)
            if is_transactional and isinstance(error, TransientError):
                raise
            is_crash = is_transactional or not isinstance(error, Exception)  # As after a time limit or `sys.exit`.
            if len(self._members) > 1 and is_crash:  # Smaller batches find the call at fault.
                return [Crashed(f"{type(error).__name__}: {error}")] * len(self._members)
            failure = TimeLimitExceeded(error.limit.total_seconds()) if isinstance(error, BotOverstayedError) else error
            mark = Fails(failure, error.__traceback__)
        mark_rest(self._calls, mark, is_rolled_back=is_transactional)
        return list(map(self._trace, self._members))

    def _may_start(self, call: BatchCall) -> bool:
        """Call `before_start`. If it raises, the call is marked, and is left out of the batch."""
        task = self._task
        if not task_has_custom(task, "before_start"):
            return True
        with as_current_task(task, Context(vars(call.request), called_directly=False)):
            mark = call_function(task, lambda _: task.before_start(call.id, call.args, call.kwargs), ())
        if not isinstance(mark, Succeeds):
            call.mark = mark
        return call.mark is None

    def _call_function(self) -> Mark:
        """Call it through the task's `__call__`, as a request of its own, with the signals that surround a run."""
        task = self._task
        run = self._first
        marks: list[Mark] = [Succeeds()]
        soft = (self._soft, SoftTimeLimitExceeded) if self._soft and self._soft <= (self._hard or self._soft) else None
        limits = (None, None) if run.pool_limits else (self._hard, soft)
        check = StopCheck(run.runtime.clock, self._hard, self._soft)

        def call(function: Callable[..., Any]) -> None:
            marks.append(call_function(task, function, self._calls))

        request = self._request()
        about = {"sender": task, "task_id": request.id, "task": task, "args": request.args, "kwargs": {}}
        with as_current_task(task, request), assigned(instead_of_function, (task, call)):
            signals.task_prerun.send(**about)
            try:
                with run.limited(*limits):
                    check.call(partial(task, self._calls))
            finally:
                self._ran = (run.job.result.ran, run.job.result.ran_from)
                state = states.SUCCESS if isinstance(marks[-1], Succeeds) else states.FAILURE
                signals.task_postrun.send(**about, retval=None, state=state)
        return marks[-1]

    def _request(self) -> Any:
        first = self._members[0].request
        shared = {name: first[name] for name in ("hostname", "delivery_info", "task")}
        shared["retries"] = min(call.retries for call in self._calls)
        return Context(shared, id=self._first.claim_id, args=(self._calls,), kwargs={}, called_directly=False)

    @cached_property
    def _hidden(self) -> Sequence[str]:
        """The secrets of all calls, because the error of one can repeat those of the others."""
        calls = (member.call for member in self._members)
        names = self._task.outbox_parameters
        values = {value for call in calls for value in hidden_values(call.args, call.kwargs, names)}
        return sorted(values, key=len, reverse=True)

    def _run_in_transaction(self, limit: timedelta) -> list[Outcome]:
        """A success is traced after the commit, so that nothing reports it earlier."""
        run = self._first
        members = self._members
        with batch_transaction(run.store, run.runtime, [member.job for member in members], limit) as transaction:
            mark = self._call_function()
            if isinstance(mark, Fails) and isinstance(mark.error, TransientError | EventConflictError):
                raise mark.error
            if not isinstance(mark, Succeeds):
                raise _RolledBackError(mark)
            mark_rest(self._calls, mark)
            outcomes = {member.job: self._before_commit(member) for member in members}
            commit_outcomes(run.store, run.runtime, transaction, outcomes)
        for member in members:
            if isinstance(member.call.mark, Succeeds):
                member.attempt.note_committed()
                self._trace(member)
        return list(outcomes.values())

    def _before_commit(self, member: Member) -> Outcome:
        if not isinstance(member.call.mark, Succeeds):
            return self._trace(member)
        outcome: Outcome = member.attempt.succeed_in_transaction(member.request, member.call.mark.value)
        member.job.result.ran, member.job.result.ran_from = self._ran
        return outcome

    def _trace(self, member: Member) -> Outcome:
        mark = member.call.mark or Succeeds()
        if not isinstance(mark, Succeeds):
            member.attempt.hidden = self._hidden
        with (
            member.job.log_context(),
            assigned(instead_of_function, (self._task, lambda _: conclude(self._task, mark))),
        ):
            outcome: Outcome = member.attempt.trace(self._tracer, member.request)
        member.job.result.ran, member.job.result.ran_from = self._ran
        return outcome
