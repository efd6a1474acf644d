"""Run one event loop in each process, on which `async def` bots and tasks share clients and connections."""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from outbox_core.common.background import OutboxThread
from outbox_core.common.django_schemas import in_callers_schema
from outbox_core.common.django_threads import closing_connections
from outbox_core.common.process import PerProcess
from outbox_core.common.times import real_monotonic
from outbox_core.engine.run.branches import current_branches

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_T = TypeVar("_T")
_P = ParamSpec("_P")

LOOP_THREAD = "outbox-asyncio"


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
    """Make a loop record each run's branches, and keep real time under freezegun. Closing the result undoes that.

    Runs use `executor`, if it is given, in place of the loop's default one.
    """
    undo = ExitStack()
    undo.callback(loop.set_task_factory, loop.get_task_factory())
    loop.set_task_factory(partial(_create_task, loop.get_task_factory()))
    methods = {"run_in_executor": partial(_run_in_executor, loop.run_in_executor, executor), "time": real_monotonic}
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
