"""Savepoints in a caller's transaction. An ORM makes its own, so that its objects and commit hooks are undone too."""

# ruff: noqa: ANN401 - Django and SQLAlchemy are optional

from __future__ import annotations

import sys
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

from outbox_core.common.user_code import is_loaded_instance
from outbox_core.engine.run.running import assigned
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.postgres.callers import async_caller_of, caller_of, greenlets
from outbox_core.postgres.internals import sessions_using

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

    from outbox_core.common.libraries import LibraryProblem
    from outbox_core.postgres.callers import Caller

_BEGIN = "SAVEPOINT outbox_once"
_RELEASE = "RELEASE SAVEPOINT outbox_once"
_ROLL_BACK = "ROLLBACK TO SAVEPOINT outbox_once"

_open_blocks: dict[int, list[object]] = {}
"""The open `_exclusive` blocks of each session or connection by its id, outermost first."""

_enclosing_blocks: ContextVar[tuple[object, ...]] = ContextVar("outbox_savepoints", default=())


@contextmanager
def savepoint(session: Any) -> Iterator[None]:
    """Undo the block's writes if it raises. Raises InvalidInputError outside a PostgreSQL transaction."""
    caller = caller_of(session)
    users = _other_sessions(session, caller)
    with _nested_in_sessions(users), _savepoint(session, caller), _undoing_idle_sessions(users):
        yield


@contextmanager
def _savepoint(session: Any, caller: Caller) -> Iterator[None]:
    if caller.owner is not None:
        with _nested(session) if hasattr(session, "begin_nested") else _atomic(caller.owner):
            yield
        return
    caller.run(_BEGIN, ())
    try:
        yield
    except BaseException:
        with suppress(*caller.errors):  # The transaction then cannot commit.
            caller.run(_ROLL_BACK, ())
            caller.run(_RELEASE, ())
        raise
    caller.run(_RELEASE, ())


@asynccontextmanager
async def async_savepoint(session: Any) -> AsyncIterator[None]:
    """Like `savepoint`, for an asynchronous session. Raises InvalidInputError if a concurrent block is using it."""
    with _exclusive(session):  # Finding the connection may already send SQL.
        caller = await async_caller_of(session)
        with _exclusive(caller.driver):  # Several sessions can share it.
            users = _other_sessions(session, caller)
            async with AsyncExitStack() as stack:
                if users:
                    await _enter_in_greenlet(stack, _nested_in_sessions(users))
                await stack.enter_async_context(_async_savepoint(session, caller))
                if users:
                    await _enter_in_greenlet(stack, _undoing_idle_sessions(users))
                yield


async def _enter_in_greenlet(stack: AsyncExitStack, block: Any) -> None:
    """Enter and later leave a block of SQLAlchemy's synchronous code that may send SQL on an asynchronous driver."""
    await greenlets().greenlet_spawn(block.__enter__)
    stack.push_async_exit(partial(greenlets().greenlet_spawn, block.__exit__))


def _other_sessions(session: Any, caller: Caller) -> list[tuple[Any, Any]]:
    """Return the SQLAlchemy sessions behind a connection, whose objects the connection's savepoint would not undo."""
    if is_loaded_instance(getattr(session, "sync_session", session), "sqlalchemy.orm", "Session"):
        return []
    if "sqlalchemy.orm.session" in sys.modules and (problem := _sqlalchemy_problem()):
        if is_loaded_instance(caller.owner, "sqlalchemy.engine", "Connection"):
            raise ConfigurationError("; ".join(problem))
        return []  # The application uses SQLAlchemy for other connections.
    return sessions_using(caller.driver)


@cache
def _sqlalchemy_problem() -> LibraryProblem | None:
    from outbox_core.common.libraries import library_problem  # noqa: PLC0415 - a sender does not load it

    return library_problem("sqlalchemy")


@contextmanager
def _nested_in_sessions(users: list[tuple[Any, Any]]) -> Iterator[None]:
    """Give a savepoint to each session that is in a transaction."""
    begun = [(session, connection) for session, connection in users if session.in_transaction()]
    for session, connection in begun:  # What was added earlier must precede every savepoint.
        session.connection({"bind": connection})
        session.flush()
    with ExitStack() as stack:
        for session, connection in begun:
            stack.enter_context(_nested(session))
            session.connection({"bind": connection})  # A session sends SAVEPOINT only when it needs the connection.
        yield


@contextmanager
def _undoing_idle_sessions(users: list[tuple[Any, Any]]) -> Iterator[None]:
    """If the block raises, roll back the sessions that have begun in it. They hold nothing but its changes."""
    idle = [session for session, _connection in users if not session.in_transaction()]
    try:
        yield
    except BaseException:
        for session in idle:
            session.rollback()
        raise


@contextmanager
def _exclusive(connection: object) -> Iterator[None]:
    """Allow only nested blocks, because rolling back a savepoint also undoes all later ones."""
    enclosing = _enclosing_blocks.get()
    blocks = _open_blocks.setdefault(id(connection), [])
    if blocks and blocks[-1] not in enclosing:
        raise InvalidInputError(
            "arun_once: another call is running on this connection; "
            "await the calls one after another, or give each its own connection"
        )
    block = object()
    blocks.append(block)
    try:
        with assigned(_enclosing_blocks, (*enclosing, block)):
            yield
    finally:
        blocks.remove(block)
        if not blocks:
            del _open_blocks[id(connection)]


@asynccontextmanager
async def _async_savepoint(session: Any, caller: Caller) -> AsyncIterator[None]:
    if caller.owner is not None:
        with ExitStack() as release:
            async with session.begin_nested():
                yield
                release.enter_context(_without_commit_hooks(getattr(session, "sync_session", None)))
        return
    await caller.arun(_BEGIN, ())
    try:
        yield
    except BaseException:
        with suppress(*caller.errors):
            await caller.arun(_ROLL_BACK, ())
            await caller.arun(_RELEASE, ())
        raise
    await caller.arun(_RELEASE, ())


@contextmanager
def _nested(session: Any) -> Iterator[None]:
    with ExitStack() as release, session.begin_nested():
        yield
        release.enter_context(_without_commit_hooks(session))


@contextmanager
def _without_commit_hooks(session: Any) -> Iterator[None]:
    """A SQLAlchemy session also calls them when it releases a savepoint, although nothing has committed then."""
    if not is_loaded_instance(session, "sqlalchemy.orm", "Session"):
        yield
        return
    events = session.dispatch
    session.dispatch = _OtherEvents(events)
    try:
        yield
    finally:
        session.dispatch = events


class _OtherEvents:
    """The events of one SQLAlchemy session, except for those of a commit."""

    def __init__(self, events: Any) -> None:
        self._events = events

    def __getattr__(self, name: str) -> Any:
        return getattr(self._events, name)

    def before_commit(self, _session: object) -> None:
        pass

    after_commit = before_commit


def _atomic(connection: Any) -> Any:
    transaction = import_module("django.db.transaction")
    if transaction.get_connection(connection.alias).connection is not connection.connection:
        raise InvalidInputError("session: it is not this thread's connection in `django.db.connections`")
    return transaction.atomic(connection.alias)
