"""`self.step`: the steps, sleeps, waits and calls of a durable task. See docs/how-to/steps.md."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import wraps
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar
from weakref import ref

from celery.app.task import Task
from kombu.utils.uuid import uuid

from outbox_core.common.ids import join_key
from outbox_core.common.limits import as_duration
from outbox_core.common.user_code import is_async, require_synchronous
from outbox_core.effects.event_loop import run_coroutine
from outbox_core.effects.steps import StepKind
from outbox_core.errors import ConfigurationError, InvalidInputError, StepTimeoutError
from outbox_core.tasks.step_calls import require_durable
from outbox_core.tasks.step_log import OverlappingWaitsError, StepLog, Suspension, current_step
from outbox_core.tasks.task import calling_task, current_attempt, is_durable

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Coroutine

    from outbox_core.common.limits import Duration
    from outbox_core.effects.steps import Step
    from outbox_core.events.transaction import OutboxTransaction


_P = ParamSpec("_P")
_T = TypeVar("_T")

_WAITS = frozenset({StepKind.SLEEP, StepKind.WAIT_FOR, StepKind.CALL})


class _Steps:
    """What a step does once it has begun. These methods block."""

    def __init__(self, log: StepLog) -> None:
        self._log = log

    @property
    def idempotency_key(self) -> str:
        """A string that is the same whenever the running step is repeated, and differs for every other step."""
        running = current_step.get()
        if running is None:
            raise InvalidInputError("idempotency_key exists only inside the function of a step")
        log, step = running
        return sha256(join_key(log.identity, str(step.number), step.name).encode()).hexdigest()[:32]

    def _transaction(self, step: Step, body: Callable[[OutboxTransaction], object]) -> Any:
        require_synchronous(body, f"the body of step {step.label!r}")
        log = self._log
        if not step.has_result:
            step = log.transact(step, lambda transaction: log.with_value(step, body(transaction)))
        return log.result(step)

    def _sleep(self, step: Step, duration: Duration | datetime) -> None:
        log = self._log
        if step.until is None:
            step = log.record(replace(step, until=_moment(step, duration)))
        if step.until and step.until > log.now():
            log.suspend(step)

    def _wait_for(self, step: Step, timeout: Duration | datetime | None) -> Any:
        log = self._log
        if step.has_result:
            return log.result(step)
        if signalled := log.take_signal(step):
            return log.result(log.record(signalled))
        if not log.is_stored(step):
            step = log.record(replace(step, until=None if timeout is None else _moment(step, timeout)))
        if not log.has_timed_out(step):
            log.suspend(step)
        with log.running(step):
            raise StepTimeoutError(f"no signal {step.name!r} arrived in time")

    def _call(self, step: Step, signature: Any) -> Any:
        log = self._log
        require_durable(log.task.app, signature)
        if not log.is_stored(step):
            step = log.start_call(step, signature)
        if not step.has_result:
            log.suspend(step)
        return log.result(step)


class Steps(_Steps):
    """The steps of a synchronous task. Each is identified by its name, and a repeated name is numbered."""

    def run(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function, unless an earlier run has stored its result. A crash during the call repeats it."""
        log = self._log
        step = log.begin(name, StepKind.RUN)
        if step.has_result:
            return log.result(step)
        _require_function(step, function)
        log.record_caught()
        with log.running(step):
            value = function(*args, **kwargs)
            ended = log.with_value(step, run_coroutine(value) if inspect.iscoroutine(value) else value)
        return log.result(log.record(ended))

    def transaction(self, name: str, /, body: Callable[[OutboxTransaction], object]) -> Any:
        """Commit the writes of `body(transaction)` exactly once, and return its result. It may be called again."""
        return self._transaction(self._log.begin(name, StepKind.TRANSACTION), body)

    def sleep(self, name: str, /, duration: Duration | datetime) -> None:
        """Suspend the task for a duration, or until a time."""
        self._sleep(self._log.begin(name, StepKind.SLEEP), duration)

    def wait_for(self, name: str, /, timeout: Duration | datetime | None = None) -> Any:
        """Return the value of the next signal with this name, suspending the task. Raises StepTimeoutError."""
        return self._wait_for(self._log.begin(name, StepKind.WAIT_FOR), timeout)

    def call(self, name: str, /, signature: Any) -> Any:
        """Start a durable signature, suspend the task until it has ended, and return its result or raise its error."""
        return self._call(self._log.begin(name, StepKind.CALL), signature)


def _must_be_awaited(
    method: Callable[Concatenate[AsyncSteps, str, _P], Coroutine[Any, Any, _T]],
) -> Callable[Concatenate[AsyncSteps, str, _P], Coroutine[Any, Any, _T]]:
    """Track a step until it is awaited. Python would only warn, and the task would go on without the step."""

    @wraps(method)
    def track(steps: AsyncSteps, name: str, /, *args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _T]:
        unawaited = steps._log.unawaited  # noqa: SLF001 - part of the method
        token = object()

        async def step() -> _T:
            del unawaited[token]
            return await method(steps, name, *args, **kwargs)

        coroutine = step()
        unawaited[token] = (name, ref(coroutine))
        return coroutine

    return track


