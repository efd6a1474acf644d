"""Let a thread that a task has started read that run's context, which Python does not pass to a new thread."""

from __future__ import annotations

import threading
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.background import OutboxThread
from outbox_core.common.check_catalogue import Check
from outbox_core.engine.model.cancellation import current_check
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.errors import ConfigurationError
from outbox_core.tasks.origins import Origin, origin, pass_origin_to_threads

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.common.checks import Checks

_T = TypeVar("_T")

active_runs: dict[object, tuple[Any, Context]] = {}
"""The task and the context of each run that is in progress in this process, by the key in its `Origin`."""


def call_as_run(task: Any, body: Callable[[], _T]) -> _T:
    """Call a task's function, and keep its context for `value_in_run`."""
    if current_check.get() is None:
        return body()
    pass_origin_to_threads()
    key = object()
    active_runs[key] = (task, copy_context())
    try:
        with assigned(origin, Origin(key)):
            return body()
    finally:
        del active_runs[key]


def runs_beside_thread() -> list[Context]:
    """Return the contexts of the runs that may have started this thread, or none if it has its own run."""
    thread = threading.current_thread()
    runs = list(active_runs.values())
    if not runs or _has_run(runs[0][0]) or isinstance(thread, OutboxThread) or thread is threading.main_thread():
        return []
    return [context.copy() for _task, context in runs]


def check_thread_tenant(checks: Checks, name: str, what: str) -> None:
    """Fail a check if a thread of a named tenant's task sends work that belongs in that tenant to the default one.

    The thread does not get the run's tenant, because it can outlive the run and then meet that of another tenant. A
    daemon thread is taken to be the application's own, such as one that sends a heartbeat. Call this only if
    `current_tenant` is not set.
    """
    tenants = {run.run(current_tenant.get) for run in runs_beside_thread()}
    if tenants and DEFAULT_TENANT not in tenants and not threading.current_thread().daemon:
        checks.fail(Check.TENANT_NOT_INHERITED, name, f"{what} in a thread that lacks the tenant of the running task")


def _has_run(any_task: Any) -> bool:
    return current_check.get() is not None or any_task.app.current_task is not None


def value_in_run(task: Any, variable: ContextVar[_T], name: str) -> _T:
    """Return a variable's value for the caller's run. Raises ConfigurationError if that run cannot be determined."""
    return read_in_run(task, variable.get, name)


def read_in_run(task: Any, read: Callable[[], _T], name: str) -> _T:
    """Like `value_in_run`, for a function that reads variables and returns a hashable value."""
    if _has_run(task):
        return read()
    values = {context.copy().run(read) for owner, context in list(active_runs.values()) if owner is task}
    if len(values) > 1:
        raise ConfigurationError(
            f"task {task.name}: `self.{name}` cannot tell which run has started this thread; "
            "start the thread's function with `contextvars.copy_context().run`"
        )
    return values.pop() if values else read()
