"""Celery requests for the dispatcher's work.

They keep Celery's bookkeeping, events and hooks. Only the stored effect decides expiry, ETA and rate, and whatever
ends a run becomes an outcome for the dispatcher instead of an acknowledgement.
"""

from __future__ import annotations

import logging
import math
import pickle
import signal
import time
from contextlib import suppress
from functools import cache, partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from billiard.common import EX_SOFTWARE, TERM_SIGNAL
from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery import states
from celery.exceptions import TaskRevokedError, Terminated, TimeLimitExceeded, WorkerLostError
from celery.platforms import signals as platform_signals
from celery.utils.imports import symbol_by_name
from celery.worker import state
from celery.worker.request import Request

from outbox_core.common.caching import unlocked_property
from outbox_core.common.redaction import hidden_values, redact_arguments, redact_text, redact_value
from outbox_core.engine.model.cancellation import Cancellation
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import RAISED, Crashed, Dropped, DropReason, Postponed, Retried, Suspended
from outbox_core.engine.model.states import DONE, DROP, SUSPEND, State
from outbox_core.tasks.display import EMBEDDED, masked_parameters
from outbox_core.tasks.reprs import arguments_repr, exception_repr
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.revoking.reporting import reason_for_stop
from outbox_core.tasks.serialization import without_object_ids
from outbox_core.worker.celery.internals.pool import RequestHooks, accepting_process, set_time_limits
from outbox_core.worker.celery.pool_process import Reply, run_call, run_job
from outbox_core.worker.celery.step_writes import BUSY_PROCESSES, step_writes
from outbox_core.worker.celery.stopping import CANCEL_GRACE_S, TERMINATE_GRACE_S, has_crashed, interrupt_before_kill

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome, Settlement
    from outbox_core.engine.run.pool import PoolCall
    from outbox_core.worker.celery.host import RequestHost

_logger = logging.getLogger("celery.worker.request")

_NOT_HEADERS = frozenset({"args", "kwargs", *EMBEDDED})
_MAX_REPR_CHARS = 1_024
_TERM_SIGNALS = frozenset({signal.SIGTERM, TERM_SIGNAL})
"""A sender names SIGTERM even if the worker has REMAP_SIGTERM."""


