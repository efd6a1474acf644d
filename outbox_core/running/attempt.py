"""Run a claimed call through Celery's tracer, which sends its signals, calls its handlers and stores its result."""

from __future__ import annotations

import inspect
import logging
import math
import threading
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from celery import signals, states
from celery.app.task import Context
from celery.app.trace import TraceInfo
from celery.exceptions import (
    Ignore,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)

from outbox_core.common.system import retry_transient
from outbox_core.common.user_code import reraise_shutdown
from outbox_core.engine.model.cancellation import StopCheck
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.outcomes import (
    Delivered,
    Dropped,
    DropReason,
    Failed,
    Hung,
    Postponed,
    Retried,
    Suspended,
    overdue_text,
)
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.run.event_loop import await_left_threads, current_body
from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.finality import Finality, finality_of
from outbox_core.errors import (
    BotOverstayedError,
    ClaimLostError,
    InvalidInputError,
    RetryLater,
    RetryLaterExceededError,
    RunCancelledError,
    StrictModeError,
    UnclearCommitError,
)
from outbox_core.running.failures import Failures
from outbox_core.running.follow_ons import FollowOns
from outbox_core.running.revocation_watch import RevocationWatch
from outbox_core.running.run_retry import RunRetry
from outbox_core.running.run_steps import RunSteps
from outbox_core.tasks.canvas.backend import extend_backend
from outbox_core.tasks.canvas.signatures import inherit_headers
from outbox_core.tasks.current import current_attempt, running_attempts
from outbox_core.tasks.headers import context_headers
from outbox_core.tasks.internals import Suspending
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.run_state import RunState
from outbox_core.tasks.sending.selection import warn_once
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.sql.uses import failing_if_refused, forget_uses, raise_refusal
from outbox_core.tasks.task import around_body, outbox_of
from outbox_core.workflows.calling import await_open_calls
from outbox_core.workflows.log import StepLog
from outbox_core.workflows.sending import is_pausing
from outbox_core.workflows.undos import require_heir

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.running.worker_state import WorkerState
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.sending.outgoing import Outgoing
    from outbox_core.tasks.task import DurableTask


REVOKED = Dropped(DropReason.REVOKED)
"""The outcome of a run that has returned after `is_cancelled` told it of its revocation."""

_logger = logging.getLogger("outbox.run")

_RETURNED_COROUTINE = (
    "the task returned a coroutine; define it with `async def` and await that coroutine or, if it is async already, "
    "use functools.wraps in its decorator"
)


