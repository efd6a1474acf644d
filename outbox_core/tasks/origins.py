"""Tell a thread, a greenlet or an executor's job which run has started it.

Python gives them an empty context. They get only the run's key, and neither its tenant nor its transaction, because
they may outlive the run and then work for others.
"""

from __future__ import annotations

import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from functools import cache, partial, wraps
from threading import Thread, current_thread
from typing import TYPE_CHECKING, Any

from outbox_core.common.background import OutboxThread
from outbox_core.engine.run.running import assigned

if TYPE_CHECKING:
    from collections.abc import Callable

origin: ContextVar[object] = ContextVar("outbox_origin")


def current_origin() -> object:
    """Return the key of the run that has started the current code, or None."""
    return origin.get(getattr(current_thread(), "outbox_origin", None))


@cache
def pass_origin_to_threads() -> None:
    """Wrap the functions that start work in another thread. Only a process that runs tasks needs this."""
    start = Thread.start
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_with_origin(thread: Any) -> None:
        if not isinstance(thread, OutboxThread):
            thread.outbox_origin = current_origin()
        start(thread)

    @wraps(submit)
    def submit_with_origin(executor: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        job = partial(_call_with, key, function) if (key := current_origin()) else function
        with assigned(origin, None):  # The executor's threads serve any caller.
            return submit(executor, job, *args, **kwargs)

    Thread.start = start_with_origin  # type: ignore[method-assign,assignment]
    ThreadPoolExecutor.submit = submit_with_origin  # type: ignore[method-assign]
    if gevent := sys.modules.get("gevent"):
        gevent.Greenlet.add_spawn_callback(_pass_to_greenlet)


def _call_with(key: object, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    with assigned(origin, key):
        return function(*args, **kwargs)


def _pass_to_greenlet(greenlet: Any) -> None:
    if (key := origin.get(None)) and greenlet.gr_context is None:
        greenlet.gr_context = Context()
        greenlet.gr_context.run(origin.set, key)