class AsyncSteps(_Steps):
    """The steps of an `async def` task. They are those of `Steps`, awaited."""

    @_must_be_awaited
    async def run(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Like `Steps.run`. A synchronous function is called in a thread."""
        log = self._log
        async with self._in_progress(name, StepKind.RUN) as step:
            if step.has_result:
                return log.result(step)
            _require_function(step, function)
            await asyncio.to_thread(log.record_caught)
            with log.running(step):
                ended = log.with_value(step, await _awaited(function, args, kwargs))
            return log.result(await asyncio.to_thread(log.record, ended))

    @_must_be_awaited
    async def transaction(self, name: str, /, body: Callable[[OutboxTransaction], object]) -> Any:
        """Like `Steps.transaction`. The body is synchronous, and is called in a thread."""
        async with self._in_progress(name, StepKind.TRANSACTION) as step:
            return await asyncio.to_thread(self._transaction, step, body)

    @_must_be_awaited
    async def sleep(self, name: str, /, duration: Duration | datetime) -> None:
        """Like `Steps.sleep`."""
        async with self._in_progress(name, StepKind.SLEEP) as step:
            await asyncio.to_thread(self._sleep, step, duration)

    @_must_be_awaited
    async def wait_for(self, name: str, /, timeout: Duration | datetime | None = None) -> Any:  # noqa: ASYNC109 - stored
        """Like `Steps.wait_for`."""
        async with self._in_progress(name, StepKind.WAIT_FOR) as step:
            return await asyncio.to_thread(self._wait_for, step, timeout)

    @_must_be_awaited
    async def call(self, name: str, /, signature: Any) -> Any:
        """Like `Steps.call`."""
        async with self._in_progress(name, StepKind.CALL) as step:
            return await asyncio.to_thread(self._call, step, signature)

    @asynccontextmanager
    async def _in_progress(self, name: str, kind: StepKind) -> AsyncIterator[Step]:
        """Delay a suspension until overlapping steps have ended. Their results could not be stored after it."""
        log = self._log
        if kind in _WAITS and not _WAITS.isdisjoint(log.in_progress):
            raise OverlappingWaitsError(f"step {name!r}: a task waits for one thing at a time; await them in turn")
        log.in_progress.append(kind)
        try:
            try:
                yield log.begin(name, kind)
            finally:
                log.in_progress.remove(kind)
        except Suspension:
            while log.in_progress:  # noqa: ASYNC110 - rare and brief
                await asyncio.sleep(0.01)
            raise


def _steps_of(task: Any) -> Steps | AsyncSteps:
    """Return a durable task's `step`. Raises ConfigurationError where its steps could not be stored."""
    log = _log_of(task)
    return AsyncSteps(log) if task.outbox_async else Steps(log)


def _log_of(task: Any) -> StepLog:
    """A task that another one calls as a function shares that one's steps."""
    caller = calling_task(task.app)
    if task.transactional or getattr(caller, "transactional", False):
        raise _NoStepsError(f"task {task.name}: a transactional task has no steps; use self.step.transaction")
    if caller is None:
        return StepLog(task, uuid())
    request = caller.request
    if request.is_eager:
        log: StepLog = vars(request).setdefault("_outbox_steps", StepLog(task, request.id))
        return log
    attempt = current_attempt.get()
    if attempt is None:
        raise ConfigurationError(
            f"task {task.name} has steps, but it is running from a broker message; "
            "send it from an app with install(app), or with send_task(durable=True)"
        )
    return attempt.steps()


async def _awaited(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    value = function(*args, **kwargs) if is_async(function) else await asyncio.to_thread(function, *args, **kwargs)
    return await value if inspect.isawaitable(value) else value


def _require_function(step: Step, function: object) -> None:
    if not callable(function):
        raise InvalidInputError(f"step {step.label!r}: pass the function and its arguments, not the result of a call")


def _moment(step: Step, given: Duration | datetime) -> datetime:
    """As in Celery, a time without a zone is in UTC."""
    if isinstance(given, datetime):
        return given.astimezone(UTC) if given.tzinfo else given.replace(tzinfo=UTC)
    return step.at + as_duration(given, f"step {step.label!r}")


class _NoStepsError(ConfigurationError, AttributeError):
    """Also an AttributeError, so that tools can inspect a task's attributes."""


class _StepAttribute:
    """The attribute `step` of every task. An application's own attribute of that name hides it."""

    def __get__(self, task: Any, owner: type | None = None) -> Any:
        if task is None:
            return self
        if not is_durable(task):
            raise _NoStepsError(f"task {task.name} has no steps, because it is not durable; give it base=DurableTask")
        return _steps_of(task)


def extend_tasks() -> None:
    """Give Celery's tasks the attribute `step`."""
    Task.step = _StepAttribute()
