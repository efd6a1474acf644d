"""Run a claimed call through Celery's tracer, which sends its signals, calls its handlers and stores its result."""

from __future__ import annotations

import inspect
import logging
import socket
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any

from celery import signals
from celery.app import trace
from celery.app.task import Context
from celery.canvas import maybe_signature
from celery.exceptions import Ignore, Reject, Retry, SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError

from outbox_core.domain.effect import MALFORMED_ROW, Delivered, Dropped, DropReason, Failed, Hung, Postponed, Retried
from outbox_core.domain.errors import (
    BotOverstayedError,
    ClaimLostError,
    InvalidInputError,
    RetryLater,
    UnclearCommitError,
)
from outbox_core.domain.failures import reraise_shutdown
from outbox_core.domain.task import task_bot_id
from outbox_core.events.context import assigned, current_transaction
from outbox_core.execution.handlers import failure_from_exception
from outbox_core.integrations.celery.calls import build_call, decode_message
from outbox_core.integrations.celery.task import around_body, is_durable, outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.domain.effect import Outcome
    from outbox_core.domain.task import NewTask
    from outbox_core.integrations.celery.task import DurableTask
    from outbox_core.ports.tasks import TaskRun

current_attempt: ContextVar[Attempt | None] = ContextVar("outbox_attempt", default=None)

_REQUEUE_DELAY = timedelta(seconds=1)
_logger = logging.getLogger("outbox.run")


class AppTasks:
    """Implements ports.tasks.Tasks for a Celery app. A worker sets `hostname` and its default `time_limits`."""

    def __init__(self, app: Any) -> None:
        self.app = app
        self.hostname = socket.gethostname()
        self.time_limits: tuple[float | None, float | None] = (None, None)
        self._handlers: dict[str, Handler] = {}

    def get(self, bot_id: str, /) -> Handler | None:
        """See the port."""
        if bot_id not in self._handlers:
            for name, task in list(self.app.tasks.items()):
                if is_durable(task) and task_bot_id(name) == bot_id:
                    self._handlers[bot_id] = Handler(task, self)
        return self._handlers.get(bot_id)


class Handler:
    """Implements ports.tasks.TaskHandler."""

    def __init__(self, task: DurableTask, worker: AppTasks) -> None:
        self._task = task
        self._worker = worker

    def check(self, kwargs: Mapping[str, Any]) -> None:
        """See the port."""
        try:
            inspect.signature(self._task.run).bind(**kwargs)
        except TypeError as error:
            raise InvalidInputError(f"task {self._task.name}: with these vars and args_var, {error}") from None

    def call(self, tenant_id: str, task_id: str, kwargs: Mapping[str, Any]) -> NewTask:
        """See the port."""
        options = {**self._task._get_exec_options(), "task_id": task_id}  # noqa: SLF001 - as apply_async does
        try:
            return build_call(self._task, tenant_id, (), kwargs, options)
        except Exception as error:
            raise InvalidInputError(str(error)) from error  # Routers are user code.

    def run(self, run: TaskRun) -> Outcome | None:
        """See the port."""
        try:
            request = self._request(run)
            expired = bool(request.get("expires")) and datetime.fromisoformat(request["expires"]) <= run.now()
        except Exception as error:  # noqa: BLE001 - decoders of registered types are user code
            return Failed(f"the stored call cannot be read: {error!r}", definitive=True, error_class=MALFORMED_ROW)
        if run.call.revoked or expired:
            return self._drop(Context(request), DropReason.REVOKED if run.call.revoked else DropReason.EXPIRED)
        return Attempt(self._task, run, self._worker.time_limits).trace(self._tracer, request)

    @cached_property
    def _tracer(self) -> Any:
        return trace.build_tracer(self._task.name, self._task, hostname=self._worker.hostname, app=self._task.app)

    def _request(self, run: TaskRun) -> dict[str, Any]:
        stored, task_id = decode_message(run.call.message), run.effect.event_id
        if isinstance(seconds := stored.get("expires"), float):
            stored["expires"] = (run.effect.created_at + timedelta(seconds=seconds)).isoformat()
        return {
            "root_id": task_id,
            "ignore_result": self._task.ignore_result,
            "timelimit": [None, None],
            **stored,
            "args": list(stored["args"]),
            "kwargs": dict(stored["kwargs"]),
            "id": task_id,
            "correlation_id": task_id,
            "task": self._task.name,
            "retries": run.call.retries,
            "hostname": self._worker.hostname,
            "properties": {},
            "delivery_info": {
                "exchange": "",
                "routing_key": run.call.queue or self._task.app.amqp.default_queue.name,
                "priority": stored.get("delivery_info", {}).get("priority"),
                # If true, the tracer could skip a task whose result was stored but whose follow-on tasks were not.
                "redelivered": False,
            },
        }

    def _drop(self, request: Context, reason: DropReason) -> Dropped:
        task, expired = self._task, reason is DropReason.EXPIRED
        _logger.info("discarding %s task %s[%s]", reason, task.name, request.id)
        try:
            store = not request.ignore_result or task.store_errors_even_if_ignored
            task.backend.mark_as_revoked(request.id, reason.value, request=request, store_result=store)
        except Exception:
            _logger.exception("task %s[%s]: the result backend failed", task.name, request.id)
        signals.task_revoked.send(task, request=request, terminated=False, signum=None, expired=expired)
        return Dropped(reason)


