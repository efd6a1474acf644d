"""The option `soft_time_limit` of a step, which limits one attempt.

The function is interrupted at the limit, and again after each further period, because a library may catch the
interruption and go on. Any error that it raises after the limit becomes SoftTimeLimitExceeded. A value that it returns
late is kept, because its effect has happened, unless `is_cancelled` has told it to stop.
"""

from __future__ import annotations

import asyncio
import inspect
import math
import sys
from contextlib import ExitStack, contextmanager, nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from celery.exceptions import SoftTimeLimitExceeded, TaskPredicate

from outbox_core.common.django_threads import close_interrupted_connections, connections_in_transaction
from outbox_core.common.user_code import is_async, reraise_shutdown
from outbox_core.engine.model.cancellation import StopCheck, current_check
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.run.running import assigned
from outbox_core.errors import RetryLater

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from contextlib import AbstractContextManager

    from outbox_core.common.system import Clock
    from outbox_core.tasks.runtime import TaskRuntime


def with_time_limit(function: Callable[..., Any], seconds: float, runtime: TaskRuntime) -> Callable[..., Any]:
    """Wrap a function so that it raises SoftTimeLimitExceeded. In a thread, it must check `is_cancelled` for that."""

    async def await_result(check: _StepCheck, start: Callable[[], Awaitable[Any]]) -> Any:
        with check.applied(), _cancelling(check.soft_left_s, seconds):
            return await start()

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        return await await_result(_StepCheck(runtime, seconds), lambda: function(*args, **kwargs))

    def call(*args: Any, **kwargs: Any) -> Any:
        check = _StepCheck(runtime, seconds)
        with check.applied(), _interrupting(runtime, seconds, check.of_run):
            value = function(*args, **kwargs)
        return await_result(check, lambda: value) if inspect.isawaitable(value) else value

    return call_async if is_async(function) else call


def repairing_connections(seconds: float | None, clock: Clock) -> AbstractContextManager[None]:
    """Return a context manager that leaves Django's connections usable if the step's limit or the task's has passed."""
    of_run = current_check.get()
    left_s = min(seconds or math.inf, of_run.soft_left_s if of_run else math.inf)
    return nullcontext() if left_s == math.inf or in_event_loop() else _repairing(clock.monotonic() + left_s, clock)


@contextmanager
def _repairing(limit_at: float, clock: Clock) -> Iterator[None]:
    enclosing = connections_in_transaction()
    try:
        yield
    except SoftTimeLimitExceeded:
        limit_at = -math.inf  # The pool's timer starts slightly before the run's.
        raise
    finally:
        if clock.monotonic() >= limit_at:  # The function may have caught the exception.
            close_interrupted_connections(enclosing)


@contextmanager
def _cancelling(first_s: float, period_s: float) -> Iterator[None]:
    """Like `asyncio.timeout`, but cancel the block again after each period, and raise SoftTimeLimitExceeded."""
    task: Any = asyncio.current_task()
    earlier = task.cancelling()
    own = 0
    timer: asyncio.TimerHandle

    def cancel() -> None:
        nonlocal own, timer
        own += 1
        task.cancel()
        timer = task.get_loop().call_later(period_s, cancel)

    timer = task.get_loop().call_later(first_s, cancel)
    try:
        yield
    except asyncio.CancelledError as error:
        if own and task.cancelling() <= earlier + own:  # Nothing else has cancelled the task.
            raise SoftTimeLimitExceeded from error
        raise
    finally:
        timer.cancel()
        for _ in range(own):
            task.uncancel()


def _interrupting(runtime: TaskRuntime, seconds: float, of_run: StopCheck) -> AbstractContextManager[object]:
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None or not monkey.is_module_patched("threading"):
        return runtime.interrupt.repeating(timedelta(seconds=seconds), SoftTimeLimitExceeded)
    gevent = sys.modules["gevent"]
    timers = ExitStack()
    timer = timers.enter_context(gevent.get_hub().loop.timer(seconds, seconds))
    timers.callback(timer.stop)
    timer.start(gevent.getcurrent().throw, SoftTimeLimitExceeded, update=True)
    if 0 < (left_s := of_run.soft_left_s) < math.inf:  # Celery's gevent pool does not enforce the task's soft limit.
        timers.enter_context(gevent.Timeout(left_s, SoftTimeLimitExceeded))
    return timers


class _StepCheck(StopCheck):
    """Answers `is_cancelled` for the run, and for the step's limit."""

    def __init__(self, runtime: TaskRuntime, seconds: float) -> None:
        super().__init__(runtime.clock, soft=timedelta(seconds=seconds))
        self.of_run = current_check.get() or StopCheck(runtime.clock)
        self._has_seen_limit = False

    def is_cancelled(self) -> bool:
        self._has_seen_limit = min(self.soft_left_s, self.of_run.soft_left_s) <= 0
        return self.of_run.is_cancelled() or self._has_seen_limit

    @contextmanager
    def applied(self) -> Iterator[None]:
        """Answer for the block and its threads, and raise SoftTimeLimitExceeded if the limit has ended it."""
        try:
            with assigned(current_check, self):
                yield
        except (SoftTimeLimitExceeded, TaskPredicate, RetryLater):  # The last two are requests, and not errors.
            raise
        except (Exception, SystemExit) as error:  # A command may exit because it was interrupted.
            reraise_shutdown(error)
            if self.soft_left_s <= 0 or self._has_seen_limit:
                raise SoftTimeLimitExceeded from error
            raise
        if self._has_seen_limit:  # It was told to stop, so its result may be incomplete.
            raise SoftTimeLimitExceeded
