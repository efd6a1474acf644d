"""The test kit in an `async with` block.

The kit's code stays synchronous. It runs in a thread, as a worker's does, and passes each coroutine to the test's loop.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import copy_context
from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.django_schemas import django_connections
from outbox_core.engine.model.cancellation import Cancellation
from outbox_core.engine.mongo.sessions import wait_despite_cancel
from outbox_core.engine.run.event_loop import callers_cancellation, in_event_loop, in_task_loop
from outbox_core.engine.run.running import assigned
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator

_T = TypeVar("_T")

_BLOCKED_S = 5.0


class KitLoop:
    """Runs the kit's synchronous functions for the running loop, one at a time."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = ThreadPoolExecutor(1, "outbox-kit")
        self._unfinished: dict[asyncio.Future[Any], Cancellation] = {}
        self._coroutines: list[Coroutine[Any, Any, Any]] = []
        self._is_closed = False

    def awaitable(self, name: str, function: Callable[[], _T]) -> Coroutine[Any, Any, _T]:
        """Return a coroutine that runs a function. It is remembered, so that `forgotten` can report it."""
        coroutine: Any = self.run(function)
        coroutine.__qualname__ = name
        self._coroutines.append(coroutine)
        return coroutine  # type: ignore[no-any-return]

    def forgotten(self) -> list[str]:
        """Close the coroutines that were never awaited, and return their names."""
        coroutines: list[Any] = [
            one for one in self._coroutines if inspect.getcoroutinestate(one) == inspect.CORO_CREATED
        ]
        for one in coroutines:
            one.close()
        return [one.__qualname__ for one in coroutines]

    async def run(self, function: Callable[[], _T]) -> _T:
        """Call a function in the kit's thread. If this is cancelled, so is the async task that the function runs."""
        if asyncio.get_running_loop() is not self._loop or self._is_closed:
            raise InvalidInputError(
                "an `async with OutboxTest` block works only on its own event loop, while it is open; give its fixture "
                "the test's loop, and use httpx.AsyncClient instead of TestClient"
            )
        if self._is_running_caller():  # The thread is waiting for this task.
            return function()
        cancellation = Cancellation()

        def call() -> _T:
            with assigned(callers_cancellation, cancellation):
                stop_if_cancelled()
                return function()

        self._track(future := self._start(call), cancellation)
        await wait_despite_cancel(future, cancellation.cancel)
        return future.result()

    def _start(self, function: Callable[[], _T]) -> asyncio.Future[_T]:
        """With Django, use the thread of the async ORM, whose connection is in the transaction of a `TestCase`."""
        if django_connections() is not None:
            return self._loop.create_task(import_module("asgiref.sync").sync_to_async(function)())
        return self._loop.run_in_executor(self._thread, copy_context().run, function)

    @contextmanager
    def in_this_thread(self) -> Iterator[None]:
        """Let a synchronous `ask` run tasks. Raises InvalidInputError if the loop is waiting for it."""
        if self._is_running_caller():
            yield
            stop_if_cancelled()
            return
        ended: Future[None] = Future()
        cancellation = Cancellation()
        is_tracked = threading.Event()
        self._loop.call_soon_threadsafe(lambda: self._track(asyncio.wrap_future(ended), cancellation))
        self._loop.call_soon_threadsafe(is_tracked.set)
        try:
            if in_task_loop() or not is_tracked.wait(_BLOCKED_S):
                raise InvalidInputError(
                    "this call blocks the event loop on which `async with OutboxTest` runs tasks; "
                    "use `await outbox.aask(...)` instead of `ask`, and httpx.AsyncClient instead of TestClient"
                )
            with assigned(callers_cancellation, cancellation):
                yield
                stop_if_cancelled()
        finally:
            ended.set_result(None)

    def _track(self, future: asyncio.Future[Any], cancellation: Cancellation) -> None:
        self._unfinished[future] = cancellation
        future.add_done_callback(self._unfinished.pop)
        if self._is_closed:
            cancellation.cancel()

    def _is_running_caller(self) -> bool:
        """Return whether the caller is part of an unfinished function, as are the tasks that this function runs."""
        return callers_cancellation.get() in list(self._unfinished.values())

    def is_kits_thread(self) -> bool:
        """Return whether the caller is the kit itself, or a synchronous task that it runs."""
        return callers_cancellation.get() is not None and not in_event_loop()

    async def close(self, leave: Callable[[], object]) -> None:
        """Cancel the unfinished functions, call `leave` once they have ended, and end the thread."""
        self._is_closed = True
        for cancellation in self._unfinished.values():
            cancellation.cancel()
        try:
            await wait_despite_cancel(asyncio.gather(*self._unfinished, return_exceptions=True))
        finally:
            with self._thread:
                await wait_despite_cancel(left := self._start(leave))
        left.result()


def stop_if_cancelled() -> None:
    """End a function of `KitLoop.run` that nothing awaits any more."""
    if (cancellation := callers_cancellation.get()) is not None and cancellation.is_set:
        raise InvalidInputError("the `async with OutboxTest` block has ended before this call")