class Attempt:
    """One run of a task. Its body decides the outcome, whatever the result backend and the handlers then do.

    Retries and follow-on tasks are captured for the settlement. Written at once, they would not be fenced, and the
    tracer would turn a store error into a failure of the task.
    """

    def __init__(self, task: DurableTask, run: TaskRun, default_limits: tuple[float | None, float | None]) -> None:
        self._task = task
        self._run = run
        self._default_limits = default_limits
        self._retry: NewTask | None = None
        self._result: object = None
        self._outcome: Outcome | None = None
        self._lost: Exception | None = None
        self._body_ended = self._settled = False
        self._transaction: object = None

    def expiry_of_retry(self, options: Mapping[str, Any]) -> Any:
        """Return a call's `expires`, counted from now if it is this task's retry, which keeps its older row."""
        expires = options.get("expires")
        if options.get("task_id") == self._run.effect.event_id and isinstance(expires, int | float):
            return expires + (self._run.now() - self._run.effect.created_at).total_seconds()
        return expires

    def capture(self, call: NewTask) -> bool:
        """Keep a retry, or a call made after the body, for the settlement. Returns False for any other call."""
        effect = self._run.effect
        if self._settled or call.tenant_id != effect.tenant_id:
            return False
        if (call.task_id, call.bot_id) == (effect.event_id, effect.bot_id):
            self._retry = call
        elif self._body_ended and current_transaction.get() in (None, self._transaction):
            self._run.follow_ons.append(call)
        else:
            return False
        return True

    def trace(self, tracer: Callable[..., Any], request: dict[str, Any]) -> Outcome | None:
        """Run the task. Returns None if its transaction committed, and raises if that was fenced out or unclear."""
        try:
            with assigned(current_attempt, self), assigned(around_body, (self._task, self._around_body)):
                info = tracer(request["id"], request["args"], request["kwargs"], request).info
            if self._outcome is None:  # `before_start` raised.
                self._outcome = self._outcome_of(info.retval)
        except BaseException as error:
            reraise_shutdown(error)
            _logger.exception("task %s[%s] raised outside Celery's error handling", self._task.name, request["id"])
            self._outcome = self._outcome or failure_from_exception(error)
        committed, self._settled = self._settled, True
        if self._lost is not None:
            raise self._lost
        if self._retry is not None and not committed and not isinstance(self._outcome, Retried | Postponed | Hung):
            # As in Celery, a retry that was sent runs even if the task caught Retry or a handler sent it.
            return Retried(self._retry, self._outcome if isinstance(self._outcome, Failed) else Failed(""))
        return None if committed else self._outcome

    def _around_body(self, body: Callable[[], Any]) -> object:
        """Run the body inside the tracer, so that a transaction commits before the result is stored."""
        try:
            self._outcome = self._decide(body)
        except RetryLater as error:
            self._outcome = Postponed(error.delay, str(error))
        except Exception as error:
            self._run.follow_ons.clear()
            self._outcome = Hung() if self._run.exhausted else self._outcome_of(error)
            raise
        finally:
            self._body_ended = True
        if isinstance(self._outcome, Postponed):
            raise Ignore(self._outcome.error)
        return self._result

    def _decide(self, body: Callable[[], Any]) -> Outcome:
        task = self._task
        if self._run.exhausted:
            raise WorkerLostError(f"its worker was lost {self._run.effect.attempts} times")
        choices = zip(
            task.request.timelimit, (task.time_limit, task.soft_time_limit), self._default_limits, strict=True
        )
        hard, soft = (timedelta(seconds=call or own or default or 0) or None for call, own, default in choices)
        if not task.transactional:
            return self._call(body, hard, soft)
        ceiling = outbox_of(task).runtime.limits.transactional_time_limit
        limit = min(hard or ceiling, ceiling)
        try:
            postponed = self._run.transact(limit, lambda: self._call(body, limit, soft))
        except (ClaimLostError, UnclearCommitError) as error:
            self._lost = error
            return Postponed(timedelta(0), str(error))
        self._settled = postponed is None
        return postponed or Delivered()

    def _call(self, body: Callable[[], Any], hard: timedelta | None, soft: timedelta | None) -> Outcome:
        self._transaction = current_transaction.get()
        soft_limit = (soft, SoftTimeLimitExceeded) if soft and (hard is None or soft <= hard) else None
        try:
            with self._run.limited(hard, soft_limit):  # Follow-on tasks continue its trace.
                self._result = body()
                if inspect.iscoroutine(self._result):
                    self._result.close()
                    raise InvalidInputError("the task returned a coroutine; use functools.wraps in its decorator")
                self._body_ended = True
                self._call_follow_ons()
        except BotOverstayedError as error:
            raise TimeLimitExceeded(error.limit.total_seconds()) from error
        return Delivered() if self._retry is None else Retried(self._retry, Failed(""))

    def _call_follow_ons(self) -> None:
        """Call the links and the chain's next step in place of the tracer, which would do so after the commit."""
        request, app = self._task.request, self._task.app
        callbacks, chain, request.callbacks = request.callbacks or (), request.chain, None
        for callback in callbacks:
            maybe_signature(callback, app=app).apply_async((self._result,))
        if chain:
            maybe_signature(chain[-1], app=app).apply_async((self._result,), chain=chain[:-1])
        request.chain = None

    def _outcome_of(self, error: BaseException) -> Outcome:
        if isinstance(error, Retry) and self._retry is not None:
            return Retried(self._retry, failure_from_exception(error.exc or error))
        if isinstance(error, Ignore):
            return Dropped(DropReason.IGNORED)
        if isinstance(error, Reject) and error.requeue:
            return Postponed(_REQUEUE_DELAY, f"rejected: {error.reason}")
        return replace(failure_from_exception(error), definitive=True)
