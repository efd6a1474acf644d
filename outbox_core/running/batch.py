"""Run a task's function once for a batch, and then each call through Celery's tracer, which gives it its outcome."""

from __future__ import annotations

import math
from collections import defaultdict
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from celery import states
from celery.app.task import Context
from celery.app.trace import IGNORE_STATES, TraceInfo, task_has_custom
from celery.exceptions import Ignore, Retry, SoftTimeLimitExceeded, TimeLimitExceeded

from outbox_core.common.caching import unlocked_property
from outbox_core.common.django_schemas import SCHEMA_HEADER
from outbox_core.common.redaction import hidden_values, redact_text
from outbox_core.common.user_code import reraise_shutdown
from outbox_core.engine.model.batches import BatchCall, Fails, Succeeds, mark_rest, size_after_error
from outbox_core.engine.model.cancellation import StopCheck
from outbox_core.engine.model.causes import caused_by, current_cause
from outbox_core.engine.model.flow import Placement
from outbox_core.engine.model.outcomes import Crashed, Postponed, Rerouted, Retried
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.run.batch_writes import BatchWrites, TransactionalCall, current_batch_writes
from outbox_core.engine.run.running import assigned, contended
from outbox_core.errors import (
    BotOverstayedError,
    InvariantError,
    RetryLater,
    StrictModeError,
    TooLargeForCacheError,
    TransientError,
)
from outbox_core.events.transaction import batch_transaction, commit_outcomes
from outbox_core.running.attempt import time_limits
from outbox_core.tasks.batched import RunningBatch, call_function, conclude, instead_of_function
from outbox_core.tasks.display import masked_parameters
from outbox_core.tasks.headers import (
    as_fields,
    common_headers,
    context_headers,
    custom_headers,
    separating_headers,
    tracing_headers,
)
from outbox_core.tasks.internals import as_current_task
from outbox_core.tasks.reprs import exception_repr
from outbox_core.tasks.sending.selection import warn_once
from outbox_core.tasks.task import around_body, overrides

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from outbox_core.engine.model.batches import Mark
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.tasks.claimed import ClaimedTask

    Begin = Callable[[ClaimedTask], tuple[Any, dict[str, Any]] | Outcome]


_MORE_GROUPS_S = 1.0
"""For how long a claim's further groups of calls may begin. The outcomes of the earlier ones are stored only then."""

_MANY_GROUPS = 10


class _QuietInfo(TraceInfo):
    """Gives `task_postrun` the state of a batch, and reports nothing else. Each call reports its own outcome."""

    def __init__(self, state: str, retval: Any = None) -> None:
        super().__init__(*(retval.args if isinstance(retval, _Ended) else (state, retval)))

    def handle_ignore(self, *_args: Any, **_options: Any) -> None:
        pass

    handle_reject = handle_error_state = handle_ignore


class _Ended(Ignore):
    """Ends the trace of a batch. Its arguments are the state and the value."""


QUIET_TRACER = {"Info": _QuietInfo, "IGNORE_STATES": states.ALL_STATES | IGNORE_STATES}


class Tracers(NamedTuple):
    """Celery's tracers for a task's function, and for the outcome of each call."""

    of_batch: Any
    of_call: Any


def run_batch(
    task: Any, worker: Any, tracers: Tracers, runs: Sequence[ClaimedTask], begin: Begin, exchange: Any
) -> list[Outcome]:
    """Return the outcome of each run. `begin` returns its attempt and request, or its outcome if it must not run."""
    begun = [_begin(run, begin) for run in runs]
    members = [one for one in begun if isinstance(one, BatchMember)]
    outcomes: dict[BatchMember, Outcome] = {
        one: Rerouted(Placement(str(one.job.effect.queue), one.job.effect.rank)) for one in members
    }
    clock = runs[0].runtime.clock
    runs_once = task.transactional or runs[0].job.has_rate
    deadline = clock.monotonic() + (0 if runs_once else _MORE_GROUPS_S)
    for group in _groups(task, members):
        ended = BatchRun(task, worker, tracers, group).run()
        outcomes.update(zip(group, ended, strict=True))
        may_be_held = any(isinstance(one, Postponed | Retried) for one in ended)
        if may_be_held or clock.monotonic() >= deadline:
            break
    if exchange is not None and members:
        exchange.traced = members[0].attempt.traced
    for member in members:
        member.attempt.release()
    return [outcomes[one] if isinstance(one, BatchMember) else one for one in begun]


def _groups(task: Any, members: Sequence[BatchMember]) -> list[list[BatchMember]]:
    """Split a claim's calls by their headers, so that one call's schema never applies to another."""
    groups = defaultdict(list)
    for member in members:
        groups[repr(sorted(member.separating.items()))].append(member)
    if len(groups) == len(members) >= _MANY_GROUPS and task.outbox_flow.batch.headers is None:
        names = members[0].separating.keys() - common_headers(*(one.separating for one in members)).keys()
        warn_once(
            f"task {task.name}: calls run singly, because they differ in the headers {sorted(names)}; "
            "name those that matter in Batch(headers=[...])"
        )
    return list(groups.values())


