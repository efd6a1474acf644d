"""`self.step`: the steps, sleeps, waits and calls of a durable task. See docs/how-to/steps.md."""

from __future__ import annotations

import asyncio
import inspect
from contextlib import contextmanager, nullcontext
from contextvars import copy_context
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref

from kombu.utils.uuid import uuid

from outbox_core.common.django_threads import orm_executor
from outbox_core.common.ids import join_key
from outbox_core.common.limits import as_duration
from outbox_core.common.user_code import is_async
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.run.branches import Branches, current_branches
from outbox_core.engine.run.coroutines import run_coroutine
from outbox_core.engine.workflows.finality import FINALITY, Finality
from outbox_core.engine.workflows.steps import StepKind, StoredStep
from outbox_core.errors import ConfigurationError, InvalidInputError, StepTimeoutError
from outbox_core.tasks.batched import running_batch
from outbox_core.tasks.current import current_attempt, current_step, running_attempts
from outbox_core.tasks.steps.arguments import NO_ARGUMENTS, Arguments, Given
from outbox_core.tasks.steps.async_transaction import transact_async
from outbox_core.tasks.steps.calls import require_durable, signature_arguments
from outbox_core.tasks.steps.log import StepLog, Suspension
from outbox_core.tasks.steps.options import StepOptions, step_options
from outbox_core.tasks.steps.unawaited import call_synchronous_body, require_synchronous_body
from outbox_core.tasks.task import calling_task, is_durable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Generator, Iterator
    from concurrent.futures import Executor
    from contextlib import AbstractContextManager

    from outbox_core.common.limits import Duration
    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.events.transaction import OutboxTransaction

    Awaited = Coroutine[Any, Any, Any]


class StepsWithOptions(NamedTuple):
    """What `self.step.using` returns. It can be used for several steps."""

    run: Callable[..., Any]
    transaction: Callable[..., Any]


class _Steps:
    """What a step does once it has begun. These methods block."""

    run: Callable[..., Any]
    transaction: Callable[..., Any]

    def __init__(self, log: StepLog, options: StepOptions | None = None) -> None:
        self._log = log
        self._options = options

    def using(self, **options: Any) -> StepsWithOptions:
        """Return an object whose `run` and `transaction` make steps with their own options. It is not awaited.

        The options are `result_type`, and Celery's `max_retries`, `autoretry_for`, `dont_autoretry_for`,
        `retry_backoff`, `retry_backoff_max`, `retry_jitter`, `default_retry_delay` and `soft_time_limit`. Those for
        retries default to the task's. Neither the task nor its caller retries an error that such a step has raised.
        """
        with _never_retried():
            steps = type(self)(self._log, step_options(self._log.task, options))
        return StepsWithOptions(steps.run, steps.transaction)

    def set_progress(self, value: object) -> None:
        """Set the JSON value that `outbox.progress` returns, of at most 16 KiB. It is not awaited.

        It is stored before the next step, or when the run ends. A run that repeats this line does not set it back.
        """
        with _never_retried():
            self._log.set_progress(value)

    @property
    def idempotency_key(self) -> str:
        """A string that is the same whenever the running step is repeated, and differs for every other step."""
        running = current_step.get()
        if running is None:
            raise InvalidInputError("idempotency_key exists only inside the function of a step")
        log, step = running
        return sha256(join_key(log.identity, str(step.number), step.name).encode()).hexdigest()[:32]

    def now(self) -> datetime:
        """Return when the last step or wait before this line ended, or else when the call first started.

        Use it instead of `datetime.now()` outside steps, because it is the same in every run. It is in UTC, does not
        advance between steps, and is not awaited. After a sleep or a timeout, it is the time at which that was due.
        """
        return self._log.time_reached()

    def patched(self, name: str) -> bool:
        """Return whether this call takes the new path that a deploy has added. It is not awaited.

        The answer is False for a call that had already passed this place when the patch was released, and otherwise
        True. It is stored, so that every run of the call gets the same answer for this name. `--from-start` forgets it.
        """
        return self._log.patched(name)

    def _numbered(self, name: str, given: Given | None) -> tuple[StepKey, Arguments]:
        key = (name, self._log.number(name, self._options))
        return key, self._log.arguments(key, given) if given else NO_ARGUMENTS

    def _entered(self, name: str, kind: StepKind, given: Given | None = None) -> AbstractContextManager[StoredStep]:
        key, arguments = self._numbered(name, given)
        paged = self._log.pass_paged(key, kind, arguments)
        return nullcontext(paged) if paged else self._log.entered(*key, kind, arguments)

    def _transaction(self, step: StoredStep, body: Callable[[OutboxTransaction], object]) -> Any:
        require_synchronous_body(step, body)
        log = self._log
        if not step.has_result:
            call_body = log.limited(step, partial(call_synchronous_body, step, body))
            step = log.transact(step, lambda opened: log.with_value(step, call_body(opened)))
            log.after_transaction(step)
        return log.result(step)

    def _sleep(self, step: StoredStep, duration: Duration | datetime) -> None:
        log = self._log
        if step.until is None:
            log.before_wait()
            step = log.record(replace(step, until=_moment(step, duration)))
        if step.until and step.until > log.now():
            log.suspend(step)

    def _wait_for(self, step: StoredStep, timeout: Duration | datetime | None) -> Any:
        log = self._log
        if step.has_result:
            return log.result(step)
        if signalled := log.take_signal(step):
            return log.result(log.record(signalled))
        if not log.is_stored(step):
            log.before_wait()
            step = log.record(replace(step, until=None if timeout is None else _moment(step, timeout)))
        if not log.has_timed_out(step):
            log.suspend(step)
        with log.running(step):
            raise StepTimeoutError(f"no signal {step.name!r} arrived in time")

    def _call(self, step: StoredStep, signature: Any, *, propagate: bool) -> Any:
        require_durable(self._log.task.app, signature)
        if not isinstance(propagate, bool):
            raise InvalidInputError(f"step {step.label!r}: propagate must be True or False, not {propagate!r:.80}")
        return self._log.call(step, signature, propagate=propagate)


