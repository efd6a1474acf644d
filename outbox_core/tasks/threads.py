"""Tell a thread, a greenlet or a pool's job about the code that has started it.

Python gives them an empty context. A job works for its submitter, so it gets the submitter's tenant and tags until it
ends. A thread or a greenlet may go on to work for other tenants, as one that reads a queue does, so it gets only an
`Origin`. Neither gets a transaction. `pass_origin_to_threads` wraps the functions that start them, to pass all this on.

A thread that a task has started can also read that run's context, with `value_in_run`.
"""

from __future__ import annotations

import inspect
import os
import sys
from contextlib import nullcontext
from contextvars import Context, ContextVar, copy_context
from functools import cache, partial, wraps
from importlib import import_module
from threading import Thread, current_thread, get_ident, main_thread
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from outbox_core.common.background import OutboxThread
from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import RANDOM_UUID
from outbox_core.common.tags import read_tags, traced_entries
from outbox_core.engine.model.cancellation import current_check
from outbox_core.engine.model.causes import CAUSE, SOURCE, UNDOING, current_cause
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.errors import ConfigurationError, StrictModeError
from outbox_core.tasks.current import current_attempt, current_step

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.common.checks import Checks

_MAPS = ("map", "map_async", "imap", "imap_unordered", "apply_async")
_POOLS: dict[str, dict[str, tuple[str, ...]]] = {
    "concurrent.futures.thread": {"ThreadPoolExecutor": ("submit",)},
    "concurrent.futures.process": {"ProcessPoolExecutor": ("submit",)},
    "concurrent.futures": {"Future": ("add_done_callback",)},
    "multiprocessing.pool": {"Pool": (*_MAPS, "starmap", "starmap_async")},
    "billiard.pool": {"Pool": (*_MAPS, "starmap", "starmap_async")},
    "gevent.pool": {"Group": ("spawn",), "GroupMappingMixin": (*_MAPS, "apply")},
    "gevent.threadpool": {"ThreadPool": ("spawn",)},
}
"""For each module and class, the methods whose first argument is a function that runs elsewhere."""
_PROCESS_POOLS = (
    "concurrent.ProcessPoolExecutor",
    "concurrent.InterpreterPoolExecutor",
    "multiprocessing.Pool",
    "billiard.Pool",
)
_CALLBACKS = ("callback", "error_callback")

_T = TypeVar("_T")

active_runs: dict[object, tuple[Any, Context]] = {}
"""The task and the context of each run that is in progress in this process, by the key in its `Origin`."""


class Origin(NamedTuple):
    """The code that has started a thread, a greenlet or a job."""

    run: object = None
    """The key of its run, if it had one."""
    task_name: str = ""
    """The name of that run's task."""
    is_job: bool = False
    is_of_step: bool = False
    """Whether it was inside a step. What a step starts is the step's work."""
    tenant: str | None = None
    """Its tenant, or that of the code that has started it in turn. The application's own code has none."""
    tags: Mapping[str, str] | None = None
    """The tags that its calls inherit."""
    named_runs: int = 0
    """The value that `NamedRuns.ended` had."""


class NamedRuns:
    """Counts the runs of named tenants in this process, so that a thread can tell whether it has met one."""

    ended = 0


NOBODY = Origin()
"""The origin of the application's own code."""

origin: ContextVar[Origin] = ContextVar("outbox_origin")

acting_for_tags: ContextVar[Mapping[str, str] | None] = ContextVar("outbox_tags", default=None)
"""The tags that new calls inherit instead of the running task's, as when one of the outbox's tasks calls an undo."""


def current_origin() -> Origin:
    """Return what has started the current code.

    A thread without a known origin may work for any run beside it, unless it is the main thread or a daemon, such as
    one that sends a heartbeat. So may a bare greenlet, in which gevent calls the links of another.
    """
    thread = current_thread()
    found: Origin | None = origin.get(getattr(thread, "outbox_origin", None))
    if found is None or found is NOBODY:
        greenlet = sys.modules.get("greenlet")
        is_callback = greenlet and type(own := greenlet.getcurrent()) is greenlet.greenlet and own.parent is not None
        is_applications = (found or thread.daemon or thread is main_thread()) and not is_callback
        found = NOBODY if is_applications else Origin(tenant=DEFAULT_TENANT, named_runs=NamedRuns.ended)
    return found._replace(is_of_step=True) if current_step.get() else found


def works_for_tenant() -> bool:
    """Return whether the current code, or that which has started it, is known to work for a tenant."""
    known: Origin = origin.get(getattr(current_thread(), "outbox_origin", NOBODY))
    return bool(current_tenant.get("") or known.tenant)


def inherited_tags() -> Mapping[str, str]:
    """Return the tags that the running task passes on. A batch function is not the run of one call, so it has none."""
    if (tags := acting_for_tags.get()) is not None:
        return tags
    if attempt := current_attempt.get():
        return read_tags(traced_entries(attempt.run.effect.trace))
    own = origin.get(NOBODY)
    return (own.tags or {}) if own.is_job and current_tenant.get("") else {}


