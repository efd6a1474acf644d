"""Let the synchronous engine write in an AsyncMongoClient's transaction.

The engine runs in a thread. Each command in the caller's session is passed back to the caller's event loop.
"""

from __future__ import annotations

import asyncio
import inspect
import os
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import cache
from typing import TYPE_CHECKING, Any, TypeVar

from pymongo.asynchronous.client_session import AsyncClientSession

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_T = TypeVar("_T")
_THREADS = 32


class Blocking:
    """A synchronous view of an object of the asynchronous driver, for use outside its loop's thread."""

    def __init__(self, target: Any, loop: asyncio.AbstractEventLoop) -> None:  # noqa: ANN401 - any driver object
        self.target = target
        self._loop = loop

    def __getattr__(self, name: str) -> object:
        return self._wrap(getattr(self.target, name))

    def __getitem__(self, name: str) -> object:
        return self._wrap(self.target[name])

    def __call__(self, *args: object, **kwargs: object) -> object:
        """Call the driver's method and wait for its result."""
        return self._wrap(self.target(*args, **{name: unwrapped(value) for name, value in kwargs.items()}))

    def __iter__(self) -> Iterator[object]:
        return iter(asyncio.run_coroutine_threadsafe(self.target.to_list(), self._loop).result())

    def _wrap(self, value: object) -> object:
        if inspect.iscoroutine(value):
            return asyncio.run_coroutine_threadsafe(value, self._loop).result()
        asynchronous = inspect.ismethod(value) or type(value).__module__.startswith("pymongo.asynchronous")
        return Blocking(value, self._loop) if asynchronous else value


def unwrapped(value: object) -> Any:  # noqa: ANN401 - any driver object
    """Return the driver's own object."""
    return value.target if isinstance(value, Blocking) else value


async def in_thread(function: Callable[[object], _T], session: object) -> _T:
    """Call `function(session)` in a thread.

    Cancellation waits for the call. Otherwise the caller could abort its transaction first, and the remaining writes
    would commit on their own.
    """
    loop = asyncio.get_running_loop()
    usable = Blocking(session, loop) if isinstance(session, AsyncClientSession) else session
    future = loop.run_in_executor(_executor(os.getpid()), copy_context().run, function, usable)
    cancelled = None
    while not future.done():
        try:
            await asyncio.wait([future])
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled from future.exception()
    return future.result()


@cache
def _executor(_pid: int) -> ThreadPoolExecutor:
    """Return the process's threads. The driver needs the loop's default executor, so waiting there could deadlock."""
    return ThreadPoolExecutor(_THREADS, "outbox-async")
