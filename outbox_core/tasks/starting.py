"""Wrap the functions that start threads, greenlets and the jobs of pools, so that those know their `Origin`."""

from __future__ import annotations

import inspect
import os
import sys
from contextlib import nullcontext
from contextvars import Context, copy_context
from functools import cache, partial, wraps
from importlib import import_module
from threading import Thread, current_thread, get_ident
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.background import OutboxThread
from outbox_core.engine.model.causes import CAUSE, SOURCE, UNDOING, current_cause
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.tasks.origins import NOBODY, Origin, new_origin, origin, works_for_tenant

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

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