class Steps(_Steps):
    """The steps of a synchronous task, which it finds in `self.step`.

    ```python
    @app.task(base=DurableTask, bind=True)
    def fulfil(self, order_id):
        self.step.run("reserve", print, f"Reserved {order_id}")
        approver = self.step.wait_for("approved", timeout="7d")
        return f"Approved by {approver}"
    ```

    The result of a finished step is stored, so the step is not repeated when the task runs again. Each step is
    identified by its name, and a repeated name is numbered.
    """

    def run(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a function, unless an earlier run has stored its result. A crash during the call repeats it."""
        log = self._log
        with self._entered(name, StepKind.RUN, Given(function, args, kwargs)) as step:
            if step.has_result:
                return log.result(step)
            _require_function(step, function)
            log.before_work()
            with log.running(step):
                value = log.limited(step, function)(*args, **kwargs)
                if inspect.iscoroutine(value):
                    value = run_coroutine(value)
            return log.result(log.record_value(step, value))

    def transaction(self, name: str, /, body: Callable[[OutboxTransaction], object]) -> Any:
        """Commit the writes of `body(transaction)` exactly once, and return its result. It may be called again."""
        with self._entered(name, StepKind.TRANSACTION, Given(body)) as step:
            return self._transaction(step, body)

    def add_undo(self, name: str, /, signature: Any, *, on_failure: bool = True) -> None:
        """Have a durable task called if this call is cancelled or fails. Add it before the step that it undoes.

        The task gets the result of the next step with this name as its first argument, or None if that has not
        finished. With `on_failure=False`, a failed call stays retryable, and is undone only if it is cancelled.
        """
        self._log.add_undo(name, signature, on_failure=on_failure)
        self._log.store_undos()

    def drop_undo(self, name: str, /) -> None:
        """Remove the latest undo with this name."""
        self._log.drop_undo(name)
        self._log.store_undos()

    def sleep(self, name: str, /, duration: Duration | datetime) -> None:
        """Suspend the task for a duration, or until a time."""
        with self._entered(name, StepKind.SLEEP) as step:
            self._sleep(step, duration)

    def wait_for(self, name: str, /, timeout: Duration | datetime | None = None) -> Any:
        """Return the value of the next signal with this name, suspending the task. Raises StepTimeoutError."""
        with self._entered(name, StepKind.WAIT_FOR) as step:
            return self._wait_for(step, timeout)

    def call(self, name: str, /, signature: Any, *, propagate: bool = True) -> Any:
        """Start a durable signature, suspend the task until it has ended, and return its result or raise its error.

        With `propagate=False`, the error of a task, or of each member of a group, is returned in place of its result.
        """
        with self._entered(name, StepKind.CALL, Given(None, *signature_arguments(signature))) as step:
            return self._call(step, signature, propagate=propagate)


class AsyncSteps(_Steps):
    """The steps of an `async def` task. They are those of `Steps`, awaited."""

    def run(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Awaited:
        """Like `Steps.run`. A synchronous function is called in a thread."""
        work = partial(self._run, function, args, kwargs)
        return self._tracked(name, StepKind.RUN, work, Given(function, args, kwargs))

    def transaction(self, name: str, /, body: Callable[[Any], object], *, client: object = None) -> Awaited:
        """Like `Steps.transaction`. With an AsyncMongoClient as `client`, it awaits `body(session)` on that client.

        The transaction reads a snapshot from the primary and commits to a majority, whatever the client's options.
        Without `client`, the body is synchronous, and is called in a thread.
        """
        work = partial(self._await_transaction, body, client)
        return self._tracked(name, StepKind.TRANSACTION, work, Given(body))

    def add_undo(self, name: str, /, signature: Any, *, on_failure: bool = True) -> Awaitable[None]:
        """Like `Steps.add_undo`. Awaiting it stores the undo at once. Otherwise it is stored before the next step."""
        self._log.add_undo(name, signature, on_failure=on_failure)
        return _OptionalWait(partial(self._in_thread, self._log.store_undos))

    def drop_undo(self, name: str, /) -> Awaitable[None]:
        """Like `Steps.drop_undo`. It is stored as in `add_undo`."""
        self._log.drop_undo(name)
        return _OptionalWait(partial(self._in_thread, self._log.store_undos))

    def sleep(self, name: str, /, duration: Duration | datetime) -> Awaited:
        """Like `Steps.sleep`."""
        return self._tracked(name, StepKind.SLEEP, lambda step: self._after_yielding(self._sleep, step, duration))

    def wait_for(self, name: str, /, timeout: Duration | datetime | None = None) -> Awaited:
        """Like `Steps.wait_for`."""
        return self._tracked(name, StepKind.WAIT_FOR, lambda step: self._after_yielding(self._wait_for, step, timeout))

    def call(self, name: str, /, signature: Any, *, propagate: bool = True) -> Awaited:
        """Like `Steps.call`."""
        given = Given(None, *signature_arguments(signature))
        call = partial(self._call, signature=signature, propagate=propagate)
        return self._tracked(name, StepKind.CALL, partial(self._after_yielding, call), given)

    def _tracked(
        self, name: str, kind: StepKind, work: Callable[[StoredStep], Awaited], given: Given | None = None
    ) -> Awaited:
        """Track a step until it is awaited. Python would only warn, and the task would go on without the step."""
        log = self._log
        key, arguments = self._numbered(name, given)
        token = object()

        async def step() -> Any:
            del log.unawaited[token]
            if paged := log.pass_paged(key, kind, arguments):
                return await work(paged)
            try:
                with log.entered(*key, kind, arguments) as entered, (current_branches.get() or Branches()).step():
                    return await work(entered)
            except Suspension:
                while log.in_progress:  # noqa: ASYNC110 - a task group would cancel the overlapping steps
                    await asyncio.sleep(0.01)
                raise

        coroutine = step()
        log.unawaited[token] = (name, ref(coroutine))
        return coroutine

    async def _run(self, function: Callable[..., Any], args: Any, kwargs: Any, step: StoredStep) -> Any:
        log = self._log
        if step.has_result:
            return log.result(step)
        _require_function(step, function)
        function = log.limited(step, function)

        def call() -> StoredStep | Awaitable[Any]:
            log.before_work()
            with log.running(step):
                value = function(*args, **kwargs)
            return value if inspect.isawaitable(value) else log.record_value(step, value)

        if is_async(function):
            await self._in_thread(log.before_work)
            with log.running(step):
                ended = function(*args, **kwargs)
        else:
            ended = await self._in_thread(call, executor=orm_executor())
        if not isinstance(ended, StoredStep):
            with log.running(step):
                value = await ended
            ended = await self._in_thread(log.record_value, step, value)
        return log.result(ended)

    async def _await_transaction(self, body: Callable[[Any], object], client: object, step: StoredStep) -> Any:
        log = self._log
        if client is None:
            return await self._unless_ended(self._transaction, step, body)
        if not step.has_result:
            await self._in_thread(log.before_transaction)
            step = await transact_async(log, step, body, client)
            await self._in_thread(log.after_transaction, step)
        return log.result(step)

    async def _after_yielding(self, function: Callable[..., Any], step: StoredStep, *args: Any) -> Any:
        """Yield first, so that an overlapping wait is refused. Awaiting a thread that has finished may not yield."""
        await asyncio.sleep(0)
        return await self._unless_ended(function, step, *args)

    async def _unless_ended(self, function: Callable[..., Any], step: StoredStep, *args: Any) -> Any:
        """Call a function in a thread, unless its step has ended, so that it cannot block."""
        if step.is_settled(self._log.now()) and not is_large(step.value):
            return function(step, *args)
        return await self._in_thread(function, step, *args, executor=orm_executor())

    async def _in_thread(self, function: Callable[..., Any], *args: Any, executor: Executor | None = None) -> Any:
        """A thread cannot be cancelled, so it finishes and stores its step even if nothing awaits it any more."""
        thread = asyncio.get_running_loop().run_in_executor(executor, copy_context().run, function, *args)
        thread.add_done_callback(self._log.keep_open())
        return await asyncio.shield(thread)


class _OptionalWait:
    """Awaits a function if it is awaited. Unlike a coroutine, it may also be dropped."""

    def __init__(self, function: Callable[[], Awaited]) -> None:
        self._function = function

    def __await__(self) -> Generator[Any, None, Any]:
        return self._function().__await__()


def _steps_of(task: Any) -> Steps | AsyncSteps:
    """Return a durable task's `step`. Raises ConfigurationError where its steps could not be stored."""
    log = _log_of(task)
    return AsyncSteps(log) if task.outbox_async else Steps(log)


def _log_of(task: Any) -> StepLog:
    """A task that another one calls as a function shares that one's steps."""
    attempt = current_attempt.get()
    caller = calling_task(task.app) or (attempt.task if attempt else None)
    owner = task if task.transactional or caller is None else caller
    if getattr(owner, "transactional", False):
        raise _NoStepsError(
            f"task {task.name}: a transactional task has no steps; remove transactional=True from "
            f"{owner.name}, and then use self.step.transaction for its writes"
        )
    if task.outbox_flow.batch or running_batch.get() is not None:
        raise _NoStepsError(
            f"task {task.name}: a batch task has no steps, because each of its calls has its own outcome"
        )
    if caller is None:
        return _log_without_task(task)
    request = caller.request
    if request.is_eager:
        log: StepLog = vars(request).setdefault("_outbox_steps", StepLog(task, request.id))
        return log
    if attempt is None and not is_durable(caller):
        raise ConfigurationError(
            f"task {task.name} has steps, but the ordinary task {caller.name} has called it as a function; "
            f"call it with delay(), or make {caller.name} durable"
        )
    if attempt is None:
        raise ConfigurationError(
            f"task {task.name} has steps, but it is running from a broker message; "
            "send it from an app with install(app), or with send_task(durable=True)"
        )
    steps: StepLog = attempt.steps()
    return steps


def _log_without_task(task: Any) -> StepLog:
    """A thread does not know which run has started it. Where nothing runs, the task was called as a function."""
    if running := current_step.get():
        log: StepLog = running[0]
        return log
    if running_attempts:
        raise ConfigurationError(
            f"task {task.name}: `self.step` is not available in another thread; "
            "take `step = self.step` in the task's body, and use that in the thread"
        )
    return StepLog(task, uuid())


@contextmanager
def _never_retried() -> Iterator[None]:
    """Keep `autoretry_for` from retrying a mistake in the block, which every run would make again."""
    try:
        yield
    except InvalidInputError as error:
        vars(error)[FINALITY] = Finality.LAST.value
        raise


def _require_function(step: StoredStep, function: object) -> None:
    if not callable(function):
        raise InvalidInputError(f"step {step.label!r}: pass the function and its arguments, not the result of a call")


def _moment(step: StoredStep, given: Duration | datetime) -> datetime:
    """As in Celery, a time without a zone is in UTC."""
    if isinstance(given, datetime):
        return given.astimezone(UTC) if given.tzinfo else given.replace(tzinfo=UTC)
    if isinstance(given, timedelta) and given < timedelta(0):
        return step.at
    if isinstance(given, int | float) and given < 0:
        return step.at
    return step.at + as_duration(given, f"step {step.label!r}")


class _NoStepsError(ConfigurationError, AttributeError):
    """Also an AttributeError, so that tools can inspect a task's attributes."""


class StepAttribute:
    """The attribute `step` of every task. An application's own attribute of that name hides it."""

    def __get__(self, task: Any, owner: type | None = None) -> Any:
        if task is None:
            return self
        if not is_durable(task) and getattr(current_attempt.get(), "task", None) is not task:
            raise _NoStepsError(f"task {task.name} has no steps, because it is not durable; give it base=DurableTask")
        return _steps_of(task)
