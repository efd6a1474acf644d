"""Run a function in a thread, so that its caller can stop waiting for it."""

from __future__ import annotations

import threading
from concurrent.futures import Future, wait
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")


class OutboxThread(threading.Thread):
    """A thread of the outbox that may call tasks. Unlike a task's own thread, it makes no call on behalf of a run."""

    def start(self) -> None:
        """Start the thread in an empty context, even where threads inherit that of their starter."""
        Context().run(super().start)


def in_background(purpose: str, function: Callable[[], _T]) -> Future[_T]:
    """Start a function in a new thread. Unlike an executor's thread, this one does not delay the process's exit."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            future.set_exception(error)

    OutboxThread(target=run, name=f"outbox: {purpose}", daemon=True).start()
    return future


def log_in_background(log: Callable[..., object], *args: object) -> Future[object]:
    """Call a function that logs without waiting for it, because the log may be blocked, as when its pipe is full."""
    try:
        return in_background("logging", partial(log, *args))
    except RuntimeError:  # The process is exiting, or has too many threads.
        logged: Future[object] = Future()
        logged.set_result(log(*args))
        return logged


def result_within(
    seconds: float, purpose: str, function: Callable[[], _T], discard: Callable[[_T], object] = lambda _: None
) -> _T:
    """Call a function that has no timeout of its own. Raises TimeoutError, and passes a late result to `discard`."""
    try:
        future = in_background(purpose, function)
    except RuntimeError:  # The process is exiting, or has too many threads.
        return function()
    if wait([future], seconds).done:
        return future.result()
    future.add_done_callback(lambda late: late.exception() or discard(late.result()))
    raise TimeoutError(f"{purpose} took more than {seconds:.3g} s")
