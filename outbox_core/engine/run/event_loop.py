"""Run the coroutines of `async def` bots and tasks on one event loop in each process.

They can thus share clients and connections. While a task's coroutine runs, the task's thread serves its ORM calls.
"""

from __future__ import annotations

import asyncio
import math
import sys
import threading
import time
from concurrent.futures import Executor, Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, ContextVar
from functools import cache, partial
from importlib import import_module
from queue import Queue
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from outbox_core.common.background import OutboxThread
from outbox_core.common.check_catalogue import Check
from outbox_core.common.django_schemas import in_callers_schema
from outbox_core.common.django_threads import closing_connections, sharing_connections, task_connections
from outbox_core.common.frames import free_locals
from outbox_core.common.process import PerProcess
from outbox_core.common.times import real_monotonic
from outbox_core.common.user_code import reraise_shutdown, stops_greenlet
from outbox_core.engine.model.cancellation import Cancellation, current_cancellation
from outbox_core.engine.run.branches import Branches, current_branches
from outbox_core.engine.run.timers import AS_COMPLETED, TIMEOUT_CALLBACKS
from outbox_core.errors import BotOverstayedError, InvalidInputError, RunCancelledError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator
    from datetime import timedelta

    from outbox_core.common.system import SoftLimit
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.runtime import EngineRuntime

_T = TypeVar("_T")
_P = ParamSpec("_P")

LOOP_THREAD = "outbox-asyncio"

time_limits: ContextVar[tuple[timedelta | None, SoftLimit | None]] = ContextVar("outbox_limits", default=(None, None))
"""The hard and soft limits that `run_coroutine` enforces."""

current_body: ContextVar[object] = ContextVar("outbox_body", default=None)
"""The thread or the asyncio task that runs the function of the current task or bot."""

callers_cancellation: ContextVar[Cancellation | None] = ContextVar("outbox_callers_cancellation", default=None)
"""Set by a caller that runs tasks, as the test kit does, so that it can interrupt their coroutines."""

_THREAD_CHECK_S = 0.5