def new_origin(*, is_job: bool) -> Origin:
    """Return the origin of what the current code starts."""
    own = current_origin()
    if tenant := current_tenant.get(""):
        return own._replace(is_job=is_job, tenant=tenant, tags=inherited_tags(), named_runs=NamedRuns.ended)
    return own._replace(is_job=is_job)


class _Submitter(NamedTuple):
    """What a job gets. It can be pickled for another process."""

    origin: Origin
    tenant: str | None
    cause: Mapping[str, str]
    pid: int
    thread_id: int

    def bind(self, run: Callable[..., Any], function: object) -> object:
        """Return a function that calls this one through `run`. An optional callback may be None."""
        return None if function is None else partial(run, self, function)


def pass_origin_to_threads(*, imports: bool = False) -> None:
    """Wrap the functions that start work elsewhere, in the modules that are loaded.

    With `imports`, also load those that a task may import just before it uses them.
    """
    _wrap_threads()
    for module in _POOLS:
        if module in sys.modules or (imports and (not module.startswith("gevent") or "gevent" in sys.modules)):
            _wrap_pools(module)


@cache
def _wrap_threads() -> None:
    start = Thread.start

    @wraps(start)
    def start_with_origin(thread: Any) -> None:
        if isinstance(thread, OutboxThread) or type(thread).__module__.startswith("anyio."):
            thread.outbox_origin = NOBODY  # Whoever gives it work also passes a context.
        elif works_for_tenant() or origin.get(None) is not None:
            thread.outbox_origin = new_origin(is_job=False)
        if getattr(sys.flags, "thread_inherit_context", False):
            _applications_context().run(start, thread)
        else:
            start(thread)

    Thread.start = start_with_origin  # type: ignore[method-assign,assignment]


def _applications_context() -> Context:
    """Return a copy of the current context without the outbox's variables."""
    context = Context()
    for variable, value in copy_context().items():
        if not variable.name.startswith("outbox_"):
            context.run(variable.set, value)
    return context


@cache
def _wrap_pools(module: str) -> None:
    for name, methods in _POOLS[module].items():
        pool = getattr(import_module(module), name)
        for method in methods:
            setattr(pool, method, _passing_origin(getattr(pool, method)))
    if module == "gevent.pool":
        import_module("gevent").Greenlet.add_spawn_callback(_pass_to_greenlet)


def _pass_to_greenlet(greenlet: Any) -> None:
    if greenlet.gr_context is None and works_for_tenant():
        greenlet.gr_context = Context()
        greenlet.gr_context.run(origin.set, new_origin(is_job=False))


def _passing_origin(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a pool's method, so that the function and the callbacks that it is given run on behalf of its caller."""
    names = list(inspect.signature(method).parameters)[1:]
    runners = {name: _run_callback for name in _CALLBACKS if name in names}
    runners[names[0]] = _run_callback if method.__name__ == "add_done_callback" else _run_job

    @wraps(method)
    def submit(pool: Any, /, *args: Any, **kwargs: Any) -> Any:
        tenant = current_tenant.get(None)
        if tenant is None and not _is_in_this_process(pool.__class__):  # The other one would have to import the outbox.
            return method(pool, *args, **kwargs)
        cause = {name: value for name, value in current_cause.get().items() if name in {CAUSE, SOURCE, UNDOING}}
        submitter = _Submitter(new_origin(is_job=True), tenant, cause, os.getpid(), get_ident())
        given = list(args)
        for name, run in runners.items():
            if (index := names.index(name)) < len(given):
                given[index] = submitter.bind(run, given[index])
            elif name in kwargs:
                kwargs[name] = submitter.bind(run, kwargs[name])
        return method(pool, *given, **kwargs)

    return submit


@cache
def _is_in_this_process(pool: type) -> bool:
    names = {f"{one.__module__.partition('.')[0]}.{one.__name__}" for one in pool.__mro__}
    return names.isdisjoint(_PROCESS_POOLS) or any(name.endswith(".ThreadPool") for name in names)


def _run_job(submitter: _Submitter, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    if submitter.thread_id != get_ident():  # A pool's own thread does not work for the code that has started it.
        vars(current_thread())["outbox_origin"] = NOBODY
    run = partial(_run_callback, submitter, function, *args, **kwargs)
    # A forked process has the context of the code that has started it.
    return run() if submitter.pid == os.getpid() else _applications_context().run(run)


def _run_callback(submitter: _Submitter, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    own = submitter.origin
    if own.run and own.run is origin.get(NOBODY).run and current_tenant.get(""):  # The submitter calls it itself.
        return function(*args, **kwargs)
    tenant = assigned(current_tenant, submitter.tenant) if submitter.tenant else nullcontext()
    with tenant, assigned(origin, own), assigned(current_cause, submitter.cause):
        return function(*args, **kwargs)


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
