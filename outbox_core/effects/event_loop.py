"""Run `async def` bots and tasks on one event loop per process, so that they can share clients and connections."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.django_threads import ClosingExecutor, own_connections
from outbox_core.common.process import PerProcess
from outbox_core.effects.cancellation import Cancellation, current_cancellation
from outbox_core.errors import BotOverstayedError, InvalidInputError, RunCancelledError

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from datetime import timedelta

    from outbox_core.common.system import SoftLimit

time_limits: ContextVar[tuple[timedelta | None, SoftLimit | None]] = ContextVar("outbox_limits", default=(None, None))
"""The hard and soft limits that `run_coroutine` enforces."""

current_body: ContextVar[object] = ContextVar("outbox_body", default=None)
"""The thread or the asyncio task that runs the function of the current task or bot."""

_THREAD = "outbox-asyncio"


def run_coroutine(coroutine: Coroutine[Any, Any, object]) -> object:
    """Run a coroutine in a copy of the current context, and return its result.

    At a time limit, it is cancelled, and the limit's error is raised once it has ended. If the run is cancelled, so is
    the coroutine, and RunCancelledError is raised unless it still returns.
    """
    if threading.current_thread().name == _THREAD:
        coroutine.close()
        raise InvalidInputError("an async bot or task cannot run another eagerly; await its function instead")
    hard, soft = time_limits.get()
    ended: Future[object] = Future()
    cancellation = current_cancellation.get() or Cancellation()
    handle = asyncio.run_coroutine_threadsafe(_capture(coroutine, ended, cancellation), task_loop())

    try:
        if soft is not None and not wait([ended], soft[0].total_seconds()).done:
            raise soft[1]
        if hard is not None and not wait([ended], hard.total_seconds()).done:
            raise BotOverstayedError(hard)
        if ended.exception() is not None and cancellation.is_set:
            raise RunCancelledError from ended.exception()
        return ended.result()
    finally:
        handle.cancel()
        ended.cancel()  # Succeeds only if the coroutine has not started.
        while not ended.done():
            # A retry must not overlap a coroutine that ignores cancellation. The worker kills it after KILL_GRACE.
            with suppress(BotOverstayedError, *([soft[1]] if soft else [])):
                wait([ended])


async def _capture(coroutine: Coroutine[Any, Any, object], ended: Future[object], cancellation: Cancellation) -> None:
    if not ended.set_running_or_notify_cancel():
        coroutine.close()
        return
    body = cast("asyncio.Task[None]", asyncio.current_task())
    current_body.set(body)
    interrupt = partial(body.get_loop().call_soon_threadsafe, body.cancel)
    cancellation.interrupts.append(interrupt)
    if cancellation.is_set:
        body.cancel()
    try:
        async with own_connections():
            result = await coroutine
        ended.set_result(result)
    except BaseException as error:  # noqa: BLE001 - SystemExit would stop the loop
        ended.set_exception(error)
    finally:
        cancellation.interrupts.remove(interrupt)


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Asyncio stops its loop when any of its tasks raises one of these. That must not stop the other runs."""
    while True:
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
            return


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    loop.set_default_executor(ClosingExecutor(thread_name_prefix="asyncio"))
    try:
        threading.Thread(target=_run_loop, args=(loop,), name=_THREAD, daemon=True).start()
    except RuntimeError:
        loop.close()
        raise
    return loop


_loop = PerProcess(_start_loop)


def task_loop() -> asyncio.AbstractEventLoop:
    """Return the process's event loop, which runs in a thread of its own."""
    return _loop.get()


def in_event_loop() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
