"""Every patch and private name of Celery and kombu that sending a task and reading its result need.

Each applies to all supported versions unless it names some. Check them when a new version is released.
"""

from __future__ import annotations

import gc
import inspect
import sys
from contextlib import contextmanager
from functools import cache, partial, wraps
from operator import methodcaller
from types import FunctionType
from typing import TYPE_CHECKING, Any

from billiard.einfo import ExceptionInfo
from celery import Celery, Task, _state
from celery.app import base, trace
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import Signature, _chain, _chord, chain, chunks, group, xmap, xstarmap
from celery.exceptions import Ignore
from celery.local import PromiseProxy, Proxy
from celery.result import AsyncResult, ResultBase, ResultSet
from celery.utils.functional import _regen
from celery.utils.imports import symbol_by_name
from kombu import serialization
from kombu.utils import json

from outbox_core.engine.run.running import assigned
from outbox_core.errors import ConfigurationError, StrictModeError
from outbox_core.tasks.current import current_inline_call
from outbox_core.tasks.waits import WatchedSocket

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from contextlib import AbstractContextManager

    from celery.backends.base import Backend
else:
    Backend = object


# Sending

TIME_LIMITS = ("time_limit", "soft_time_limit")

BINDING_ATTRIBUTES = frozenset({"_app", "abstract"})
"""The attributes that tie a task class to its app."""


def divert_send_task(app: Any, send: Callable[..., Any]) -> None:
    """Call `send` with the arguments that reach Celery's `send_task` for this app, beneath every override and patch.

    Applications and libraries override `send_task`, or wrap it on the class or the app, before or after `install`. Each
    of those ends by calling Celery's function, and has its own reference to it. So that function's code is replaced.
    For an app without an outbox, it runs a copy of the original.
    """
    _divert()
    app.outbox_send_task = send


def publisher(app: Any) -> Callable[..., Any]:
    """Return Celery's own `send_task` for an app."""
    return partial(_divert(), app)


def is_pooled_producer(app: Any, producer: object) -> bool:
    """Return whether a producer has been taken from the app's pool, as Celery's canvases do."""
    return producer in app.producer_pool._dirty


def _send_task(self: Any, /, *args: Any, **options: Any) -> Any:
    """This code runs with the globals of Celery's module."""
    return self.outbox_send_task(*args, **options)


@cache
def _divert() -> FunctionType:
    function = _celerys_function()
    original = FunctionType(function.__code__, function.__globals__, function.__name__, function.__defaults__)
    original.__kwdefaults__ = function.__kwdefaults__
    Celery.outbox_send_task = original
    vars(function)["__signature__"] = inspect.signature(original)
    function.__code__ = _send_task.__code__
    function.__defaults__ = None
    return original


def _celerys_function() -> FunctionType:
    """A patch that does not set `__wrapped__` hides the function, which still refers to its module's globals."""
    function = inspect.unwrap(Celery.send_task)
    if _is_celerys(function):
        return function  # type: ignore[no-any-return]
    for function in gc.get_referrers(vars(base)):
        if _is_celerys(function):
            return function  # type: ignore[no-any-return]
    raise ConfigurationError("Celery.send_task has been replaced; call install(app) before the code that does that")


def _is_celerys(function: object) -> bool:
    is_own = type(function) is FunctionType and function.__globals__ is vars(base)
    return is_own and function.__code__.co_qualname == "Celery.send_task"  # type: ignore[attr-defined]


def on_finalize(app: Any, register: Callable[[], object]) -> None:
    """Register tasks when Celery registers its own, because the application may still assign `app.Task`."""
    if app.finalized:
        register()
    else:
        app._pending.append(PromiseProxy(register))


def extend_flower() -> None:
    """If this process has imported Flower, give the tab to any Flower whose app has an outbox. Idempotent.

    Flower has no plug-in interface, and its configuration file belongs to the user.
    """
    flower = getattr(sys.modules.get("flower.app"), "Flower", None)
    if flower is None or hasattr(flower, "outbox_tab"):
        return
    original = flower.__init__

    @wraps(original)
    def create(self: Any, *args: Any, **options: Any) -> None:
        original(self, *args, **options)
        if hasattr(self.capp, "outbox"):
            symbol_by_name("outbox_core.flower:add_tab")(self)  # Every celery command imports Flower.

    flower.__init__ = create
    flower.outbox_tab = None


