"""Run a claimed call through Celery's tracer, which sends its signals, calls its handlers and stores its result."""

from __future__ import annotations

import inspect
import logging
import math
import sys
import threading
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, ClassVar

from celery import signals, states
from celery.app.task import Context
from celery.app.trace import TraceInfo
from celery.canvas import signature
from celery.exceptions import (
    Ignore,
    MaxRetriesExceededError,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.functional import maybe_list

from outbox_core.common.checks import is_too_late
from outbox_core.common.limits import RUN_TTL
from outbox_core.common.redaction import REDACTED, hidden_values, redact_arguments, redact_text, redact_value
from outbox_core.common.system import retry_transient
from outbox_core.common.tracebacks import place_of
from outbox_core.common.user_code import has_refused, reraise_shutdown
from outbox_core.effects.cancellation import StopCheck
from outbox_core.effects.chords import ChordKept, check_call
from outbox_core.effects.chunks import is_large
from outbox_core.effects.coroutines import current_body
from outbox_core.effects.ending import continuing, replacing_ids
from outbox_core.effects.flow import BACKFILL_RANK
from outbox_core.effects.outcomes import (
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
from outbox_core.effects.paths import WITHOUT_STEPS
from outbox_core.effects.running import assigned, current_transaction, failure_from_exception
from outbox_core.effects.stored_queues import broker_queue
from outbox_core.errors import (
    BotOverstayedError,
    ClaimLostError,
    ConfigurationError,
    InvalidInputError,
    RetryLater,
    RetryLaterExceededError,
    UnclearCommitError,
)
from outbox_core.tasks.builtins import load_results
from outbox_core.tasks.canvas.backend import extend_backend
from outbox_core.tasks.canvas.batches import in_batches
from outbox_core.tasks.canvas.collecting import collected
from outbox_core.tasks.canvas.signatures import chord_mark, inherit_headers, inherit_scheduled_for
from outbox_core.tasks.current import current_attempt, running_attempts
from outbox_core.tasks.display import read_message
from outbox_core.tasks.headers import context_headers
from outbox_core.tasks.internals import TIME_LIMITS
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.running.logs import RunLog
from outbox_core.tasks.sending.calls import RANK, ChordResults
from outbox_core.tasks.sending.joining import django_transaction
from outbox_core.tasks.sending.selection import warn_once
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.sql.uses import failing_if_refused, forget_uses, raise_refusal, refusal_of
from outbox_core.tasks.steps.checked import CheckedStepLog
from outbox_core.tasks.steps.log import Suspension
from outbox_core.tasks.task import around_body, outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from outbox_core.effects.chunks import Chunk
    from outbox_core.effects.model import NewTask
    from outbox_core.effects.outcomes import Outcome
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.running.worker_state import WorkerState
    from outbox_core.tasks.task import DurableTask


_REQUEUE_DELAY = timedelta(seconds=1)
_ARGUMENTS_WAIT = timedelta(minutes=5)
_logger = logging.getLogger("outbox.run")


class Attempt:
    """One run of a task. Its body decides the outcome, whatever the result backend and the handlers then do.

    Retries and follow-on tasks are captured for the settlement. Written at once, they would not be fenced, and the
    tracer would turn a store error into a failure of the task.

    If it `is_batched`, the task's function has been called already, and its body only gives this call's outcome.
    """

    _steps_class: ClassVar[type[CheckedStepLog]] = CheckedStepLog

    def __init__(self, task: DurableTask, run: ClaimedTask, worker: WorkerState) -> None:
        self.task = task
        self.run = run
        self._worker = worker
        self._earlier_retries = 0
        self._arguments = ""
        self._new_arguments = False
        self._retry: NewTask | None = None
        self._result: object = None
        self._outcome: Outcome | None = None
        self._lost: Exception | None = None
        self._body_started = self._body_ended = self._settled = False
        self._transaction: object = None
        self._replacing = False
        self._chord_results: tuple[ChordResults, list[Any]] | None = None
        self.traced: Any = None
        self.stored_result = ""
        self.unwritten_states: dict[object, Callable[[], None]] = {}
        """For each key, the function that defers the latest progress that a Redis backend has not taken."""
        self.raised: Exception | None = None
        self._steps: CheckedStepLog | None = None
        self._early_writes: list[str] = []
        self._chunks: list[Chunk] = []
        self._lock = threading.Lock()
        self._log = RunLog()
        self._request: Mapping[str, Any] = {}
        self._check = StopCheck(run.runtime.clock)
        self.is_batched = False
        self._headers: Mapping[str, Any] = {}
        forget_uses(run.effect)

    @property
    def is_ending(self) -> bool:
        """Whether the body has ended, or will never start, so that what is stored now belongs to the outcome."""
        before_start_raised = not self._body_started and sys.exception() is not None
        return self._body_ended or before_start_raised

    @property
    def is_replacing(self) -> bool:
        """Whether what is stored now takes the task's place."""
        return self._replacing

    @cached_property
    def hidden(self) -> Sequence[str]:
        """The values of the call's secret arguments and, after a failure, of its secret steps."""
        return hidden_values(self._request.get("args", ()), self._request.get("kwargs"), self.task.outbox_parameters)

    def steps(self) -> CheckedStepLog:
        """Return the run's steps. Raises ConfigurationError outside the task's body."""
        if not self._body_started or self._body_ended:
            raise ConfigurationError(f"task {self.task.name}: only its body can have steps, not its handlers")
        with self._lock:
            if self._steps is None:
                self._steps = self._steps_class(self.task, self.run, self._worker.is_leaving, self._transaction)
                self.run.note_steps()
                self._steps.refusal = refusal_of(self.run.effect)
                for what in self._early_writes:
                    self._steps.path.note_unrecorded(what)
        return self._steps

    def check_call(self, what: str, *, has_id: bool) -> None:
        """Check a call, event or signal that the body makes outside its steps."""
        if self._steps is not None and not self._body_ended:
            self._steps.check_call(what, has_id=has_id)

    def check_write(self, what: str) -> None:
        """Check a write that the body makes outside its steps, and that no earlier run has made."""
        if self._steps is None:
            self._early_writes.append(what)
        elif not self._body_ended:
            self._steps.check_write(what)

    def stop_steps(self, refusal: InvalidInputError) -> None:
        """Note that a `run_once` of this run was refused."""
        if self._steps is not None:
            self._steps.refuse(refusal)

    def stored_arguments(self) -> tuple[Any, Any] | None:
        """Return the call's arguments as they were before the body could change them. Large ones are not read again."""
        call = self.run.call
        if call.vars or is_large(call.message):
            return (self._request["args"], self._request["kwargs"]) if self._request else None
        stored = decode_message(call.message, self.task.app, self.task.serializer)
        return stored["args"], stored["kwargs"]

    def held_without_steps(self) -> Outcome | None:
        """Return the outcome of a call that is held, because it has an open wait and its task can have no steps."""
        if not self._has_open_wait or not (self.task.transactional or self.task.outbox_flow.batch):
            return None
        steps = self._steps_class(self.task, self.run, self._worker.is_leaving, None)
        with suppress(Suspension):
            steps.leave_path(WITHOUT_STEPS)
        steps.finish(None, is_retry=True)
        return steps.stopped

    @property
    def _has_open_wait(self) -> bool:
        workflow = self.run.call.workflow
        return workflow is not None and workflow.open_wait is not None

    def retry(self, request: Any, call_retry: Callable[[], Any]) -> Any:
        """Call Celery's `retry`, which sees only the retries since the last finished step."""
        raise_refusal(self.run.effect)
        progress = self._steps or self.run.call.workflow
        if self._steps is not None:
            self._steps.refuse_retry()
        earlier = self._earlier_retries = min(progress.retries_base, request.retries) if progress else 0
        request.retries -= earlier
        try:
            return call_retry()
        except MaxRetriesExceededError as error:
            self._mask_arguments(error)
            raise
        finally:
            request.retries += earlier
            self._earlier_retries = 0

    def _mask_arguments(self, error: MaxRetriesExceededError) -> None:
        """Celery puts the arguments in the error's text. Show them there as operators see them elsewhere."""
        start = f"Can't retry {self.task.name}[{self.run.effect.task_id}] "
        if not str(error).startswith(start):  # The task has passed another task's error to `retry`.
            return
        stored = read_message(self.run.call.message)
        args = stored.get("argsrepr", tuple(redact_arguments(error.task_args, self.task.outbox_parameters)))
        kwargs = stored.get("kwargsrepr", redact_value(error.task_kwargs))
        masked = f"{start}args:{args} kwargs:{kwargs}"
        if REDACTED in masked or stored.keys() & {"argsrepr", "kwargsrepr"}:
            error.args = (masked,)

    def load_results(self, chord_id: str) -> list[Any]:
        """Return the results of the chord whose body this task is, and remember them for a retry."""
        results = load_results(self.task.app, self.run.store, chord_id)
        self._chord_results = (ChordResults(chord_id, is_large(self.run.call.message)), results)
        return results

    def prepare_retry(self, task: DurableTask, args: Any, kwargs: Any, options: dict[str, Any]) -> Any:
        """If a call is this task's retry, give it the effect's tenant, and count its expiry from its creation.

        Returns its arguments, with a chord's results as the reference that they came from.
        """
        effect = self.run.effect
        if task is not self.task or options.get("task_id") != effect.task_id or self._replacing:
            return args
        options["tenant"] = effect.tenant_id
        options["retries"] = (options.get("retries") or 0) + self._earlier_retries
        if effect.rank == BACKFILL_RANK:
            options[RANK] = BACKFILL_RANK
        if self.run.call.debounce_key:
            self._new_arguments = repr((list(args or ()), kwargs or {})) != self._arguments
        stored = read_message(self.run.call.message)
        for name in stored.keys() & {"argsrepr", "kwargsrepr"}:  # Celery drops them, which would reveal what they hide.
            options.setdefault(name, stored[name])
        for name, chosen in zip(TIME_LIMITS, stored.get("timelimit") or (None, None), strict=True):
            if not chosen and options.get(name) == getattr(task, name):
                options[name] = None
        if isinstance(options.get("expires"), int | float):
            options["expires"] += (self.run.now() - effect.created_at).total_seconds()
        if args and self._chord_results is not None and args[0] is self._chord_results[1]:
            return (self._chord_results[0], *args[1:])
        return args

    @contextmanager
    def following(self, headers: Mapping[str, Any] | None = None) -> Iterator[None]:
        """Keep all of the block's calls for the settlement, ordinary ones included, unless it raises."""
        self._body_ended = True
        with (
            assigned(is_too_late, not self._replacing),
            collected(self.task.app, broker_queue(self.run.effect.queue), follows=True) as canvas,
        ):
            canvas.headers = headers or canvas.headers or self._headers
            yield

    def replace(self, replacement: Any, call_replace: Callable[[], Any]) -> Any:
        """Call Celery's `replace`, which sends the replacement and raises Ignore."""
        raise_refusal(self.run.effect)
        if self._steps is not None:
            self._steps.before_replacing()
        inherit_scheduled_for(self.task.app, replacement, self._request.get("scheduled_for"))
        self._replacing = True
        try:
            # Ignore rolls back the transaction of a `using` block, so the replacement must not join it.
            with assigned(current_transaction, self._transaction), self.following():
                try:
                    return call_replace()
                except Ignore as error:
                    replaced = error
        except BaseException:
            self._replacing = False
            self._body_ended = False
            raise
        raise replaced

    def capture(self, call: NewTask) -> bool:
        """Keep a retry, or a call made after the body, for the settlement. Returns False for any other call."""
        effect = self.run.effect
        if self._settled or call.tenant_id != effect.tenant_id:
            return False
        if (call.task_id, call.bot_id) == (effect.task_id, effect.name) and not self._replacing:
            # The effect keeps its key and position.
            self._retry = replace(call, key=None, new_arguments=self._new_arguments, chunks=())
        elif self.is_ending and not self._in_other_transaction():
            self.run.follow_ons.append(replace(call, follows=True, chunks=()))
        else:
            return False
        self._chunks += call.chunks
        return True

    def store_chunks(self, *others: Chunk) -> None:
        """Write the chunks of the captured calls, so that the worker's main process never holds them.

        This waits while MongoDB is down, because the outcome needs them.
        """
        chunks = [*self._chunks, *others]
        self._chunks = []
        if chunks:
            retry_transient(self.run.runtime.clock, math.inf, partial(self.run.store.effects.store_chunks, chunks))

    def _in_other_transaction(self) -> bool:
        """Return whether a handler has begun a transaction. A replacement is kept even if `atomic()` rolls back."""
        if current_transaction.get() not in (None, self._transaction):
            return True
        return (
            current_transaction.get() is None and not self._replacing and bool(django_transaction(outbox_of(self.task)))
        )

    @property
    def ended_as(self) -> str:
        """The log's word for a run that ended in order to wait, or "" for any other."""
        if isinstance(self._outcome, Suspended):
            return "suspended"
        return "postponed" if isinstance(self._outcome, Postponed) else ""

    def trace(self, tracer: Callable[..., Any], request: dict[str, Any]) -> Outcome:
        """Run the task. Raises if its transaction was fenced out or its commit is unclear."""
        self._request = request
        if self.run.call.debounce_key:
            self._arguments = repr((request["args"], request["kwargs"]))
        try:
            extend_backend(self.task.backend)
            around = (self.task, self._around_body)
            with assigned(current_attempt, self), assigned(around_body, around), self._log.capturing():
                traced = tracer(request["id"], request["args"], request["kwargs"], request)
                self.traced = traced
                if self._outcome is None:  # `before_start` raised.
                    self._outcome = self._outcome_of(traced.info.retval)
                if traced.info and isinstance(traced.info.retval, Reject) and not traced.info.retval.requeue:
                    self._report_rejection(Context(request), traced.info.retval, traced.retval)
        except BaseException as error:  # The task's base class and handlers are user code.
            reraise_shutdown(error)
            _logger.exception("task %s[%s] raised outside Celery's error handling", self.task.name, request["id"])
            if self._outcome is None and self.run.is_last_attempt:  # Its error links and its chain must learn of it.
                return self.fail(request, WorkerLostError(f"it ended its run with {error!r}"))
            self._outcome = self._outcome or self._failure(error)
        return self._conclude(self._outcome)

    def fail(self, request: dict[str, Any], error: Exception) -> Outcome:
        """Fail a task that the pool has ended, calling its handlers and error links as Celery's worker does."""
        task = self.task
        context = Context(request, called_directly=False)
        self._headers = context_headers(request)  # No `task_prerun` has applied them here.
        inherit_headers(context.errbacks, self._headers)
        self._body_started = self._body_ended = True
        extend_backend(task.backend)
        task.request_stack.push(context)
        try:
            with assigned(current_attempt, self):
                try:
                    raise error
                except type(error):
                    TraceInfo(states.FAILURE, error).handle_error_state(task, context)
                task.after_return(states.FAILURE, error, context.id, context.args, context.kwargs, None)
        except Exception:  # Failure handlers are user code.
            _logger.exception("task %s[%s]: a failure handler raised", task.name, context.id)
        finally:
            task.request_stack.pop()
        return self._conclude(self._outcome_of(error))

    def _conclude(self, outcome: Outcome) -> Outcome:
        committed = self._settled
        self._settled = True
        if self._lost is not None:
            raise self._lost
        self._defer_states()
        if (
            self._retry is not None
            and not committed
            and not isinstance(outcome, Retried | Postponed | Suspended | Hung)
        ):
            # As in Celery, a retry that was sent runs even if the task then failed, or a handler sent it.
            outcome = Retried(self._retry, outcome if isinstance(outcome, Failed) else Failed(""))
        if not committed:
            self._keep_chord_results(outcome)
        if not committed and not self._replacing:  # A replaced task lists its replacement's calls.
            self._divide_follow_ons()
        return self._with_result(outcome)

    def _defer_states(self) -> None:
        while self.unwritten_states:
            _key, defer = self.unwritten_states.popitem()
            with assigned(current_attempt, self):
                defer()

    def _divide_follow_ons(self) -> None:
        run = self.run
        if not run.follow_ons and not self._chunks:
            return
        calls = in_batches(run.entropy, run.effect.queue, run.follow_ons)
        self.store_chunks(*(chunk for call in calls for chunk in call.chunks))
        run.follow_ons[:] = [replace(call, chunks=()) if call.chunks else call for call in calls]

    def _keep_chord_results(self, outcome: Outcome) -> None:
        """Keep the results that this task reads from its chord for as long as it waits."""
        run = self.run
        if self._chord_results is None:
            return
        if isinstance(outcome, Suspended):
            waits = outcome.wait.until - run.now()
        elif isinstance(outcome, Retried):
            waits = outcome.task.delay(run.now())
        elif run.call.workflow:
            waits = timedelta(0)
        else:
            return
        kept = ChordKept(self._chord_results[0].chord_id, waits + RUN_TTL)
        run.follow_ons.append(check_call(run.entropy, run.effect.tenant_id, run.effect.queue, kept))

    def _with_result(self, outcome: Outcome) -> Outcome:
        if not self.stored_result:
            return outcome
        if isinstance(outcome, Retried):
            return replace(outcome, cause=replace(outcome.cause, result=self.stored_result))
        if isinstance(outcome, Delivered | Dropped | Failed | Suspended):
            return replace(outcome, result=self.stored_result)
        return outcome

    def _report_rejection(self, context: Context, error: Reject, einfo: Any) -> None:
        """Store the failure and call the error links here, where they are captured, instead of in the main process."""
        task = self.task
        self._body_started = self._body_ended = True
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
        self._body_started = True
        running_attempts.add(self)
        try:
            with assigned(current_body, threading.current_thread()), self.postponing():
                self._outcome = self._decide(body)
                if isinstance(self._outcome, Postponed):
                    raise RetryLater(self._outcome.delay, self._outcome.error)  # noqa: TRY301 - for the block
        except Exception as error:
            self.run.follow_ons.clear()
            self._replacing = False
            self.raised = error
            self._outcome = Hung() if self.run.exhausted else self._outcome_of(error)
            raise
        finally:
            self._body_ended = True
            running_attempts.discard(self)
        if isinstance(self._outcome, Suspended):
            raise Ignore(f"waiting for {self._outcome.wait.target or 'a worker'}")
        if self._replacing:
            raise Ignore("Replaced by new task")
        self.task.request.errbacks = None  # The tracer would call them if it could not encode the result.
        return self._result

    @contextmanager
    def postponing(self) -> Iterator[None]:
        """Keep Celery from taking RetryLater for a failure, until the task has been postponed for too long."""
        try:
            yield
        except Exception as error:  # An error that does not postpone the task is raised again.
            later = self.postponement(error)
            is_postponed = later or (isinstance(error, Reject) and error.requeue)
            if is_postponed and self._lost is None and self.run.now() >= self._deadline():
                raise RetryLaterExceededError(overdue_text(self.run.limits, str(error))) from error
            if later is None:
                raise
            if later is not error:
                warn_once(f"task {self.task.name}: {later}")
            self._outcome = Postponed(later.delay, str(later), self._deadline())
            raise Ignore(str(later)) from None

    def postponement(self, error: object) -> RetryLater | None:
        """Return the delay that an exception stands for. During a deploy, another worker may accept a new argument."""
        if isinstance(error, RetryLater):
            return error
        # Without `typing`, as for a batch, no caller has checked the arguments against another version of the task.
        if not isinstance(error, TypeError) or not self.task.typing or not self._worker.has_other_workers:
            return None
        run = self.run
        waited = run.now() - (run.effect.waiting_since or run.now())
        is_over = waited >= min(_ARGUMENTS_WAIT, run.limits.retry_later_max)
        if is_over or not has_refused(self.task.run, self._request["args"], self._request["kwargs"], error):
            return None
        delay = max(_REQUEUE_DELAY, waited / 20) * run.entropy.jitter()
        return RetryLater(delay, f"the call is left for other workers, because here {error}")

    def _deadline(self) -> datetime:
        """Return until when the task may be postponed. A finished step renews that time."""
        is_renewed = self._steps is not None and self._steps.has_progressed
        since = None if is_renewed else self.run.effect.waiting_since
        return (since or self.run.now()) + self.run.limits.retry_later_max

    def _decide(self, body: Callable[[], Any]) -> Outcome:
        task = self.task
        if self.run.exhausted:
            raise WorkerLostError(f"its worker was lost {self.run.effect.attempts} times")
        if self.is_batched:
            return self._call(body, None, None)
        hard, soft = time_limits(task, task.request.timelimit, self._worker.time_limits)
        if task.outbox_async:
            self._worker.lifespan.enter()
        self._check = StopCheck(self.run.runtime.clock, hard, soft)
        if self.run.pool_limits:
            return self._call(body, None, None)
        if not task.transactional or hard is None:
            return self._call(body, hard, soft)
        request = task.request
        canvas = (request.callbacks, request.chain, request.chord)
        try:
            postponed = self.run.transact(hard, lambda: self._call_in_transaction(body, hard, soft))
        except (ClaimLostError, UnclearCommitError) as error:
            self._lost = error
            return Postponed(timedelta(0), str(error))
        except Exception:
            # The follow-on calls were not committed, so Celery must report the failure to those tasks.
            request.callbacks, request.chain, request.chord = canvas
            raise
        self._settled = postponed is None
        return postponed or self._success()

    def succeed_in_transaction(self, request: dict[str, Any], value: object) -> Outcome:
        """Return the outcome to commit for a call of a batch. After `note_committed`, `trace` reports the success."""
        self._body_started = True
        extend_backend(self.task.backend)
        self.task.request_stack.push(Context(request, called_directly=False))
        try:
            with assigned(current_attempt, self):
                return self._call_in_transaction(lambda: value, None, None)
        finally:
            self.task.request_stack.pop()

    def note_committed(self) -> None:
        """Note that the outcome of `succeed_in_transaction` is stored."""
        self._settled = True

    def _call_in_transaction(self, body: Callable[[], Any], hard: timedelta | None, soft: timedelta | None) -> Outcome:
        """Also encode the result, because the outcome is committed before the tracer does that."""
        outcome = self._call(body, hard, soft)
        backend = self.task.backend
        request = self.task.request
        if isinstance(backend, OutboxBackend) and not request.ignore_result and not self._replacing:
            backend.store_result(request.id, self._result, states.SUCCESS, request=request)
        return self._with_result(outcome)

    def _call(self, body: Callable[[], Any], hard: timedelta | None, soft: timedelta | None) -> Outcome:
        self._transaction = current_transaction.get()
        soft_limit = None
        if soft and (hard is None or soft <= hard):
            soft_limit = (soft, SoftTimeLimitExceeded)
        try:
            with self.run.limited(hard, soft_limit):  # Follow-on tasks continue its trace.
                if stopped := self._run_body(body):
                    return stopped
                if inspect.iscoroutine(self._result):
                    self._result.close()
                    raise InvalidInputError("the task returned a coroutine; use functools.wraps in its decorator")
                if self._retry is not None:  # After `retry(throw=False)`, or a caught Retry.
                    raise Retry
                self._body_ended = True
                if not self._replacing:
                    self._call_follow_ons()
        except Ignore:
            if not self._replacing:
                raise
        except BotOverstayedError as error:
            raise TimeLimitExceeded(error.limit.total_seconds()) from error
        return self._success()

    def _run_body(self, body: Callable[[], Any]) -> Outcome | None:
        """Return the outcome if a step has ended the run, whatever the body then returned or raised."""
        if self._has_open_wait and not (self.task.transactional or self.is_batched):
            self.steps()
        try:
            with failing_if_refused(self.run.effect):
                self._result = self._check.call(body)
        except BaseException as error:  # The body may raise anything after a step has ended its run.
            reraise_shutdown(error)
            if self._steps is None:
                raise
            self._steps.finish(error, is_retry=self._retry is not None)
            if self._steps.stopped is None:
                raise
            if isinstance(error, Exception):
                _logger.exception("task %s raised while it was being suspended", self.task.name)
        else:
            if self._steps is None:
                return None
            self._steps.finish(None, is_retry=self._retry is not None)
        self._lost = self._steps.lost
        return self._steps.stopped

    def _success(self) -> Outcome:
        run = self.run
        replaced_by = replacing_ids(run.effect.task_id, run.follow_ons) if self._replacing else ()
        if replaced_ids := [*run.call.continues, *([run.effect.task_id] if replaced_by else ())]:
            run.follow_ons[:] = continuing(run.follow_ons, replaced_ids, run.call.origin)
        return Dropped(DropReason.REPLACED, replaced_by=replaced_by) if self._replacing else Delivered()

    def _call_follow_ons(self) -> None:
        """Call the links, the chain's next step and the chord, instead of the tracer, which would after the commit."""
        request = self.task.request
        in_stored_chord = chord_mark(request.chord) is not None
        if not (request.callbacks or request.chain or in_stored_chord):
            return
        if not self._settled:
            self._send_follow_ons(request, in_stored_chord=in_stored_chord)
        request.callbacks = None
        request.chain = None
        if in_stored_chord:
            request.chord = None

    def _send_follow_ons(self, request: Any, *, in_stored_chord: bool) -> None:
        app = self.task.app
        with self.following():
            for callback in request.callbacks or ():
                signature(callback, app=app).apply_async((self._result,))
            if request.chain:
                signature(request.chain[-1], app=app).apply_async((self._result,), chain=request.chain[:-1])
            if in_stored_chord:
                self.task.backend.on_chord_part_return(request, states.SUCCESS, self._result)

    def _outcome_of(self, error: BaseException) -> Outcome:
        if isinstance(error, Retry) and self._retry is not None:
            return Retried(self._retry, self._failure(error.exc or error.__context__ or error, error))
        if isinstance(error, Ignore):
            return self._outcome if isinstance(self._outcome, Postponed) else Dropped(DropReason.IGNORED)
        if isinstance(error, Reject) and error.requeue:
            return Postponed(_REQUEUE_DELAY, f"rejected: {error.reason}", self._deadline())
        if isinstance(error, RetryLaterExceededError):
            return replace(
                self._failure(error), error=redact_text(str(error), self.hidden), error_class=RetryLater.__name__
            )
        is_expected = isinstance(error, tuple(maybe_list(self.task.throws) or ())) and not isinstance(
            error, Retry | Reject
        )
        return replace(self._failure(error), definitive=True, expected=is_expected)

    def _failure(self, error: BaseException, retry: Retry | None = None) -> Failed:
        """An exception that was only passed to `retry` has the place of that call.

        If a bare `retry()` has no retries left, the place is that of the exception that the task was handling.
        """
        handled = error.__context__ if isinstance(error, MaxRetriesExceededError) else None
        places = (place_of(one, self.task.__module__) for one in (handled, error, retry) if one is not None)
        place = next(filter(None, places), "")
        step = ""
        if self._steps is not None:
            self.hidden = [*self.hidden, *self._steps.hidden()]
            step = self._steps.step_that_raised(error)
        failed = failure_from_exception(error, self.hidden)
        return replace(failed, error_at=place, error_step=step, log=self._log.text(self.hidden))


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
