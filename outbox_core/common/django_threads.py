"""Let a coroutine use the Django connections of its task's thread, which signal receivers and base classes prepare."""

# ruff: noqa: ANN401 - Django has no type annotations

from __future__ import annotations

import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from importlib import import_module
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from outbox_core.common.django_schemas import django_connections, proxy_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import Executor

_T = TypeVar("_T")


class _Shared(NamedTuple):
    """A task's thread, and the transaction that each of its connections was in when the coroutine began."""

    thread: threading.Thread
    executor: Executor
    transactions: dict[Any, SimpleNamespace]


_shared: ContextVar[_Shared | None] = ContextVar("outbox_connections", default=None)

_disregarded: ContextVar[tuple[object, ...]] = ContextVar("outbox_disregarded", default=())
"""The open `atomic()` blocks and MongoDB sessions that calls do not join."""


@contextmanager
def sharing_connections(executor: Executor) -> Iterator[None]:
    """Give the async ORM and `sync_to_async` of the block's coroutines to an executor that runs in this thread."""
    if (connections := django_connections()) is None:
        yield
        return
    sync = import_module("asgiref.sync")
    context = sync.ThreadSensitiveContext()
    sync.SyncToAsync.context_to_thread_executor[context] = executor
    shared = _Shared(threading.current_thread(), executor, {})
    with ExitStack() as stack:
        for variable, value in ((sync.SyncToAsync.thread_sensitive_context, context), (_shared, shared)):
            stack.callback(variable.reset, variable.set(value))
        # An enclosing `async_to_sync` must not get the calls, and a later one must not use the tasks' event loop.
        for local, name in ((sync.AsyncToSync.executors, "current"), (sync.SyncToAsync.threadlocal, "main_event_loop")):
            stack.callback(setattr, local, name, getattr(local, name, None))
            setattr(local, name, None)
        for connection in connections.all(initialized_only=True):
            connection.inc_thread_sharing()
            stack.callback(connection.dec_thread_sharing)
            state = SimpleNamespace(
                atomic_blocks=list(connection.atomic_blocks), session=getattr(connection, "session", None)
            )
            shared.transactions[connection] = state
        yield


@contextmanager
def task_connections() -> Iterator[None]:
    """Make the task's connections those of this coroutine. What outlives the block gets others, in the same schema."""
    shared = _shared.get()
    with ExitStack() as stack:
        for connection in shared.transactions if shared else ():
            django_connections()[connection.alias] = stack.enter_context(proxy_of(connection))
        yield


def orm_executor() -> Executor | None:
    """Return the executor for a coroutine's synchronous code that may use the ORM, or None without Django."""
    shared = _shared.get()
    return shared.executor if shared else None


def transaction_state(connection: Any) -> Any:
    """Return the `atomic_blocks` and `session` that enclose the caller. Those of a concurrent branch do not."""
    shared = _shared.get()
    if shared is None or shared.thread is threading.current_thread():
        return connection
    return shared.transactions.get(connection, connection)


def own_blocks(connection: Any) -> list[object]:
    """Return the `atomic()` blocks that enclose the caller. Those of a test never commit, so they do not count."""
    blocks = transaction_state(connection).atomic_blocks
    return [one for one in blocks if not getattr(one, "_from_testcase", False) and one not in _disregarded.get()]


@contextmanager
def disregarding_open_blocks() -> Iterator[None]:
    """Let only the `atomic()` blocks that are entered from now on enclose the caller."""
    connections = django_connections().all(initialized_only=True)
    blocks = [block for connection in connections for block in own_blocks(connection)]
    token = _disregarded.set((*_disregarded.get(), *blocks, *mongo_sessions()))
    try:
        yield
    finally:
        _disregarded.reset(token)


def mongo_sessions() -> list[Any]:
    """Return the sessions of the `atomic()` blocks of django-mongodb-backend that enclose the caller."""
    if "django_mongodb_backend" not in sys.modules or (connections := django_connections()) is None:
        return []
    states = [transaction_state(one) for one in connections.all(initialized_only=True) if one.vendor == "mongodb"]
    sessions = [getattr(state, "session", None) for state in states]
    return [session for session in sessions if session and session not in _disregarded.get()]


def connections_in_transaction() -> list[Any]:
    """Return the connections that are in an `atomic()` block, or have been taken out of autocommit mode."""
    connections = django_connections()
    return list(filter(_is_in_transaction, connections.all(initialized_only=True))) if connections else []


def _is_in_transaction(connection: Any) -> bool:
    driver = connection.connection  # Django changes the driver's mode first, and then its own.
    is_manual = driver is not None and (not connection.autocommit or getattr(driver, "autocommit", True) is False)
    return bool(connection.in_atomic_block or (is_manual and connection.settings_dict["AUTOCOMMIT"]))


def close_interrupted_connections(enclosing: list[Any]) -> None:
    """Close the connections that an exception has left in a query or a transaction, so that Django opens new ones.

    If `atomic()` is interrupted while it begins or ends, nothing commits again. The transactions of the `enclosing`
    connections began before the interrupted code, and are kept.
    """
    connections = django_connections()
    for one in connections.all(initialized_only=True) if connections else ():
        is_abandoned = one not in enclosing and _is_in_transaction(one)
        if is_abandoned:
            one.in_atomic_block, one.closed_in_transaction, one.atomic_blocks = False, False, []
        is_busy = one.vendor == "postgresql" and one.connection and not one.in_atomic_block and not one.is_usable()
        if is_busy:
            with suppress(one.Database.Error):
                one.connection.cancel()  # The query could otherwise commit after the code that handles the exception.
        if is_abandoned or is_busy:
            one.close()


def closing_connections(function: Callable[[], _T]) -> _T:
    """Call a function in a thread whose connections Celery does not close."""
    try:
        return function()
    finally:
        if (connections := django_connections()) is not None:
            connections.close_all()
