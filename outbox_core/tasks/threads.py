"""Let a thread that a task has started read that run's context, which Python does not pass to a new thread."""

from __future__ import annotations

import threading
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, TypeVar

from celery import current_task

from outbox_core.common.background import OutboxThread
from outbox_core.engine.model.cancellation import current_check
from outbox_core.errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")

_runs: dict[int, tuple[Any, Context]] = {}


def call_as_run(task: Any, body: Callable[[], _T]) -> _T:
    """Call a task's function, and keep its context for `value_in_run`."""
    if current_check.get() is None:
        return body()
    run = (task, copy_context())
    _runs[id(run)] = run
    try:
        return body()
    finally:
        del _runs[id(run)]


def runs_beside_thread() -> list[Context]:
    """Return the contexts of the runs that may have started this thread, or none if it has its own run."""
    thread = threading.current_thread()
    if not _runs or _has_run() or isinstance(thread, OutboxThread) or thread is threading.main_thread():
        return []
    return [context.copy() for _task, context in list(_runs.values())]


def _has_run() -> bool:
    return current_check.get() is not None or bool(current_task)


def value_in_run(task: Any, variable: ContextVar[_T], name: str) -> _T:
    """Return a variable's value for the caller's run. Raises ConfigurationError if that run cannot be determined."""
    return read_in_run(task, variable.get, name)


def read_in_run(task: Any, read: Callable[[], _T], name: str) -> _T:
    """Like `value_in_run`, for a function that reads variables and returns a hashable value."""
    if _has_run():
        return read()
    values = {context.copy().run(read) for owner, context in list(_runs.values()) if owner is task}
    if len(values) > 1:
        raise ConfigurationError(
            f"task {task.name}: `self.{name}` cannot tell which run has started this thread; "
            "start the thread's function with `contextvars.copy_context().run`"
        )
    return values.pop() if values else read()
