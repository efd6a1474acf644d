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
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.background import OutboxThread
from outbox_core.tasks.current import current_step

if TYPE_CHECKING:
    from collections.abc import Callable


class Origin(NamedTuple):
    """The run that has started some code, and whether that code is an executor's job.

    A job belongs to the place that submitted it. A thread may go on to work for other parts of the run.
    """

    run: object = None
    is_job: bool = False


_NOBODY = Origin()
origin: ContextVar[Origin] = ContextVar("outbox_origin")


def current_origin() -> Origin:
    """Return what has started the current code. What a step starts is the step's work, and has no origin."""
    return _NOBODY if current_step.get() else origin.get(getattr(current_thread(), "outbox_origin", _NOBODY))


@cache
def pass_origin_to_threads() -> None:
    """Wrap the functions that start work in another thread. Only a process that runs tasks needs this."""
    start = Thread.start
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(start)
    def start_with_origin(thread: Any) -> None:
        if not isinstance(thread, OutboxThread):
            thread.outbox_origin = Origin(current_origin().run)
        start(thread)

    @wraps(submit)
    def submit_with_origin(executor: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return submit(executor, partial(_run_job, Origin(current_origin().run, is_job=True), function), *args, **kwargs)

    Thread.start = start_with_origin  # type: ignore[method-assign,assignment]
    ThreadPoolExecutor.submit = submit_with_origin  # type: ignore[method-assign]
    if gevent := sys.modules.get("gevent"):
        gevent.Greenlet.add_spawn_callback(_pass_to_greenlet)


def _run_job(job: Origin, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    origin.set(job)  # It stays until the thread's next job, so that the future's callbacks have it too.
    return function(*args, **kwargs)


def _pass_to_greenlet(greenlet: Any) -> None:
    run = None if current_step.get() else origin.get(_NOBODY).run
    if run and greenlet.gr_context is None:
        greenlet.gr_context = Context()
        greenlet.gr_context.run(origin.set, Origin(run))