class OutboxRequest(RequestHooks):
    """A request that came from the dispatcher instead of the broker.

    `process` is the prefork process that accepted it. The run was told to end if it is `interrupted`, and was forced
    to if it is `killed`.
    """

    hard_limit_s: float | None = None
    soft_limit_s: float | None = None
    own_limit_s: float | None = None
    """The hard limit that the running process enforces. It exits if the run's threads continue."""
    pool_result: Any = None
    process: Any = None
    submitted = False
    ended = False
    interrupted = False
    killed = False
    _accepted_at: float | None = None
    _overdue = False

    feeder: RequestHost
    work: Any

    @classmethod
    def build(cls, feeder: RequestHost, work: Job | PoolCall, task: Any, fields: dict[str, Any]) -> Any:
        """Create a request from the fields of `Task.request`, as Celery's strategy does from a message."""
        delivery_info = fields.get("delivery_info", {})
        properties = {
            **fields.get("properties", {}),
            "correlation_id": fields["id"],
            "reply_to": fields.get("reply_to"),
            "priority": delivery_info.get("priority"),
        }
        body = (fields["args"], fields["kwargs"], {name: fields.get(name) for name in EMBEDDED})
        message = SimpleNamespace(
            headers=fields, body=body, payload=body, delivery_info=delivery_info, properties=properties
        )
        consumer = feeder.consumer
        request = cls(
            message,
            app=consumer.app,
            hostname=consumer.hostname,
            eventer=consumer.event_dispatcher,
            task=task,
            connection_errors=consumer.connection_errors,
            body=body,
            headers=fields,
            decoded=True,
        )
        request.feeder = feeder
        request.work = work
        return request

    @property
    def acknowledged(self) -> bool:
        """False until it ends, so that a cold shutdown cancels it. The loss of the broker's connection does not."""
        return self.ended or self.feeder.consumer.connection is None

    def acknowledge(self) -> None:
        """Do nothing: there is no message."""

    def reject(self, requeue: bool = False) -> None:  # noqa: FBT001, FBT002 - Celery's signature
        """Do nothing: there is no message."""

    def revoked(self) -> bool:
        """Ignore the ids that Celery remembers for hours, which may be those of a replayed call or another tenant's."""
        return False

    def execute_using_pool(self, pool: Any, **_options: Any) -> Any:
        """Give the work to the pool. Raises TaskRevokedError, as Celery expects, if it must no longer start."""
        if self.submitted or self.ended:
            raise TaskRevokedError(self.id)
        if self.is_unwanted() or not self.may_start():
            self.withdraw()
            raise TaskRevokedError(self.id)
        self.submitted = True
        target, args = self.target()
        self.pool_result = result = pool.apply_async(
            target,
            args=(self.hostname, *args),
            accept_callback=self._accepted,
            timeout_callback=self._timed_out,
            callback=self._returned,
            error_callback=self._raised,
            soft_timeout=self.soft_limit_s,
            timeout=self.hard_limit_s or 0,
        )
        set_time_limits(result, self.soft_limit_s, self.hard_limit_s)
        return result

    def may_start(self) -> bool:
        """Return whether the work may start now."""
        return not self.feeder.is_stopping()

    def is_unwanted(self) -> bool:
        """Return whether the work must never start."""
        return self.is_cancelled

    def withdraw(self) -> None:
        """End a request that the pool does not have. It uses no attempt."""
        self.mark_cancelled()
        self.end(None, TaskRevokedError(self.id))

    def target(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        """Return the function that the pool calls, and its arguments after the worker's name."""
        raise NotImplementedError

    def conclude(self, value: Any, error: BaseException | None) -> None:
        """Take what the pool returned, or the error that ended the run. Called once."""
        raise NotImplementedError

    def _accepted(self, pid: int, time_accepted: float) -> None:
        self._accepted_at = time.monotonic()
        if self.feeder.has_processes:
            self.process = accepting_process(self.feeder.consumer.pool, self.pool_result, pid)
        self.on_accepted(pid, time_accepted)

    def _returned(self, value: Any) -> None:
        if isinstance(value, ExceptionInfo):  # A pool without processes reports a BaseException in this way.
            self._raised(value)
        elif value == (False, None, None):  # The gevent pool has killed the task.
            self.end(None, WorkerLostError("its greenlet was killed"))
        else:
            self.end(value, None, feed=True)
            self.pool_result = None  # Its callbacks would keep this request and its arguments in a reference cycle.

    def _raised(self, einfo: Any) -> None:
        self.end(None, _exception(einfo))

    def _timed_out(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 - the pool's signature
        if not soft:
            self.end(None, TimeLimitExceeded(timeout))
            if self.process is not None:
                interrupt_before_kill(self.process)
        self.on_timeout(soft, timeout)

    def is_overdue(self) -> bool:
        """Return whether the run has passed its hard time limit, and nothing is ending it."""
        return not self._overdue and self._has_run_for(self.hard_limit_s)

    def _has_run_for(self, seconds: float | None) -> bool:
        if not seconds or self._accepted_at is None:
            return False
        return time.monotonic() - self._accepted_at > seconds

    def time_out(self) -> None:
        """End a run whose time limit the pool has lost, or whose greenlet has caught the pool's exception."""
        self._overdue = True
        self.feeder.stopper.stop(self, 0.0)
        self.on_timeout(False, self.hard_limit_s or 0.0)

    def end(self, value: Any, error: BaseException | None, *, feed: bool = False) -> None:
        """End the request, unless it has ended already. With `feed`, its process is free for the next one."""
        with self.feeder.stopper.lock:
            if self.ended:
                return
            self.ended = True
        if self._overdue and error is not None:
            error = TimeLimitExceeded(self.hard_limit_s)
        elif (
            error is not None
            and self._has_run_for(self.own_limit_s)
            and getattr(self.process, "exitcode", None) == EX_SOFTWARE
        ):
            error = TimeLimitExceeded(self.own_limit_s)
        try:
            self.conclude(value, error)
        except Exception:  # A custom request class is user code.
            _logger.exception("Task %s[%s]: a request hook raised", self.name, self.id)
        finally:
            self.feeder.forget(self, feed=feed)

    def on_timeout(self, soft: bool, timeout: float) -> None:  # noqa: FBT001 - Celery's signature
        """Log the time limit."""
        level, kind = (logging.WARNING, "Soft") if soft else (logging.ERROR, "Hard")
        _logger.log(level, "%s time limit (%ss) exceeded for %s[%s]", kind, timeout, self.name, self.id)

    def cancel(self, pool: Any, signal: Any = None, emit_retry: bool = True) -> None:  # noqa: ARG002, FBT001, FBT002 - Celery's signature
        """End the run without revoking it. Any thread may call this."""
        self.mark_cancelled()
        self._stop(CANCEL_GRACE_S)

    def _stop(self, grace_s: float) -> None:
        """In a pool that cannot end a run, cancel its coroutine, or leave it to notice `is_cancelled`."""
        if self.feeder.has_limits:
            self.cancellation.is_set = True
            self.feeder.stopper.stop(self, grace_s)
        else:
            self.cancellation.cancel()

    @property
    def cancellation(self) -> Cancellation:
        """The flags that the run shares with this request, unless it is in another process."""
        return getattr(self.work, "cancellation", None) or Cancellation()

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's signature
        """Send a task event through the worker's current connection, if it has one."""
        if self.task.send_events:
            self.feeder.send_event(type, self.id, **fields)


class CallRequest(OutboxRequest):
    """The request for a `PoolCall`."""

    work: PoolCall

    def target(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        """Return the function that runs the call, and its arguments."""
        return run_call, (self.work.name, self.work.args)

    def conclude(self, value: Any, error: BaseException | None) -> None:
        """Pass the value, or None after an error, to whoever submitted the call."""
        if error is not None and not self.feeder.is_stopping():
            _logger.error("%s%s failed: %r", self.name, self.work.shown_args, error)
        self.work.done(value[0] if error is None else None)

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's signature
        """Send nothing, because a monitor shows only tasks and bots."""


class EffectRequest(OutboxRequest):
    """One run of a durable task, a bot or a projector. `on_time_limit` returns its outcome at the hard limit."""

    work: Job
    on_time_limit: Callable[[TimeLimitExceeded], Outcome]
    start_within_s = math.inf
    _settlement: Settlement | None = None
    _started = False
    _revoking = False
    _signum = TERM_SIGNAL

    @property
    def start_by(self) -> float:
        """The monotonic time after which the run refuses to begin, because the job may have gone to another worker."""
        return self.work.started_at + self.start_within_s

    def may_start(self) -> bool:
        """Return whether the job is still held. It then counts as running."""
        self._started = self._started or (super().may_start() and self.feeder.dispatcher.held.start(self.work))
        return self._started

    def is_unwanted(self) -> bool:
        """Include a job that was released. One that the pool has discarded is not waiting, but is still held."""
        released = not self._started and not self.feeder.dispatcher.held.is_waiting(self.work)
        return released or self._revoking or super().is_unwanted()

    def target(self) -> tuple[Callable[..., Any], tuple[Any, ...]]:
        """Return `run_job` and its arguments. The process decodes the call again, because it may not be picklable."""
        headers = dict(self.request_dict)
        for name in _NOT_HEADERS:
            headers.pop(name, None)
        args = (self.work, headers, self.start_by)
        if self.feeder.has_processes and len(self.feeder.requests()) >= BUSY_PROCESSES:
            step_writes[self.hostname].serve()
            return partial(run_job, writes_via_main=True), args
        return run_job, args

    def finish_early(self, result: Result) -> None:
        """Give the dispatcher a result that the pool has not delivered yet. Any thread may call this."""
        with self.feeder.stopper.lock:
            if not self.ended:
                self._settlement = self.feeder.dispatcher.finish(self.work, result)

    def conclude(self, value: Reply | None, error: BaseException | None) -> None:
        """Give the dispatcher the result, and then call the hooks that a custom request class may override."""
        dispatcher = self.feeder.dispatcher
        job = self.work
        is_told_to_stop = self._revoking and self._started and self._settlement is None
        if is_told_to_stop and (value is None or self._would_continue(value.result)):
            self._end_as_terminated(error)
        elif value is not None:
            self._settlement = dispatcher.finish(job, value.result) or self._settlement
            self._report(value)
        elif isinstance(error, TimeLimitExceeded):
            self._fail_at_time_limit(error)
        elif error is None or self._was_stopped(error):  # Without a value or an error, the run has refused to begin.
            dispatcher.held.give_up([job])
        else:
            attempt = job.effect.attempts + 1
            _logger.error("Task %s[%s] lost its process in attempt %d: %r", self.name, self.id, attempt, error)
            self._settlement = dispatcher.finish(job, Result(Crashed(f"{type(error).__name__}: {error}")))
            self.on_retry(_exception_info(error))

    def _would_continue(self, result: Result) -> bool:
        """Return whether a terminated run has asked for another, as a step in `finally` or a retry does.

        A batch keeps its results, because its other calls may have succeeded.
        """
        return isinstance(result.outcome, Suspended | Retried | Postponed) and not self.work.others

    def _end_as_terminated(self, error: BaseException | None) -> None:
        """Store the run as revoked, and announce that. Until it has ended, it could still have succeeded or failed."""
        self.feeder.dispatcher.finish(self.work, Result(Dropped(DropReason.REVOKED), interrupted=True))
        with suppress(Exception):  # Each result backend has its own errors.
            if self.killed and self.task.transactional and self.task.backend.get_state(self.id) == states.SUCCESS:
                return  # It was killed in a handler after its commit, so the write above changes nothing.
            if self.killed and not isinstance(self.task.backend, OutboxBackend):
                self.task.backend.forget(self.id)  # The run may have stored a success, which Celery would not replace.
        self.announce_terminated(reason_for_stop(self.app.outbox.tenant, self.work, "terminated"), self._signum)
        self.on_failure(_exception_info(error or Terminated()))

    def _fail_at_time_limit(self, error: TimeLimitExceeded) -> None:
        """If a hook raises, the run still uses an attempt."""
        outcome: Outcome = Crashed(f"{type(error).__name__}: {error}")
        try:
            outcome = self.on_time_limit(error)
        finally:
            self._settlement = self.feeder.dispatcher.finish(self.work, Result(outcome, self.work.result.follow_ons))
        self.on_failure(_exception_info(error))

    def _was_stopped(self, error: BaseException | None) -> bool:
        """Return whether a cancellation or a shutdown ended the run, and not a crash at about the same time."""
        if has_crashed(self):
            return False
        is_exit = isinstance(error, SystemExit | WorkerLostError | Terminated)
        return self.is_cancelled or (is_exit and self.feeder.is_stopping())

    def _report(self, reply: Reply) -> None:
        """Report the end of a run. It is not `on_success`, because Celery's worker never calls an override of that."""
        settlement = self._settlement
        if settlement is not None and settlement.edge is SUSPEND:  # For a monitor, the task is still in progress.
            return
        failure = _unpickled(reply.failure)
        if failure is None and settlement is not None and settlement.edge is DONE:
            self._report_success(reply, settlement)
            return
        if failure is None:
            reason = settlement.error if settlement else "its claim was lost"
            failure = _exception_info(RuntimeError(reason))
        self.on_failure(failure, return_ok=True)

    def _report_success(self, reply: Reply, settlement: Settlement) -> None:
        ran = reply.result.ran
        runtime = reply.runtime or (ran[1] if ran else 0.0)
        state.task_ready(self, successful=True)
        if self.work.effect.call is None:  # Celery's tracer logs this for a task.
            _logger.info("Task %s[%s] succeeded in %ss", self.name, self.id, runtime)
        if self.feeder.sends_events:
            shown = settlement.run and _shown(settlement.run.result)
            result = shown or reply.value
            self.send_event("task-succeeded", result=result and redact_text(result, self._hidden), runtime=runtime)

    def on_failure(self, exc_info: Any, send_failed_event: bool = True, return_ok: bool = False) -> None:  # noqa: ARG002, FBT001, FBT002 - Celery's signature
        """Send the event that matches the outcome. The task's handlers and error links have been called already."""
        settlement = self._settlement
        if settlement is None:
            return
        if settlement.edge.target is State.FAILED or settlement.outcome == RAISED:
            if send_failed_event:
                self._send_error("task-failed", exc_info)
        elif settlement.edge.target is not State.DONE:
            self.on_retry(exc_info)
        elif settlement.edge is DROP and settlement.outcome not in {DropReason.IGNORED, DropReason.REPLACED}:
            self.send_event("task-revoked", terminated=False, signum=None, expired=False)

    def on_retry(self, exc_info: Any) -> None:
        """Report that the effect will run again."""
        self._send_error("task-retried", exc_info)

    def _send_error(self, kind: str, exc_info: Any) -> None:
        settlement = self._settlement
        if settlement is None or not self.feeder.sends_events:
            return
        exception = settlement.error
        if self.work.effect.call is not None:
            exception = redact_text(exception_repr(_exception(exc_info)), self._hidden)
        self.send_event(kind, exception=exception, traceback=settlement.traceback)

    def terminate(self, pool: Any, signal: Any = None) -> None:
        """End the run and revoke it, as `revoke(terminate=True)` asks. Any signal but SIGTERM is only sent once."""
        if not self.time_start:
            self.terminate_when_accepted(pool, signal)
            return
        if self.ended:
            return
        number = platform_signals.signum(signal or TERM_SIGNAL)
        if number in _TERM_SIGNALS or not self.feeder.has_limits:
            self.stop_and_revoke()
        else:
            self._revoking = True
            self._signum = number
            pool.terminate_job(self.worker_pid, number)

    def stop_and_revoke(self) -> None:
        """End the run, and revoke the task once it has ended. Any thread may call this."""
        self._revoking = True
        self._stop(TERMINATE_GRACE_S)

    terminate_for_operator = stop_and_revoke

    @property
    def _parameters(self) -> Sequence[str]:
        return masked_parameters(getattr(self.task, "outbox_parameters", ()), self.request_dict)

    @property
    def _hidden(self) -> Sequence[str]:
        return hidden_values(self.args, self.kwargs, self._parameters)

    @unlocked_property
    def argsrepr(self) -> str:
        """The arguments as a monitor shows them, without secrets."""
        if given := self.given_reprs[0]:
            return str(given)
        args = redact_arguments(without_object_ids(self.args), self._parameters)
        return arguments_repr(tuple(args), _MAX_REPR_CHARS)

    @unlocked_property
    def kwargsrepr(self) -> str:
        """The keyword arguments as a monitor shows them, without secrets."""
        if given := self.given_reprs[1]:
            return str(given)
        return _shown(without_object_ids(self.kwargs)) if self.kwargs else "{}"

    def info(self, safe: bool = False) -> dict[str, Any]:  # noqa: FBT001, FBT002 - Celery's signature
        """Describe the request for `inspect`, with `acknowledged` as Celery would report it for a message."""
        acknowledged = bool(self.time_start) and not self.task.acks_late
        args = self.argsrepr if safe else without_object_ids(self.args)
        kwargs = self.kwargsrepr if safe else without_object_ids(self.kwargs)
        return {**super().info(safe), "args": args, "kwargs": kwargs, "acknowledged": acknowledged}


class KeysRequest(EffectRequest):
    """The request that gives a call by name its keys. A monitor hears of it only if the call fails."""

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's signature
        """Send only a failure."""
        if type == "task-failed":
            super().send_event(type, **fields)


@cache
def request_class(configured: Any) -> type[EffectRequest]:
    """Return the class for a task's `Request` setting. A custom class's methods reach ours by `super`."""
    own = symbol_by_name(configured)
    return EffectRequest if own is Request else type(own.__name__, (own, EffectRequest), {})


def _exception(einfo: Any) -> Any:
    error = einfo.exception
    return error.exc if isinstance(error, ExceptionWithTraceback) else error


def _unpickled(failure: bytes | None) -> Any:
    """Return the exception info that a pool process sent, or None if there is none or it cannot be read."""
    if failure is not None:
        with suppress(Exception):  # Unpickling the task's exception runs user code.
            return pickle.loads(failure)  # noqa: S301 - from this worker's own process
    return None


def _exception_info(error: BaseException) -> Any:
    try:
        raise error  # noqa: TRY301 - ExceptionInfo reads the current exception
    except BaseException:  # noqa: BLE001 - as above
        return ExceptionInfo()


def _shown(value: object) -> str:
    return arguments_repr(redact_value(value), _MAX_REPR_CHARS)