def after_purge(report: Callable[..., None]) -> None:
    """If this process is a celery command, call `report` with the options of `celery purge` when that has ended."""
    command = getattr(sys.modules.get("celery.bin.purge"), "purge", None)
    if command is None:
        return
    original = command.callback

    def purge(**options: Any) -> None:
        original(**options)
        report(**options)

    command.callback = purge


def default_options(task: Any) -> dict[str, Any]:
    """Return the options that `apply_async` takes from a task. Its time limits are read when it runs."""
    return {name: value for name, value in task._get_exec_options().items() if name not in TIME_LIMITS}


def sent_events(app: Any) -> Any:
    """Return the dispatcher through which ordinary calls send `task-sent`."""
    return app.amqp._event_dispatcher


def has_kombus_json() -> bool:
    """Return False if an application has registered its own serializer under the name json."""
    codec = serialization.registry._encoders.get("json")
    return codec is not None and codec.encoder is json.dumps


def serializer_name(content_type: str) -> str:
    """Return the name under which kombu has the serializer of a content type."""
    return str(serialization.registry.type_to_name[content_type])


def receivers_of(signal: Any, sender: object) -> list[Any]:
    """Return the functions that a signal would call for a sender."""
    return list(signal._live_receivers(sender))


def wrap_canvas(wrap: Callable[[Any], Any], wrap_chain: Callable[[Any], Any]) -> None:
    """Wrap the methods that send chains, groups and chords. Celery has no hook around a whole canvas."""
    _chain.run = wrap(wrap_chain(_chain.run))
    group.apply_async = wrap(group.apply_async)
    _chord.apply_async = wrap(_chord.apply_async)


def wrap_canvas_options(wrap: Callable[[Any], Any]) -> None:
    """Wrap the methods that give options to a canvas."""
    for kind in (_chain, group, _chord, chunks, xmap, xstarmap):
        kind.__init__ = wrap(kind.__init__)
        kind.set = wrap(kind.set)


def wrap_canvas_parts(
    wrap: Callable[[Any], Any], wrap_chord: Callable[[Any], Any], wrap_chunks: Callable[[Any], Any]
) -> None:
    """Wrap the methods that make a canvas a part of another, where Celery drops its options."""
    for kind in (Signature, _chain, group, _chord):
        kind.__or__ = wrap(kind.__or__)
    chain.__new__ = staticmethod(wrap(chain.__new__))
    _chain.__init__ = wrap(_chain.__init__)
    group.__init__ = wrap(group.__init__)
    _chord.__init__ = wrap_chord(_chord.__init__)
    chunks.group = wrap_chunks(chunks.group)


@cache
def choose_canvas_ids(new_id: Callable[[Any], str | None]) -> None:
    """Take the default ids of a canvas's tasks from `new_id`, unless it returns None for their app."""
    original_freeze = Signature.freeze
    original_run = _chord.run

    @wraps(original_freeze)
    def freeze(self: Any, _id: str | None = None, *args: Any, **options: Any) -> Any:
        if not _id and "task_id" not in self.options:
            _id = new_id(self._app or _state.get_current_app())
        return original_freeze(self, _id, *args, **options)

    @wraps(original_run)
    def run(self: Any, *args: Any, task_id: str | None = None, **options: Any) -> Any:
        return original_run(self, *args, task_id=task_id or new_id(self.app), **options)

    Signature.freeze = freeze
    _chord.run = run


def is_unread_generator(signatures: object) -> bool:
    """Return whether these are a group's members, from a generator that has not been consumed."""
    return isinstance(signatures, _regen) and not getattr(signatures, "_regen__done", True)


class Suspending(Ignore):
    """Ends a run that will continue later."""


@cache
def skip_tracebacks_of_suspensions() -> None:
    """Keep Celery's tracer from formatting and pickling a traceback that nothing shows, twice for each suspension."""

    def exception_info(exc_info: Any = None, internal: bool = False) -> Any:  # noqa: FBT001, FBT002 - billiard's
        if exc_info is not None or not isinstance(error := sys.exception(), Suspending):
            return ExceptionInfo(exc_info, internal)
        info = object.__new__(ExceptionInfo)
        info.type, info.exception, info.traceback, info.internal = Ignore, Ignore(*error.args), "", internal
        return info

    trace.ExceptionInfo = exception_info


# Apps


def unproxied(app: Any) -> Any:
    """Return the app behind `current_app`, which an unpickled signature has, or one that was made from a name."""
    return app._get_current_object() if isinstance(app, Proxy) else app


