"""Run `async def` bots and tasks on one event loop per process, so that they can share clients and connections."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from outbox_core.common.django_threads import ClosingExecutor, own_connections
from outbox_core.common.process import PerProcess
from outbox_core.errors import BotOverstayedError, InvalidInputError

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

    At a time limit, it is cancelled, and the limit's error is raised once it has ended.
    """
    if threading.current_thread().name == _THREAD:
        coroutine.close()
        raise InvalidInputError("an async bot or task cannot run another eagerly; await its function instead")
    hard, soft = time_limits.get()
    ended: Future[object] = Future()
    handle = asyncio.run_coroutine_threadsafe(_capture(coroutine, ended), _loop.get())
    try:
        if soft is not None and not wait([ended], soft[0].total_seconds()).done:
            raise soft[1]
        if hard is not None and not wait([ended], hard.total_seconds()).done:
            raise BotOverstayedError(hard)
        return ended.result()
    finally:
        handle.cancel()
        ended.cancel()  # Succeeds only if the coroutine has not started.
        while not ended.done():
            # A retry must not overlap a coroutine that ignores cancellation. The worker kills it after KILL_GRACE.
            with suppress(BotOverstayedError, *([soft[1]] if soft else [])):
                wait([ended])


async def _capture(coroutine: Coroutine[Any, Any, object], ended: Future[object]) -> None:
    if not ended.set_running_or_notify_cancel():
        coroutine.close()
        return
    current_body.set(asyncio.current_task())
    try:
        async with own_connections():
            result = await coroutine
        ended.set_result(result)
    except BaseException as error:  # noqa: BLE001 - SystemExit would stop the loop
        ended.set_exception(error)


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    loop.set_default_executor(ClosingExecutor(thread_name_prefix="asyncio"))
    try:
        threading.Thread(target=loop.run_forever, name=_THREAD, daemon=True).start()
    except RuntimeError:
        loop.close()
        raise
    return loop


_loop = PerProcess(_start_loop)


def in_event_loop() -> bool:
    """Return whether an event loop is running in this thread."""
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True