class Attempt:
    """One run of a task. Its body decides the outcome, whatever the result backend and the handlers then do.

    Retries and follow-on tasks are captured for the settlement. Written at once, they would not be fenced, and the
    tracer would turn a store error into a failure of the task.

    If it `is_batched`, the task's function has been called already, and its body only gives this call's outcome.

    This class calls the body and concludes the outcome.
    It passes the task's own requests to `RunSteps`, `RunRetry`, `FollowOns` and `Failures`, which share a `RunState`.
    """

    _steps_class: ClassVar[type[StepLog]] = StepLog

    def __init__(self, task: DurableTask, run: ClaimedTask, worker: WorkerState) -> None:
        self.task = task
        self.run = run
        self._worker = worker
        self._state = RunState()
        self._steps = RunSteps(task, run, self._state, worker, self._steps_class)
        self._retry = RunRetry(task, run, self._steps)
        self._follow_ons = FollowOns(task, run, self._state, self._retry)
        self._failures = Failures(task, run, self._state, worker, self._steps, self._retry)
        self._check = StopCheck(run.runtime.clock)
        self._has_soft = False
        """Whether the call has a soft time limit, which the pool may apply."""
        self._result: object = None
        self._outcome: Outcome | None = None
        self._lost: Exception | None = None
        self.is_batched = False
        self.traced: Any = None
        self.raised: Exception | None = None
        self.stored_result = ""
        self.unwritten_states: dict[object, Callable[[], None]] = {}
        """For each key, the function that defers the latest progress that a Redis backend has not taken."""
        forget_uses(run.effect)

    def trace(self, tracer: Callable[..., Any], request: dict[str, Any]) -> Outcome:
        """Run the task. Raises if its transaction was fenced out or its commit is unclear."""
        self._state.request = request
        self._retry.note_arguments(request)
        spans = self.run.runtime.spans
        try:
            extend_backend(self.task.backend)
            with (
                assigned(current_attempt, self),
                assigned(around_body, (self.task, self._around_body)),
                self._failures.log.capturing(),
                spans.run(self.run.job, self.run.effect.name) if spans.is_on else nullcontext(),  # For the handlers.
            ):
                traced = tracer(request["id"], request["args"], request["kwargs"], request)
                self.traced = traced
                if self._outcome is None:  # `before_start` raised.
                    self._outcome = self._failures.outcome_of(traced.info.retval, self._outcome)
                if traced.info and isinstance(traced.info.retval, Reject) and not traced.info.retval.requeue:
                    self._report_rejection(Context(request), traced.info.retval, traced.retval)
        except BaseException as error:  # The task's base class and handlers are user code.
            cancellation = self.run.job.cancellation
            if not (cancellation.is_set and cancellation.is_too_late and self._outcome is not None):
                reraise_shutdown(error)
            _logger.exception("task %s[%s] raised outside Celery's error handling", self.task.name, request["id"])
            if self._outcome is None and self.run.is_last_attempt:  # Its error links and its chain must learn of it.
                return self.fail(request, WorkerLostError(f"it ended its run with {error!r}"))
            self._outcome = self._outcome or self._failures.failure(error)
        return self._conclude(self._outcome)

    def fail(self, request: dict[str, Any], error: Exception) -> Outcome:
        """Fail a task that the pool has ended, calling its handlers and error links as Celery's worker does."""
        task = self.task
        context = Context(request, called_directly=False)
        self._follow_ons.headers = context_headers(request)  # No `task_prerun` has applied them here.
        inherit_headers(context.errbacks, self._follow_ons.headers)
        self._state.body_started = True
        self._state.body_ended = True
        extend_backend(task.backend)
        task.request_stack.push(context)
        try:
            with assigned(current_attempt, self), self.run.runtime.spans.run(self.run.job, self.run.effect.name):
                try:
                    raise error
                except type(error):
                    TraceInfo(states.FAILURE, error).handle_error_state(task, context)
                task.after_return(states.FAILURE, error, context.id, context.args, context.kwargs, None)
        except Exception:  # Failure handlers are user code.
            _logger.exception("task %s[%s]: a failure handler raised", task.name, context.id)
        finally:
            task.request_stack.pop()
        return self._conclude(self._failures.outcome_of(error, self._outcome))

    def refuse(self, request: dict[str, Any], error: InvalidInputError) -> Outcome:
        """Fail a call for which a key or cost function has failed, unless the same error would postpone its run."""
        self._state.request = request
        later = self.postponement(error.__cause__)
        if later and self.run.now() < self._failures.deadline():
            return Postponed(later.delay, str(later), self._failures.deadline())
        return self.fail(request, error)

    def release(self) -> None:
        """Drop the arguments, result and exceptions of a run that has ended, and give the exceptions to its job.

        Tracebacks and the contexts of asyncio tasks refer to this attempt, often from a reference cycle.
        """
        errors = self.run.job.errors
        errors += self._steps.release()
        if self.traced is not None and self.traced.info:
            errors.append(self.traced.info.retval)
        self._retry.release()
        self._failures.log.clear()
        self._state.request = {}
        self._result = None
        self.raised = None
        self.traced = None

    def _conclude(self, outcome: Outcome) -> Outcome:
        committed = self._state.is_settled
        self._state.is_settled = True
        if self._lost is not None:
            raise self._lost
        self._steps.output.flush_after_body()
        self._defer_states()
        if (
            self._retry.call is not None
            and not committed
            and not isinstance(outcome, Retried | Postponed | Suspended | Hung)
        ):
            # As in Celery, a retry that was sent runs even if the task then failed, or a handler sent it.
            outcome = Retried(self._retry.call, outcome if isinstance(outcome, Failed) else Failed(""))
        if not committed:
            self._follow_ons.keep_chord_results(outcome)
            self._prepare_follow_ons()
            if self._steps.log is not None and self.run.call.unique_key:
                self._pass_signals_on(self._steps.log, outcome)
        return self._with_result(outcome)

    def _pass_signals_on(self, log: StepLog, outcome: Outcome) -> None:
        """If the outcome ends an entity's call, close its inbox, and store its unread signals with the outcome."""
        is_expected = isinstance(outcome, Failed) and outcome.expected
        is_ignored = isinstance(outcome, Dropped) and outcome.reason is DropReason.IGNORED
        if (is_expected or is_ignored or isinstance(outcome, Delivered)) and not self._state.is_replacing:
            close = partial(self.run.store.effects.close_for_outcome, self.run.claim, log.table.workflow.signals)
            self.run.follow_ons += retry_transient(self.run.runtime.clock, math.inf, close, retry_denied=True)

    def _prepare_follow_ons(self) -> None:
        self._follow_ons.divide()
        if calls := self.run.follow_ons:
            calls[:] = outbox_of(self.task)._behind_relay(calls)  # noqa: SLF001 - not for applications

    def _defer_states(self) -> None:
        while self.unwritten_states:
            _key, defer = self.unwritten_states.popitem()
            with assigned(current_attempt, self):
                defer()

    def _with_result(self, outcome: Outcome) -> Outcome:
        if not self.stored_result or outcome == REVOKED:
            return outcome
        if isinstance(outcome, Retried):
            return replace(outcome, cause=replace(outcome.cause, result=self.stored_result))
        if isinstance(outcome, Delivered | Dropped | Failed | Suspended):
            return replace(outcome, result=self.stored_result)
        return outcome

    def _report_rejection(self, context: Context, error: Reject, einfo: Any) -> None:
        """Store the failure and call the error links here, where they are captured, instead of in the main process."""
        task = self.task
        self._state.body_started = True
        self._state.body_ended = True
        store = not context.ignore_result or task.store_errors_even_if_ignored
        task.backend.mark_as_failure(context.id, error, request=context, store_result=store)
        signals.task_failure.send(
            sender=task,
            task_id=context.id,
            exception=error,
            args=context.args,
            kwargs=context.kwargs,
            traceback=einfo.traceback,
            einfo=einfo,
        )

    def _around_body(self, body: Callable[[], Any]) -> object:
        """Run the body inside the tracer, so that a transaction commits before the result is stored."""
        self._state.body_started = True
        running_attempts.add(self)
        request = self.task.request
        try:
            with assigned(current_body, threading.current_thread()), self.postponing():
                self._outcome = self._decide(body, request)
                if isinstance(self._outcome, Postponed):
                    raise RetryLater(self._outcome.delay, self._outcome.error)  # noqa: TRY301 - for the block
        except Exception as error:
            self.run.follow_ons.clear()
            self._state.is_replacing = False
            self.raised = error
            self._outcome = Hung() if self.run.exhausted else self._failures.outcome_of(error, self._outcome)
            if self._check.has_seen_revocation and self._outcome == Dropped(DropReason.IGNORED):
                self._outcome = REVOKED
                self._follow_ons.report_late_result(self._result)
            raise
        finally:
            running_attempts.discard(self)
            has_undo = self._steps.log is not None and self._steps.log.undos.has_any
            await_left_threads(self.run.runtime, self.run.job, has_undo=has_undo)
            self._end_body()
        if isinstance(self._outcome, Suspended):
            raise Suspending(f"waiting for {self._outcome.wait.target or 'a worker'}")
        if self._state.is_replacing:
            raise Ignore("Replaced by new task")
        request.errbacks = None  # The tracer would call them if it could not encode the result.
        return self._result

    def _end_body(self) -> None:
        self._state.body_ended = True
        self.run.job.cancellation.is_too_late = not self.is_batched  # A batch's run may call the function again.

    @contextmanager
    def postponing(self) -> Iterator[None]:
        """Keep Celery from taking RetryLater for a failure, until the task has been postponed for too long."""
        try:
            yield
        except Exception as error:  # An error that does not postpone the task is raised again.
            later = self.postponement(error)
            is_postponed = later or (isinstance(error, Reject) and error.requeue)
            if is_postponed and self._lost is None and self.run.now() >= self._failures.deadline():
                raise RetryLaterExceededError(overdue_text(self.run.limits, str(error))) from error
            if later is None:
                raise
            if later is not error:
                warn_once(f"task {self.task.name}: {later}")
            self._outcome = Postponed(later.delay, str(later), self._failures.deadline())
            raise Ignore(str(later)) from None

    def _decide(self, body: Callable[[], Any], request: Context) -> Outcome:
        task = self.task
        if self.run.exhausted:
            raise WorkerLostError(f"its worker was lost {self.run.effect.attempts} times")
        if self.is_batched:
            return self._call(body, None, None)
        hard, soft = time_limits(task, request.timelimit, self._worker.time_limits)
        self._has_soft = soft is not None
        if task.outbox_async:
            self._worker.lifespan.enter()
        self._check = StopCheck(self.run.runtime.clock, hard, soft, self._revocation_check())
        self.run.time_limit = min(filter(None, (hard, soft)), default=None)
        self.run.is_crowded = self._worker.is_crowded
        # A lingering run takes on further signals, whose work would otherwise have had a new time limit or permit.
        if not (hard or soft or self.run.effect.queue.key or self.run.limits.tenant_slots):
            self.run.may_linger = self._worker.has_room
        if self.run.pool_limits:
            return self._call(body, None, None)
        if not task.transactional or hard is None:
            return self._call(body, hard, soft)
        canvas = (request.callbacks, request.chain, request.chord)
        try:
            postponed = self.run.transact(hard, partial(self._call_in_transaction, body, hard, soft))
        except (ClaimLostError, UnclearCommitError) as error:
            self._lost = error
            return Postponed(timedelta(0), str(error))
        except Exception:
            # The follow-on calls were not committed, so Celery must report the failure to those tasks.
            request.callbacks, request.chain, request.chord = canvas
            raise
        self._state.is_settled = postponed is None
        return postponed or self._follow_ons.success()

    def _revocation_check(self) -> Callable[[], bool]:
        is_in_test = bool(self.task.app.outbox._substitute)  # noqa: SLF001 - `OutboxTest` sets it
        return RevocationWatch(self.run, is_in_test=is_in_test).is_revoked

    def succeed_in_transaction(self, request: dict[str, Any], value: object) -> Outcome:
        """Return the outcome to commit for a call of a batch. After `note_committed`, `trace` reports the success."""
        self._state.body_started = True
        extend_backend(self.task.backend)
        self.task.request_stack.push(Context(request, called_directly=False))
        try:
            with assigned(current_attempt, self):
                return self._call_in_transaction(lambda: value, None, None)
        finally:
            self.task.request_stack.pop()

    def note_committed(self) -> None:
        """Note that the outcome of `succeed_in_transaction` is stored."""
        self._state.is_settled = True

    def _call_in_transaction(self, body: Callable[[], Any], hard: timedelta | None, soft: timedelta | None) -> Outcome:
        """Also encode the result, because the outcome is committed before the tracer does that."""
        outcome = self._call(body, hard, soft)
        self._prepare_follow_ons()
        backend = self.task.backend
        request = self.task.request
        if isinstance(backend, OutboxBackend) and not request.ignore_result and not self._state.is_replacing:
            backend.store_result(request.id, self._result, states.SUCCESS, request=request)
        return self._with_result(outcome)

    def _call(self, body: Callable[[], Any], hard: timedelta | None, soft: timedelta | None) -> Outcome:
        """Call the body. Refused output fails a run that would otherwise succeed, wait, be ignored or be repeated."""
        request = self.task.request
        canvas = (request.callbacks, request.chain, request.chord)
        try:
            stopped = self._call_with_limits(body, hard, soft)
        except Exception as error:
            is_ignored = isinstance(error, Ignore) and not self._check.has_seen_revocation
            if self._retry.call is not None or self.postponement(error) or isinstance(error, Reject) or is_ignored:
                self._require_output(canvas)
            raise
        if stopped is None:
            self._steps.output.note_success()
        self._require_output(canvas)
        return stopped or self._follow_ons.success()

    def _require_output(self, canvas: tuple[Any, Any, Any]) -> None:
        """Wait until the output is stored, and raise the error for which it was refused."""
        self._steps.output.flush_after_body()
        if refusal := self._steps.output.error:
            request = self.task.request
            request.callbacks, request.chain, request.chord = canvas  # Celery must report the failure to them.
            self._retry.call = None
            raise refusal

    def _call_with_limits(
        self, body: Callable[[], Any], hard: timedelta | None, soft: timedelta | None
    ) -> Outcome | None:
        """Call the body and its links. Returns the outcome if a step has ended the run."""
        self._state.transaction = current_transaction.get()
        soft_limit = None
        if soft and (hard is None or soft <= hard):
            soft_limit = (soft, SoftTimeLimitExceeded)
        try:
            relaying = self.run.runtime.interrupt.relaying(SoftTimeLimitExceeded) if self._has_soft else nullcontext()
            with relaying, self.run.limited(hard, soft_limit):  # Follow-on tasks continue its trace.
                if stopped := self._run_body(body):
                    return stopped
                if self._state.transaction is not None:
                    self._steps.output.require_stored()
                if inspect.iscoroutine(self._result):
                    self._result.close()
                    raise InvalidInputError(_RETURNED_COROUTINE)
                if self._retry.call is not None:  # After `retry(throw=False)`, or a caught Retry.
                    raise Retry(exc=self._retry.cause)
                if self._check.has_seen_revocation and not self._state.is_replacing:
                    raise Ignore("revoked")  # noqa: TRY301 - it rolls back a transaction, and the tracer stores nothing
                self._end_body()
                if not self._state.is_replacing:
                    self._follow_ons.call_links(self._result)
        except Ignore:
            if not self._state.is_replacing:
                raise
        except BotOverstayedError as error:
            raise TimeLimitExceeded(error.limit.total_seconds()) from error
        return None

    def _run_body(self, body: Callable[[], Any]) -> Outcome | None:
        """Return the outcome if a step has ended the run, whatever the body then returned or raised."""
        if self._steps.opens_before_body and not (self.task.transactional or self.is_batched):
            self.steps()
        try:
            with failing_if_refused(self.run.effect):
                self._result = self._check.call(partial(self._steps.call_retrying, body, is_inside_autoretry=False))
        except BaseException as error:  # The body may raise anything after a step has ended its run.
            if isinstance(error, RunCancelledError) and self._steps.log is not None and self._steps.log.undos.has_any:
                self._steps.log.gate.close()  # The undos must follow a step whose thread cannot be ended.
            reraise_shutdown(error)
            if self._steps.log is None:
                raise
            is_revoked = isinstance(error, Ignore) and self._check.has_seen_revocation
            self._steps.was_interrupted = self._steps.log.retries.is_interrupted
            self._steps.log.finish(error, is_retry=self._retry.call is not None or is_revoked)
            if self._steps.log.gate.stopped is None:
                raise
            self.run.job.errors.append(error)
            if isinstance(error, Exception):
                _logger.exception("task %s raised while it was being suspended", self.task.name)
        else:
            if self._steps.log is None:
                return None
            is_unfinished = self._retry.call is not None or self._check.has_seen_revocation
            self._steps.log.finish(None, is_retry=is_unfinished)
        self._lost = self._steps.log.gate.lost
        return self._steps.log.gate.stopped

    def stored_arguments(self) -> tuple[Any, Any] | None:
        """Return the call's arguments as they were before the body could change them. Large ones are not read again."""
        call = self.run.call
        if call.vars or is_large(call.message):
            return (self._state.request["args"], self._state.request["kwargs"]) if self._state.request else None
        stored = decode_message(call.message, self.task.app, self.task.serializer)
        return stored["args"], stored["kwargs"]

    @property
    def ended_as(self) -> str:
        """The log's word for a run that ended in order to wait, or "" for any other."""
        if isinstance(self._outcome, Suspended):
            return "suspended"
        return "postponed" if isinstance(self._outcome, Postponed) else ""

    @property
    def is_ending(self) -> bool:
        """See `RunState.is_ending`."""
        return self._state.is_ending

    @property
    def is_settled(self) -> bool:
        """Whether the outcome has been committed or concluded, so that no call can be added to it."""
        return self._state.is_settled

    @property
    def is_replacing(self) -> bool:
        """See `RunState.is_replacing`."""
        return self._state.is_replacing

    @property
    def is_repeating(self) -> bool:
        """See `RunPath.is_repeating`."""
        return self._steps.log is not None and self._steps.log.table.path.is_repeating

    @property
    def hidden(self) -> Sequence[str]:
        """See `Failures.hidden`."""
        return self._failures.hidden

    @hidden.setter
    def hidden(self, values: Sequence[str]) -> None:
        self._failures.hidden = values

    def postponement(self, error: object) -> RetryLater | None:
        """See `Failures.postponement`."""
        return self._failures.postponement(error)

    def steps(self) -> StepLog:
        """See `RunSteps.open`."""
        return self._steps.open()

    def write_output(self, data: bytes, step: str) -> None:
        """See `RunOutput.write`."""
        self._steps.output.write(data, step)

    def send_once(self, call: Outgoing[Any]) -> Any:
        """See `RunSteps.send_once`."""
        return self._steps.send_once(call)

    def is_pausing(self) -> bool:
        """See `is_pausing` in `workflows/sending.py`."""
        return self._steps.log is not None and not self._state.body_ended and is_pausing(self._steps.log)

    def call_retrying(self, function: Callable[[], object]) -> object:
        """Call the task's function inside `autoretry_for`; see `RunSteps.call_retrying`."""
        return self._steps.call_retrying(function, is_inside_autoretry=True)

    def finality(self, error: BaseException) -> Finality:
        """Return what the caller of a task must know about the error with which it fails."""
        log = self._steps.log
        return finality_of(error) if log is None else log.retries.finality(error)

    def check_write(self, what: str) -> None:
        """See `RunSteps.check_write`."""
        self._steps.check_write(what)

    def stop_steps(self, refusal: InvalidInputError) -> None:
        """See `RunSteps.refuse`."""
        self._steps.refuse(refusal)

    def held_without_steps(self, request: dict[str, Any]) -> Outcome | None:
        """See `RunSteps.held_without_steps`."""
        try:
            return self._steps.held_without_steps()
        except StrictModeError as error:
            return self.fail(request, error)

    def retry(self, request: Any, call_retry: Callable[[], Any], cause: BaseException | None) -> Any:
        """See `RunRetry.call_celery`."""
        return self._retry.call_celery(request, call_retry, cause)

    def prepare_retry(self, task: DurableTask, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
        """If a call is this task's retry, complete its options. Returns the arguments to store."""
        if task is not self.task or options.get("task_id") != self.run.effect.task_id or self._state.is_replacing:
            return args
        self._retry.prepare(args, kwargs, options)
        return self._follow_ons.with_chord_reference(args)

    def replace(self, replacement: Any, call_replace: Callable[[], Any]) -> Any:
        """Replace the task, unless a `run_once` or its steps refuse that. Raises Ignore."""
        raise_refusal(self.run.effect)
        if self._steps.log is not None:
            await_open_calls(self._steps.log, is_replaced=True)
            self._steps.log.before_replacing(replacement, self.hidden)
        elif workflow := self.run.call.workflow:
            require_heir(self.task.app, workflow.undos.values(), replacement)
        return self._follow_ons.replace(replacement, call_replace)

    def following(self, headers: Mapping[str, Any] | None = None) -> AbstractContextManager[None]:
        """See `FollowOns.following`."""
        return self._follow_ons.following(headers)

    def capture(self, call: NewTask) -> bool:
        """See `FollowOns.capture`."""
        return self._follow_ons.capture(call)

    def store_chunks(self, *others: Chunk) -> None:
        """See `FollowOns.store_chunks`."""
        self._follow_ons.store_chunks(*others)

    def load_results(self, chord_id: str) -> list[Any]:
        """See `FollowOns.load_results`."""
        return self._follow_ons.load_results(chord_id)


def time_limits(
    task: DurableTask, of_call: Sequence[float | None], defaults: Sequence[float | None]
) -> tuple[timedelta | None, timedelta | None]:
    """Return a call's hard and soft limits. A transactional task always has a hard one."""
    hard_s = of_call[0] or task.time_limit or defaults[0]
    soft_s = of_call[1] or task.soft_time_limit or defaults[1]
    hard = timedelta(seconds=hard_s) if hard_s else None
    soft = timedelta(seconds=soft_s) if soft_s else None
    if task.transactional:
        ceiling = outbox_of(task).runtime.limits.transactional_time_limit
        hard = min(hard or ceiling, ceiling)
    return hard, soft