def _begin(run: ClaimedTask, begin: Begin) -> BatchMember | Outcome:
    try:
        begun = begin(run)
    except TransientError as error:
        return contended(run.runtime, run.effect, run.now(), error)
    return BatchMember(*begun) if isinstance(begun, tuple) else begun


class BatchMember:
    """One call of a batch, with its `Attempt` and its request."""

    def __init__(self, attempt: Any, request: dict[str, Any]) -> None:
        attempt.is_batched = True
        self.attempt = attempt
        self.job = attempt.run.job
        self.request = request
        names = attempt.task.outbox_flow.batch.headers
        fields = {**custom_headers(request), **request}
        self.separating = (
            separating_headers(request)
            if names is None
            else {one: fields[one] for one in (*names, SCHEMA_HEADER) if one in fields}
        )
        call_class = TransactionalCall if attempt.task.transactional else BatchCall
        self.call = call_class(
            id=request["id"],
            args=tuple(request["args"]),
            kwargs=request["kwargs"],
            retries=request["retries"],
            request=Context(request),
        )


class _RolledBackError(Exception):
    """The function has raised, so its writes must not commit."""


class BatchRun:
    """One call of a batch task's function, as a request of its own that has the headers which its calls share.

    Tasks are not called through lambdas or comprehensions. A traceback would keep their closures, and with them the
    calls, even after its frames have been cleared.
    """

    def __init__(self, task: Any, worker: Any, tracers: Tracers, members: Sequence[BatchMember]) -> None:
        self._task = task
        self._worker = worker
        self._tracers = tracers
        self._members = members
        self._calls = [member.call for member in members]
        self._first = members[0].attempt.run
        self._hard, self._soft = time_limits(task, (None, None), worker.time_limits)
        self._ran: tuple[tuple[str, float] | None, float] = (None, 0.0)
        self._function = RunningBatch(task)
        self._wrappers = RunningBatch(task)
        """What came out of `autoretry_for` and the class's `__call__`."""
        self._writes = BatchWrites()
        self._to_commit: dict[Job, Outcome] = {}
        self._fault: Exception | None = None

    @property
    def _mark(self) -> Mark:
        return self._wrappers.mark if isinstance(self._function.mark, Succeeds) else self._function.mark

    def run(self) -> list[Outcome]:
        """Return each member's outcome. Raises TransientError if its transaction did not commit, or may not have."""
        is_transactional = self._task.transactional
        try:
            with suppress(_RolledBackError):
                if is_transactional and self._hard is not None:
                    return self._run_in_transaction(self._hard)
                self._trace_function()
        except BaseException as error:  # The function, its base class or its transaction may raise anything.
            reraise_shutdown(error)
            if is_transactional and isinstance(error, TransientError) and not isinstance(error, TooLargeForCacheError):
                raise
            if len(self._members) > 1:  # As after a time limit or `sys.exit`. Smaller batches find the call at fault.
                return [self._crashed(error)] * len(self._members)
            failure = TimeLimitExceeded(error.limit.total_seconds()) if isinstance(error, BotOverstayedError) else error
            self._function.failure = Fails(failure, error.__traceback__)
        has_raised = bool(self._function.failure or self._wrappers.failure)
        mark = self._mark
        is_rolled_back = is_transactional or (has_raised and overrides(self._task, "__call__"))
        if is_rolled_back and (succeeded := sum(isinstance(call.mark, Succeeds) for call in self._calls)):
            for member in self._members:  # A batch of the same size could stop at the same place for ever.
                member.job.result.batch_limit = succeeded
        mark_rest(self._calls, mark, is_rolled_back=is_rolled_back)
        return list(map(partial(self._end, mark), self._members))

    def _end(self, shared: Mark, member: BatchMember) -> Outcome:
        return self._share(member, shared) if member.call.mark is shared else self._trace(member)

    def _share(self, member: BatchMember, mark: Mark) -> Outcome:
        """End a call as its batch has ended. Another call may have caused an error, so it gets a smaller batch."""
        if isinstance(mark, Succeeds):
            return self._trace(member)
        error = mark.error if isinstance(mark, Fails) else mark.options["exc"]
        retry = next(reversed(self._function.retries or self._wrappers.retries), None)
        most = retry.options.get("max_retries") if retry else None
        most = self._task.max_retries if most is None else most
        left = math.inf if most is None else most - member.call.retries
        was_last = error is not None and retry is not None and member.call.retries > 0 and left <= 0
        if len(self._calls) > 1 and (was_last or isinstance(error, SoftTimeLimitExceeded | StrictModeError)):
            return self._crashed(error)
        if error is not None and not isinstance(error, RetryLater):
            member.job.result.batch_limit = size_after_error(len(self._calls), is_last=left <= 1)
        return self._trace(member)

    def _crashed(self, error: BaseException) -> Crashed:
        return Crashed(redact_text(f"{type(error).__name__}: {error}", self._hidden))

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

    def _trace_function(self) -> None:
        task = self._task
        request = self._request()
        call = partial(self._function.call, calls=self._calls)
        with assigned(around_body, (task, self._around_function)), assigned(instead_of_function, (task, call)):
            self._fault = InvariantError("Celery's tracer has not called the function")
            self._tracers.of_batch(request["id"], (self._calls,), {}, request)
        if self._fault is not None:
            raise self._fault

    def _around_function(self, body: Callable[[], object]) -> None:
        """Everything that needs the context of `task_prerun`."""
        self._fault = None
        with assigned(instead_of_function, None), assigned(current_transaction, None):
            self._calls[:] = filter(self._may_start, self._calls)
        if self._calls:
            with assigned(current_batch_writes, self._writes), suppress(Exception):  # It is in the mark.
                self._wrappers.call(partial(self._call_limited, body), ())
        mark = self._mark
        if isinstance(mark, Succeeds):
            if self._task.transactional:
                self._prepare_commit()
            raise self._ended(states.SUCCESS, None)
        failure = self._wrappers.failure
        if failure is None or isinstance(failure.error, Retry | RetryLater):
            raise self._ended(states.RETRY, Retry())
        raise failure.error

    def _ended(self, state: str, value: object) -> _Ended:
        ended = _Ended(state, value)
        self._first.job.errors.append(ended)  # Its traceback refers to the calls.
        return ended

    def _call_limited(self, body: Callable[[], object], _calls: object) -> None:
        run = self._first
        if self._task.outbox_async:
            self._worker.lifespan.enter()
        soft = (self._soft, SoftTimeLimitExceeded) if self._soft and self._soft <= (self._hard or self._soft) else None
        limits = (None, None) if run.pool_limits else (self._hard, soft)
        try:
            with run.runtime.interrupt.relaying(SoftTimeLimitExceeded), run.limited(*limits):
                StopCheck(run.runtime.clock, self._hard, self._soft).call(body)
        finally:
            self._ran = (run.job.result.ran, run.job.result.ran_from)

    def _request(self) -> dict[str, Any]:
        first = self._members[0]
        headers = {**tracing_headers(first.request), **context_headers(first.request), **first.separating}
        shared = common_headers(headers, *(custom_headers(one.request) for one in self._members)) if headers else {}
        return {
            **as_fields(shared),
            **{name: first.request[name] for name in ("hostname", "delivery_info", "task")},
            "id": self._first.claim_id,
            "retries": min(call.retries for call in self._calls),
            "ignore_result": True,
        }

    @unlocked_property
    def _hidden(self) -> Sequence[str]:
        """The secrets of all calls, because the error of one can repeat those of the others."""
        values: set[str] = set()
        for call in (member.call for member in self._members):
            names = masked_parameters(self._task.outbox_parameters, vars(call.request))
            values.update(hidden_values(call.args, call.kwargs, names))
        return sorted(values, key=len, reverse=True)

    def _run_in_transaction(self, limit: timedelta) -> list[Outcome]:
        """A success is traced after the commit, so that nothing reports it earlier."""
        run = self._first
        members = self._members
        with batch_transaction(run.store, run.runtime, [member.job for member in members], limit) as transaction:
            self._trace_function()
            mark = self._mark
            is_conflict = run.store.transactions.is_conflict
            if isinstance(mark, Fails) and (isinstance(mark.error, TransientError) or is_conflict(mark.error)):
                raise mark.error
            if not isinstance(mark, Succeeds):
                raise _RolledBackError
            outcomes = {}
            for member in members:
                outcomes[member.job] = self._to_commit.get(member.job) or self._trace(member)
            commit_outcomes(run.store, run.runtime, transaction, outcomes)
        for member in members:
            if isinstance(member.call.mark, Succeeds):
                member.attempt.note_committed()
                self._trace(member)
        return list(outcomes.values())

    def _prepare_commit(self) -> None:
        """Build the follow-on tasks of the calls that have succeeded."""
        try:
            self._writes.check(self._first.runtime.checks, self._task.name)
            mark_rest(self._calls, Succeeds())
            for member in self._members:
                if isinstance(mark := member.call.mark, Succeeds):
                    self._to_commit[member.job] = member.attempt.succeed_in_transaction(member.request, mark.value)
                    member.job.result.ran, member.job.result.ran_from = self._ran
        except Exception as error:
            self._fault = error
            raise

    def _conclude(self, mark: Mark, _function: object) -> object:
        return conclude(self._task, mark)

    def _trace(self, member: BatchMember) -> Outcome:
        mark = member.call.mark or Succeeds()
        if not isinstance(mark, Succeeds):
            member.attempt.hidden = self._hidden
        with (
            member.job.log_context(),
            assigned(instead_of_function, (self._task, partial(self._conclude, mark))),
            assigned(current_cause, caused_by(member.job.effect)),
        ):
            outcome: Outcome = member.attempt.trace(self._tracers.of_call, member.request)
        traced = member.attempt.traced
        if traced and traced.info:
            member.job.result.shown = redact_text(exception_repr(traced.info.retval), member.attempt.hidden)
        elif traced and traced.retstr:
            member.job.result.shown = redact_text(traced.retstr, member.attempt.hidden)
        member.job.result.ran, member.job.result.ran_from = self._ran
        return outcome
