"""Close the Django connections of the threads that coroutines use. Celery closes only those of the task's thread."""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable
    from concurrent.futures import Future

_T = TypeVar("_T")
_P = ParamSpec("_P")


def _connections() -> Any:  # noqa: ANN401 - Django has no type annotations
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    return (
        getattr(sys.modules.get("django.db"), "connections", None) if getattr(settings, "configured", False) else None
    )


@asynccontextmanager
async def own_connections() -> AsyncIterator[None]:
    """Give the block its own thread for the async ORM and `sync_to_async`, as Django does for a request."""
    connections = _connections()
    if connections is None:
        yield
        return
    sync = import_module("asgiref.sync")
    async with sync.ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync.sync_to_async(connections.close_all)()


class ClosingExecutor(ThreadPoolExecutor):
    """Closes the connections that a function has opened."""

    def submit(self, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        """Run a function in one of the threads."""

        def run() -> _T:
            try:
                return function(*args, **kwargs)
            finally:
                if (connections := _connections()) is not None:
                    connections.close_all()

        return super().submit(run)