class _Threads(ThreadPoolExecutor):
    """The threads of `asyncio.to_thread`."""

    def submit(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        """Call a function in a thread, and record the call among the current run's branches."""
        future = super().submit(closing_connections, in_callers_schema(partial(function, *args, **kwargs)))
        if (branches := current_branches.get()) is not None:
            branches.add_thread(future, in_own_executor=False)
        return future


class _OwnExecutor(Executor):
    """An executor that the application has passed to `run_in_executor`."""

    def __init__(self, executor: Executor) -> None:
        self._executor = executor

    def submit(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        """Pass a call on, and record it among the current run's branches."""
        future = self._executor.submit(function, *args, **kwargs)
        if (branches := current_branches.get()) is not None and future not in branches.threads:
            branches.add_thread(future, in_own_executor=True)
        return future


def _run_in_executor(
    original: Callable[..., _T], default: Executor | None, executor: Executor | None, func: object, *args: object
) -> _T:
    if current_branches.get() is not None:
        executor = default if executor is None else _OwnExecutor(executor)
    return original(executor, func, *args)


def track_anyio_threads() -> None:
    """Record the calls in AnyIO's threads too, such as those of FastAPI's `run_in_threadpool`. Call it in the loop."""
    if "anyio" in sys.modules:
        _wrap_anyio()


@cache
def _wrap_anyio() -> None:
    with suppress(AttributeError):  # Before version 4.11, AnyIO does not expose its backend.
        backend = import_module("anyio.lowlevel").current_token().backend_class
        backend.run_sync_in_worker_thread = staticmethod(partial(_run_in_anyio, backend.run_sync_in_worker_thread))


async def _run_in_anyio(original: Callable[..., Any], func: Callable[..., object], *args: Any, **options: Any) -> Any:  # noqa: ANN401 - as AnyIO
    call: Future[None] = Future()

    def run(*arguments: object) -> object:
        if not call.set_running_or_notify_cancel():
            return None
        try:
            return func(*arguments)
        finally:
            call.set_result(None)

    if (branches := current_branches.get()) is not None:
        branches.add_thread(call, in_own_executor=True)
    try:
        return await original(run, *args, **options)
    finally:
        call.cancel()


def _create_task(factory: Any, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> asyncio.Task[Any]:  # noqa: ANN401 - as asyncio
    task = asyncio.Task(coroutine, loop=loop, **options) if factory is None else factory(loop, coroutine, **options)
    if (branches := current_branches.get()) is not None:
        branches.add(task)
    return task


def _schedule(original: Callable[..., Any], /, *args: object, **options: object) -> object:
    """Call `call_at` or `call_later`, and record a timeout. In uvloop, one that is due at once has no `when`."""
    handle = original(*args, **options)
    name = getattr(args[1], "__qualname__", "") if len(args) > 1 else ""
    if name in TIMEOUT_CALLBACKS and hasattr(handle, "when") and (branches := current_branches.get()) is not None:
        branches.add_timeout(handle, limits_children=name in AS_COMPLETED)
    return handle


def _hide_from_other_greenlets() -> None:
    """Make the running loop visible only to the current greenlet, by swapping it at each switch.

    Under gevent, the loop's thread is a greenlet, but asyncio records its running loop for the real thread.
    """
    greenlet = sys.modules.get("greenlet")
    if greenlet is None or (own := greenlet.getcurrent()).parent is None:
        return
    saved: Any = (None, (None, None))

    def swap() -> None:
        nonlocal saved
        loop, hooks = saved
        running = None
        with suppress(RuntimeError):
            running = asyncio.get_running_loop()
        saved = (running, sys.get_asyncgen_hooks())
        asyncio._set_running_loop(loop)  # noqa: SLF001 - exported for event loops
        sys.set_asyncgen_hooks(*hooks)

    def on_switch(event: str, greenlets: tuple[object, object]) -> None:
        if greenlets.count(own) == 1:
            swap()
        if earlier is not None:
            earlier(event, greenlets)

    swap()
    earlier = greenlet.settrace(on_switch)


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Run the loop, and restart it after a task's SystemExit or KeyboardInterrupt so that other runs continue."""
    _hide_from_other_greenlets()
    while True:
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
            return


def _prepare(loop: asyncio.AbstractEventLoop, executor: Executor | None = None) -> ExitStack:
    """Make a loop record each run's branches and timeouts, and keep real time under freezegun, until the result closes.

    Runs use `executor`, if it is given, in place of the loop's default one.
    """
    undo = ExitStack()
    undo.callback(loop.set_task_factory, loop.get_task_factory())
    loop.set_task_factory(partial(_create_task, loop.get_task_factory()))
    methods = {
        "run_in_executor": partial(_run_in_executor, loop.run_in_executor, executor),
        "call_at": partial(_schedule, loop.call_at),
        "time": real_monotonic,
    }
    if not isinstance(loop, asyncio.BaseEventLoop):  # In uvloop, it does not use `call_at`.
        methods["call_later"] = partial(_schedule, loop.call_later)
    undo.callback(vars(loop).update, {name: vars(loop)[name] for name in methods if name in vars(loop)})
    for name, method in methods.items():
        vars(loop)[name] = method
        undo.callback(vars(loop).pop, name)
    return undo


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = Context().run(asyncio.new_event_loop)  # It would keep the current run's context for ever.
    loop.set_default_executor(loop_threads.get())
    _prepare(loop)
    try:
        OutboxThread(target=_run_loop, args=(loop,), name=LOOP_THREAD, daemon=True).start()
    except RuntimeError:
        loop.close()
        loop_threads.swap(None)
        raise
    return loop


_loop = PerProcess(_start_loop)
loop_threads = PerProcess(lambda: _Threads(thread_name_prefix="asyncio"))
function_threads = PerProcess(lambda: _Threads(32, thread_name_prefix="asyncio_functions"))
"""The threads for the synchronous functions of async tasks' steps. The application may keep `loop_threads` busy."""
write_threads = PerProcess(lambda: _Threads(100, thread_name_prefix="asyncio_writes"))
"""The threads in which async tasks store their steps. They run no function of a step."""


def task_loop() -> asyncio.AbstractEventLoop:
    """Return the process's event loop, which runs in a thread of its own."""
    return _loop.get()


@contextmanager
def tasks_on_running_loop() -> Iterator[None]:
    """Make the running loop that of the process's tasks during the block. The test kit does this."""
    loop = asyncio.get_running_loop()
    with _prepare(loop, loop_threads.get()) as undo:
        undo.callback(_loop.swap, _loop.swap(loop))
        yield


def in_task_loop() -> bool:
    """Return whether the tasks' loop is running in this thread, which therefore must not wait for a coroutine."""
    return in_event_loop() and asyncio.get_running_loop() is _loop.peek()


def in_event_loop() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def run_coroutine(coroutine: Coroutine[Any, Any, object]) -> object:
    """Run a coroutine in a copy of the current context, and return its result.

    At a time limit, the coroutine is cancelled, and the limit's error is raised once it has ended. If the run is
    cancelled, so is the coroutine, and RunCancelledError is raised unless the coroutine still returns.
    """
    if in_task_loop():
        coroutine.close()
        raise InvalidInputError("an async task cannot run another eagerly; await its function instead")
    thread = _TaskThread()
    with sharing_connections(thread):
        return _Run(thread).run(coroutine)


def await_left_threads(runtime: EngineRuntime, job: Job, *, has_undo: bool = False) -> None:
    """Wait for the threads that a run has left behind, if it was stopped or if other work must not overlap them.

    Storing the outcome reports the stop, starts the undos, and frees the permit and the ordering key. Only the prefork
    pool can end a thread, so in other pools the run lasts as long as a synchronous task would. A task that has set its
    own timeout for a thread has chosen not to wait, and only an undo overrides that.
    """
    cancellation = job.cancellation
    if not cancellation.left_threads:
        return
    threads = cancellation.left_threads
    cancellation.left_threads = []
    runs_alone = job.effect.ordering_key or any(quota.concurrency for quota in runtime.quotas(job.effect.name))
    while not all(one.done() for one in threads):
        is_past_limit = time.monotonic() >= cancellation.hard_limit_at
        if is_past_limit or cancellation.is_set:
            cancellation.end_process()
        if not (cancellation.is_set or has_undo or (is_past_limit and runs_alone)):
            name = job.effect.name
            runtime.checks.report(Check.THREAD_OUTLIVES_RUN, name, f"a thread of {name} continues after its run")
            return
        try:
            wait(threads, _THREAD_CHECK_S)
        except BaseException as error:
            if not stops_greenlet(error):  # That would end only this wait, and not the threads.
                raise


class _TaskThread(Executor):
    """An executor that calls functions in the thread that waits for a coroutine, until it is closed."""

    def __init__(self) -> None:
        self._calls: Queue[tuple[Future[Any], Callable[[], object]] | None] = Queue()
        self._is_closed = False
        self._thread = threading.current_thread()

    def submit(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        """Queue a call. One from after the run, or from an event loop inside this thread, gets another thread."""
        if self._is_closed or threading.current_thread() is self._thread:
            return loop_threads.get().submit(function, *args, **kwargs)
        future: Future[_T] = Future()
        self._calls.put((future, in_callers_schema(partial(function, *args, **kwargs))))
        return future

    def close(self) -> None:
        self._is_closed = True
        self._calls.put(None)

    def serve(self) -> None:
        while not (self._is_closed and self._calls.empty()) and (call := self._calls.get()):
            future, function = call
            try:
                if future.set_running_or_notify_cancel():
                    future.set_result(function())
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                if not future.done():
                    future.set_exception(error)
                reraise_shutdown(error)


class _Run:
    """One run of a coroutine. `_capture` runs on the event loop, while `run` waits in the task's thread."""

    def __init__(self, thread: _TaskThread) -> None:
        self._thread = thread
        self._hard, self._soft = time_limits.get()
        self._deadline = time.monotonic() + self._hard.total_seconds() if self._hard else math.inf
        self._cancellation = current_cancellation.get() or Cancellation()
        self._branches = Branches()
        self._interrupt = partial(task_loop().call_soon_threadsafe, self._branches.interrupt)
        self._ended: Future[object] = Future()
        self._limit_error: BaseException | None = None

    def run(self, coroutine: Coroutine[Any, Any, object]) -> object:
        try:
            asyncio.run_coroutine_threadsafe(self._capture(coroutine), task_loop())
            self._thread.serve()
            self._await_threads()
        except BaseException as error:
            self._stop()
            self._discard_error()
            if isinstance(error, Exception) and isinstance(self._limit_error, BotOverstayedError):
                raise self._limit_error from error
            raise
        if self._limit_error is not None:
            self._discard_error()
            raise self._limit_error
        if self._ended.exception() is not None and self._cancellation.is_set:
            raise RunCancelledError from self._ended.exception()
        return self._ended.result()

    def _discard_error(self) -> None:
        """Free the local variables in an interrupted coroutine's error, because the run raises a different error."""
        if not self._ended.cancelled() and (error := self._ended.exception()) is not None:
            free_locals([error])

    def _stop(self) -> None:
        """Cancel the coroutine and wait until it ends, so that a retry cannot overlap it.

        If the coroutine ignores the cancellation, the worker kills it after KILL_GRACE.
        """
        while not self._ended.cancel():  # That succeeds only if the coroutine has not started.
            with suppress(BotOverstayedError, *([self._soft[1]] if self._soft else [])):
                self._interrupt()
                self._thread.serve()
                self._await_threads()
                return

    def _await_threads(self) -> None:
        """Wait for the threads of a failed run, as `asyncio.run` does, up to its hard limit."""
        while threads := [one for one in self._branches.awaited_threads if not one.done()]:
            if time.monotonic() >= self._deadline + _THREAD_CHECK_S or self._cancellation.is_set:
                self._cancellation.end_process()
                return
            wait(threads, _THREAD_CHECK_S)

    def _time_out(self, error: BaseException) -> None:
        if self._limit_error is not None:  # The hard limit also ends the clean-up after the soft one.
            self._branches.is_interrupted = False
        self._limit_error = error
        self._branches.interrupt()

    def _start_timers(self) -> list[asyncio.TimerHandle]:
        errors: dict[timedelta, BaseException] = {self._hard: BotOverstayedError(self._hard)} if self._hard else {}
        if self._soft is not None:
            errors[self._soft[0]] = self._soft[1]()
        return [task_loop().call_later(limit.total_seconds(), self._time_out, error) for limit, error in errors.items()]

    async def _capture(self, coroutine: Coroutine[Any, Any, object]) -> None:
        """Await the coroutine under its time limits, store its result or error in `_ended`, and end its branches."""
        if not self._ended.set_running_or_notify_cancel():
            coroutine.close()
            return
        current_body.set(asyncio.current_task())
        self._branches.begin()
        track_anyio_threads()
        cancellations = list(filter(None, (self._cancellation, callers_cancellation.get())))
        for cancellation in cancellations:
            cancellation.interrupts.append(self._interrupt)
            if cancellation.is_set:
                self._interrupt()
        timers = self._start_timers()
        try:
            with task_connections():
                try:
                    self._ended.set_result(await coroutine)
                except BaseException as error:  # noqa: BLE001 - SystemExit would stop the loop
                    self._ended.set_exception(error)
                await self._branches.end(self._ended.exception())
                self._cancellation.left_threads += self._branches.left_threads
                self._cancellation.hard_limit_at = self._deadline
        finally:
            for timer in timers:
                timer.cancel()
            current_body.set(None)  # A task and its context would otherwise keep each other, and the run's request.
            for cancellation in cancellations:
                cancellation.interrupts.remove(self._interrupt)
            self._thread.close()