def all_apps() -> list[Any]:
    """Return the apps of this process. Celery has no public list."""
    return list(_state._get_active_apps())


def default_app() -> Any:
    """Return the app of the threads that have no current one, or None."""
    return _state.default_app


def registered_tasks(app: Any) -> Any:
    """Return an app's task registry. `app.tasks` would finalize the app."""
    return app._tasks


def change_class(instance: object, cls: type) -> None:
    """Give a task, registry, backend or control that Celery has created already a subclass of its class."""
    instance.__class__ = cls


# Tasks


def add_attributes(step: object) -> None:
    """Give every task `step`, `request.scheduled_for` and a strict `retry`, and Celery's results `duplicate`."""
    Task.step = step
    AsyncResult.duplicate = None
    Context.__getattr__ = _missing_attribute
    _extend_retry()


@cache
def _extend_retry() -> None:
    """Let no task retry a StrictModeError. An ordinary task keeps its own class, so Celery's method is replaced."""
    original = Task.retry

    @wraps(original)
    def retry(self: Task, *args: Any, **options: Any) -> Any:
        raise_strict_error(options)
        return original(self, *args, **options)

    Task.retry = retry


def raise_strict_error(retry_options: Mapping[str, Any]) -> None:
    """Raise the cause of a retry if that is a StrictModeError, because the same code would fail again."""
    if isinstance(cause := retry_options.get("exc") or sys.exception(), StrictModeError):
        raise cause


def add_async_methods(of_results: Iterable[Callable[..., Any]], of_signatures: Iterable[Callable[..., Any]]) -> None:
    """Give functions as methods to every result and signature. Celery creates them with its own classes."""
    for cls, methods in ((ResultBase, of_results), (Signature, of_signatures)):
        for method in methods:
            setattr(cls, method.__name__, method)


