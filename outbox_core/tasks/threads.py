"""Let a thread that a task has started read that run's context, which Python does not pass to a new thread."""

from __future__ import annotations

from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import RANDOM_UUID
from outbox_core.engine.model.cancellation import current_check
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.errors import ConfigurationError, StrictModeError
from outbox_core.tasks.origins import NamedRuns, Origin, current_origin, origin
from outbox_core.tasks.starting import pass_origin_to_threads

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
    pass_origin_to_threads(imports=True)
    key = object()
    active_runs[key] = (task, copy_context())
    try:
        with assigned(origin, Origin(key, task.name)):
            return body()
    finally:
        NamedRuns.ended += current_tenant.get() != DEFAULT_TENANT
        del active_runs[key]


def check_thread_tenant(checks: Checks, name: str, what: str) -> None:
    """Refuse to use the default tenant in a thread or greenlet that may be working for a named one.

    Call this only if the caller has named no tenant. Without `name`, the check's subject is the thread's task.
    The run that has started the thread fails too, because nothing else would tell it about an error in that thread.
    """
    if current_tenant.get(""):
        return
    own = current_origin()
    run = active_runs.get(own.run)
    if own.tenant is None or (own.tenant == DEFAULT_TENANT and (run or not _has_met_named_run(own))):
        return
    starter = f"task {own.task_name}" if own.task_name else "the running task"
    detail = f"{what} in a thread that lacks the tenant of {starter}"
    try:
        checks.fail(Check.TENANT_NOT_INHERITED, name or own.task_name, detail)
    except StrictModeError as error:
        if run:
            run[1].copy().run(checks.fail_run, error)
        raise


def _has_met_named_run(own: Origin) -> bool:
    tenants = {context.get(current_tenant, DEFAULT_TENANT) for _task, context in list(active_runs.values())}
    return bool(tenants - {DEFAULT_TENANT}) or NamedRuns.ended != own.named_runs


def check_thread_lookup(checks: Checks, task_id: object, tenant: object) -> None:
    """Like `check_thread_tenant`, before a call is found by its id. A random id has one call, whatever its tenant."""
    if tenant is None and not RANDOM_UUID.fullmatch(str(task_id)):
        check_thread_tenant(checks, "", "A task_id is looked up")


def _has_run(any_task: Any) -> bool:
    return current_check.get() is not None or any_task.app.current_task is not None


def tenant_in_run(task: Any) -> str:
    """Return the tenant of the caller's run. Raises ConfigurationError in a thread that has outlived its tenant's."""
    if tenant := current_tenant.get(""):
        return tenant
    tenant = value_in_run(task, current_tenant, "tenant")
    if current_origin().tenant not in {None, DEFAULT_TENANT, tenant}:
        raise _unknown_run(task, "tenant")
    return tenant


def value_in_run(task: Any, variable: ContextVar[_T], name: str) -> _T:
    """Return a variable's value for the caller's run. Raises ConfigurationError if that run cannot be determined."""
    return read_in_run(task, variable.get, name)


def read_in_run(task: Any, read: Callable[[], _T], name: str) -> _T:
    """Like `value_in_run`, for a function that reads variables and returns a hashable value."""
    if _has_run(task):
        return read()
    own = current_origin()
    if own.is_job and own.run:  # A job that has outlived its run does not belong to the next one.
        run = active_runs.get(own.run)
        return run[1].copy().run(read) if run else read()
    values = {context.copy().run(read) for owner, context in list(active_runs.values()) if owner is task}
    if len(values) > 1:
        raise _unknown_run(task, name)
    return values.pop() if values else read()


def _unknown_run(task: Any, name: str) -> ConfigurationError:
    return ConfigurationError(
        f"task {task.name}: `self.{name}` cannot tell which run has started this thread; "
        "start the thread's function with `contextvars.copy_context().run`"
    )
