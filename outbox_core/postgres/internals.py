"""Patches and private names of psycopg and SQLAlchemy. Both libraries are optional."""

# ruff: noqa: ANN401, SLF001 - the libraries are optional, and these of their names are private

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from typing import Any


def cancel_queries_on(error: type[BaseException]) -> None:
    """Make psycopg 3 cancel a query that this exception interrupts, as it does for KeyboardInterrupt and SystemExit.

    Otherwise the query goes on, and keeps its locks. The patch is applied when the exception is created, because a
    task may import psycopg just before its query.
    """
    initialize = error.__init__

    def __init__(self: BaseException, *args: object) -> None:  # noqa: N807 - it becomes the method
        initialize(self, *args)
        _add_interruption(error)

    error.__init__ = __init__  # type: ignore[method-assign]


def cancel_queries_of_greenlets() -> None:
    """Like `cancel_queries_on`, for the exceptions with which the gevent pool ends a task.

    The pool creates its timeout before the task begins, so psycopg is imported now if it is installed.
    """
    if gevent := sys.modules.get("gevent"):
        with suppress(ImportError):
            import_module("psycopg")
        _add_interruption(gevent.Timeout)
        _add_interruption(gevent.GreenletExit)


def _add_interruption(error: type[BaseException]) -> None:
    module: Any = sys.modules.get("psycopg.connection")
    known = getattr(module, "_INTERRUPTED", None)  # A class in older versions, and a tuple in newer ones.
    if known and not issubclass(error, known):
        module._INTERRUPTED = (*known, error) if isinstance(known, tuple) else (known, error)


def sessions_using(driver: object) -> list[tuple[Any, Any]]:
    """Return each session that uses a driver's connection or is bound to it, with its SQLAlchemy connection.

    A session that is flushing is left out, because its objects cannot change until the flush has ended.
    """
    module = sys.modules.get("sqlalchemy.orm.session")
    sessions = [reference() for reference in module._sessions.valuerefs()] if module else []
    found = []
    for session in sessions:
        if session is None or session._flushing or not session.is_active:
            continue
        connection = next((one for one in _binds_of(session) if _driver_of(one) is driver), None)
        if connection is not None:
            found.append((session, connection))
    return found


def _binds_of(session: Any) -> list[Any]:
    """Return the engines and connections that a session has been given or has opened. It may be another thread's."""
    transaction = session.get_transaction()
    opened = list(transaction._connections) if transaction is not None else []
    by_model = getattr(session, "binds", {})  # Public since SQLAlchemy 2.1.
    return [*opened, session.bind, *list(by_model.values())]


def _driver_of(bind: Any) -> object:
    """Return the driver's connection, or None. Unlike `bind.connection`, this never reconnects or raises."""
    pooled = getattr(bind, "_dbapi_connection", None)
    adapted = getattr(pooled, "dbapi_connection", None)
    return getattr(adapted, "driver_connection", adapted)