@cache
def wrap_result_revoke(wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Wrap the `revoke` of every result and set of results, once. Celery gives `control.revoke` only their ids."""
    for cls in (AsyncResult, ResultSet):
        cls.revoke = wrap(cls.revoke)


@cache
def filter_result_states(accept: Callable[[Any, Any], Any]) -> None:
    """Pass each result, and each state that its backend gives it, to a function that returns the state to use.

    Code that does not import Celery gives a result its state with the new method `outbox_set_state`.
    """
    original = AsyncResult._maybe_set_cache

    @wraps(original)
    def set_state(self: Any, meta: Any) -> Any:
        return original(self, accept(self, meta))

    AsyncResult._maybe_set_cache = AsyncResult.outbox_set_state = set_state


@cache
def extend_current_task(running: Callable[[], Any]) -> None:
    """Let `celery.current_task` fall back to the task that `running` returns. Celery keeps it for each thread."""
    stack = _state._task_stack
    own: Any = type(stack)
    top = property(lambda self: own.top.fget(self) or running())
    change_class(stack, type(own.__name__, (own,), {"top": top}))


def _missing_attribute(_request: object, name: str) -> None:
    """A class attribute would take the header `scheduled_for` out of `request.headers`, and so out of a retry."""
    if name != "scheduled_for":
        raise AttributeError(f"'Context' object has no attribute {name!r}")


def wrap_replace(wrap: Callable[[Any], Any]) -> None:
    """Wrap `replace` of every task, including ordinary ones."""
    Task.replace = wrap(Task.replace)


thread_request = methodcaller("_get_request")
"""Returns the request that Celery keeps for a task in this thread."""


@contextmanager
def as_current_task(task: Any, request: Any) -> Iterator[None]:
    """Make a task and a request current in this thread, as Celery's tracer does."""
    _state._task_stack.push(task)
    task.request_stack.push(request)
    try:
        yield
    finally:
        task.request_stack.pop()
        _state._task_stack.pop()


def is_decorator_option(cls: type, name: str) -> bool:
    """Return whether an attribute of a task's class was passed to `@app.task`."""
    return any(vars(base).keys() >= {name, "_decorated"} for base in cls.__mro__)


def body_name(task: Any) -> str:
    """Return the attribute with a task's own function. Celery adds `autoretry_for` around `run`."""
    return "_orig_run" if hasattr(task, "_orig_run") else "run"


def wrap_inside_autoretry(task: Any, wrap: Callable[[Callable[..., Any]], Callable[..., Any]]) -> None:
    """Wrap the function that a task's `autoretry_for` calls, unless it has none or that was done already."""
    function = getattr(task, "_orig_run", None)
    if function is not None and getattr(function, "outbox_wrapped", False) is not True:
        wrapped = wrap(function)
        vars(wrapped)["outbox_wrapped"] = True
        task._orig_run = wrapped


def autoretry_limit(task: Any) -> int | None:
    """Return the `max_retries` that applies to a task's `autoretry_for`. None means no limit."""
    given = getattr(task, "override_max_retries", getattr(task, "retry_kwargs", {}).get("max_retries"))
    limit: int | None = task.max_retries if given is None else given
    return limit


def pydantic_cell(function: Callable[..., Any], name: str = "task_fun") -> Any:
    """Return the cell in which Celery's wrapper for `pydantic=True` keeps a variable, or None if there is none."""
    wrapper: Any = getattr(function, "__func__", function)
    names = getattr(getattr(wrapper, "__code__", None), "co_freevars", ())
    return wrapper.__closure__[names.index(name)] if "task_fun" in names and name in names else None


def protect_request_stacks() -> None:
    """Do as a worker does. Otherwise a task that overrides `__call__` gets a copy of its request."""
    from celery.app import trace  # noqa: PLC0415 - a sender does not need the tracer

    trace._install_stack_protection()


# Results


def wrap_backends(app: Any, wrap: Callable[[Any], Any]) -> None:
    """Pass an app's backends through `wrap`, in all threads. Reading `app.backend` would load the configuration."""
    create = app._get_backend
    app._get_backend = lambda: wrap(create())
    if app._backend is not None:
        wrap(app.backend)


def using_backend(app: Any, backend: Any) -> AbstractContextManager[Any]:
    """Give an app another backend during a block, in all threads."""
    from unittest import mock  # noqa: PLC0415 - only tests do this

    return mock.patch.object(app, "_backend_cache", backend)


def redis_client(backend: Any, params: Mapping[str, Any]) -> Any:
    """Return a new client for a Redis backend, which connects on first use. This also serves Sentinel."""
    client = backend._create_client(**params)
    watch_redis_pool(client.connection_pool)
    return client


def forget_read_states(backend: Any, task_id: str) -> None:
    """Drop the states of a task that a backend keeps in memory."""
    backend._cache.pop(task_id, None)
    while backend._pending_messages.get(task_id):
        backend._pending_messages.take(task_id)


def has_own_redis_commands(backend: Any) -> bool:
    """Return whether an application's subclass of the Redis backend changes how values are read or written."""
    original = type(backend).__bases__[-1]
    names = ("get", "set", "_set", "store_result", "_store_result")
    return not all(getattr(original, name).__module__.startswith("celery.backends.") for name in names)


def is_awaited(result: Any) -> bool:
    """Return whether a result is one whose value this process does not have yet."""
    return not getattr(result, "_cache", True)


def keep_result(result: Any, meta: Any) -> None:
    """Give an AsyncResult its value, as Celery's backends do."""
    result._maybe_set_cache(meta)


class FailureHooks(Backend):
    """Gives public names to the methods through which any backend passes on a failure."""

    def fail_chain(self, fail: Callable[[], None], chain: Any, error: BaseException) -> None:
        """Call `fail`, which stores the error for the rest of a chain."""
        raise NotImplementedError

    def calling_error_links(self) -> AbstractContextManager[None]:
        """Return the context in which error links are called."""
        raise NotImplementedError

    def _fail_chain(self, chain: Any, exc: BaseException, *args: Any, **options: Any) -> None:
        self.fail_chain(partial(super()._fail_chain, chain, exc, *args, **options), chain, exc)

    def _call_task_errbacks(self, request: Any, exc: BaseException, traceback: Any) -> None:
        with self.calling_error_links(), _identifying_error_links(request):
            super()._call_task_errbacks(request, exc, traceback)


@contextmanager
def _identifying_error_links(request: Any) -> Iterator[None]:
    """Set `current_inline_call` as Celery's loop reaches each error link. It has no hook around a single link."""
    if not isinstance(request, Context):  # A worker's main process has a read-only request, and runs no task.
        yield
        return
    links = request.errbacks
    outer = current_inline_call.get()

    def identified() -> Iterator[Any]:
        request.errbacks = links  # The callbacks get this request.
        for index, link in enumerate(links):
            current_inline_call.set((*outer, "link_error", str(request.id), str(index)))
            yield link

    request.errbacks = identified()
    try:
        with assigned(current_inline_call, outer):
            yield
    finally:
        request.errbacks = links


class KeyValueHooks(KeyValueStoreBackend):
    """Gives public names to the methods that Celery's own key-value backends override."""

    def write_result(self, task_id: Any, result: Any, state: str, *args: Any, **options: Any) -> Any:
        """Store a result under its key."""
        return super()._store_result(task_id, result, state, *args, **options)

    def read_result(self, task_id: Any) -> Any:
        """Return a task's state and result."""
        raise NotImplementedError

    def remove_result(self, task_id: Any) -> None:
        """Remove a result's key."""
        super()._forget(task_id)

    def result_fields(self, result: Any, state: str, traceback: Any, request: Any, **options: Any) -> Any:
        """Return what is stored for a result."""
        return super()._get_result_meta(result, state, traceback, request, **options)

    def wait_with(self, result: Any, metas: Callable[[], Iterable[tuple[Any, Any]]]) -> None:
        """Give an AsyncResult its value, as Celery's backends do."""
        self._ensure_not_eager()
        for _task_id, meta in metas():
            keep_result(result, meta)

    def _store_result(self, *args: Any, **options: Any) -> Any:
        return self.write_result(*args, **options)

    def _get_task_meta_for(self, task_id: Any) -> Any:
        return self.read_result(task_id)

    def _forget(self, task_id: Any) -> None:
        self.remove_result(task_id)

    def _get_result_meta(self, *args: Any, **options: Any) -> Any:
        return self.result_fields(*args, **options)


# Watched sockets


def watch_connection(connection: Any) -> None:
    """Make an unopened kombu connection to Redis or RabbitMQ use a `WatchedSocket` for each of its sockets."""
    connection.create_transport = partial(_watched_transport, connection.create_transport)


def _watched_transport(create: Callable[[], Any]) -> Any:
    transport = create()
    if transport.driver_type == "redis":
        transport.Channel = _mixed(_WatchedRedisChannel, transport.Channel)
    elif transport.driver_name == "py-amqp":
        transport.Connection = _mixed(_WatchedAMQP, transport.Connection)
    return transport


def _mixed(mixin: type, base: type) -> type:
    return type(base.__name__, (mixin, base), {})


def watch_redis_pool(pool: Any) -> None:
    """Make a pool of redis-py that has no connections yet use watched sockets, also for its Sentinels.

    A Sentinel that fails is not tried again, because the next one can answer. Redis-py 8 would try it ten times.
    """
    pool.connection_class = _mixed(_WatchedRedis, pool.connection_class)
    manager = getattr(pool, "sentinel_manager", None)
    if manager is None:
        return
    for sentinel in manager.sentinels:
        watch_redis_pool(sentinel.connection_pool)
        options = sentinel.connection_pool.connection_kwargs
        for name in {"socket_timeout", "socket_connect_timeout"} - manager.sentinel_kwargs.keys():
            options[name] = pool.connection_kwargs.get(name)
        if "retry" not in manager.sentinel_kwargs:
            options["retry"] = None


class _WatchedRedisChannel:
    """Mixed into kombu's Redis channel."""

    def _get_pool(self, *args: Any, **options: Any) -> Any:
        pool = super()._get_pool(*args, **options)  # type: ignore[misc]
        watch_redis_pool(pool)
        return pool


class _WatchedRedis:
    """Mixed into redis-py's connection."""

    def _connect(self) -> WatchedSocket:
        return WatchedSocket(super()._connect())  # type: ignore[misc]


class _WatchedAMQP:
    """Mixed into py-amqp's connection."""

    watched_socket: WatchedSocket

    def Transport(self, *args: Any, **options: Any) -> Any:  # noqa: N802 - py-amqp's name
        """Return a transport that reads and writes through `watched_socket` once it has connected."""
        transport = super().Transport(*args, **options)  # type: ignore[misc]
        transport._setup_transport = partial(self._set_up_watched, transport, transport._setup_transport)
        return transport

    def _set_up_watched(self, transport: Any, set_up: Callable[[], None]) -> None:
        """Py-amqp leaves its timeouts to the kernel, so they apply neither under gevent nor within a frame."""
        set_up()
        if transport.read_timeout and transport.write_timeout:
            transport.sock.settimeout(max(transport.read_timeout, transport.write_timeout))
        self.watched_socket = WatchedSocket(transport.sock)
        transport._write = self.watched_socket.sendall
        transport._quick_recv = self.watched_socket.recv
