"""Run a function in a thread, so that its caller can stop waiting for it."""

from __future__ import annotations

import threading
from concurrent.futures import Future
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")


def in_background(purpose: str, function: Callable[[], _T]) -> Future[_T]:
    """Start a function in a new thread. Unlike an executor's thread, this one does not delay the process's exit."""
    future: Future[_T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            future.set_exception(error)

    threading.Thread(target=run, name=f"outbox: {purpose}", daemon=True).start()
    return future
