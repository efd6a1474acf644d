"""Find the driver's connection in a caller's session, check its state and run statements on it."""

# ruff: noqa: ANN401 - Django, SQLAlchemy, psycopg2 and asyncpg are optional

from __future__ import annotations

import sys
from contextlib import contextmanager
from importlib import import_module
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.library_errors import explaining_missing_names
from outbox_core.common.sql_sessions import unscoped
from outbox_core.common.user_code import is_loaded_instance
from outbox_core.errors import InvalidInputError, UnreachableError
from outbox_core.postgres.database import summary
from outbox_core.postgres.driver import Status

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

MUST_AWAIT = (
    "session: it is asynchronous; pass it to `await task.aapply_async(args, session=session)` or "
    "`await outbox.asignal(..., session=session)`, or call inside `async with outbox.using(session)`"
)
_OUTSIDE = (
    "it is outside a transaction (autocommit); use `with connection.transaction():`, Django's `transaction.atomic()` "
    "or an isolation level other than AUTOCOMMIT"
)
FAILED = "it is closed, or its transaction has failed"


class Address(NamedTuple):
    """Where a connection leads, as its owner spelled it."""

    host: str
    port: int
    database: str
    user: str


class Caller:
    """A caller's psycopg connection. `owner` is the SQLAlchemy or Django connection that holds it, if any."""

    def __init__(self, driver: Any, owner: Any = None) -> None:
        self.driver = driver
        self.owner = owner
        self._prepare: bool | None = False

    def allow_prepared(self) -> None:
        """Let psycopg prepare statements as the caller has configured it. A transaction pooler may not keep them."""
        self._prepare = None

    def is_direct(self, backend_pid: int) -> bool:
        """Return whether this is a psycopg connection to that backend. A pooler reports a process id of its own."""
        return (
            is_loaded_instance(self.driver, "psycopg", "BaseConnection") and self.driver.info.backend_pid == backend_pid
        )

    @property
    def errors(self) -> tuple[type[Exception], ...]:
        """What `run` and `arun` raise."""
        return (sys.modules["psycopg"].Error,)

    @property
    def address(self) -> Address:
        """The address that the driver connected to."""
        info = self.driver.info
        return Address(info.host, info.port, info.dbname, info.user)

    def _state(self) -> tuple[int, bool]:
        """Return the transaction's status, and whether the connection is in autocommit mode."""
        return self.driver.pgconn.transaction_status, self.driver.autocommit

    def require_transaction(self, what: str = "session") -> None:
        """Raise InvalidInputError unless the next statement would be part of a transaction that can commit."""
        status, autocommit = self._state()
        if status in (Status.UNKNOWN, Status.INERROR):
            raise InvalidInputError(f"{what}: {FAILED}")
        if status == Status.IDLE and autocommit:
            raise InvalidInputError(f"{what}: {_OUTSIDE}")

    def run(self, statement: str, values: Sequence[str], *, fetch: bool = False) -> Any:
        """Run a statement with `%s` placeholders. With `fetch`, return its first row."""
        psycopg = sys.modules["psycopg"]
        cursor = psycopg.Cursor(self.driver, row_factory=psycopg.rows.tuple_row)
        cursor.execute(statement, values, prepare=self._prepare)
        return cursor.fetchone() if fetch else None

    async def arun(self, statement: str, values: Sequence[str], *, fetch: bool = False) -> Any:
        """Like `run`, for an asynchronous driver."""
        psycopg = sys.modules["psycopg"]
        cursor = psycopg.AsyncCursor(self.driver, row_factory=psycopg.rows.tuple_row)
        await cursor.execute(statement, values, prepare=self._prepare)
        return await cursor.fetchone() if fetch else None

    def failed(self, error: BaseException) -> BaseException:
        """Tell the owner that a statement has failed, as its own would. Return the driver's error."""
        if _is_django(self.owner):
            self.owner.errors_occurred = True
            if self.owner.in_atomic_block:
                self.owner.needs_rollback = True
        elif self.owner is not None and not self.owner.dialect.is_async and self.driver.closed:
            self.owner.invalidate(error)
        return error


class _Psycopg2(Caller):
    @property
    def errors(self) -> tuple[type[Exception], ...]:
        return (sys.modules["psycopg2"].Error,)

    def _state(self) -> tuple[int, bool]:
        return self.driver.get_transaction_status(), self.driver.autocommit

    def run(self, statement: str, values: Sequence[str], *, fetch: bool = False) -> Any:
        with self.driver.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor) as cursor:
            cursor.execute(statement, values)
            return cursor.fetchone() if fetch else None


class _AsyncPsycopg(Caller):
    def run(self, statement: str, values: Sequence[str], *, fetch: bool = False) -> Any:
        """SQLAlchemy's synchronous code can wait for a coroutine, as in `run_sync` or an event listener."""
        return greenlets().await_only(self.arun(statement, values, fetch=fetch))


class _Asyncpg(Caller):
    """Its statements go through SQLAlchemy, which begins the transaction only before the first."""

    @property
    def errors(self) -> tuple[type[Exception], ...]:
        return (sys.modules["sqlalchemy.exc"].DBAPIError, OSError)

    @property
    def address(self) -> Address:
        # asyncpg has no public API for this, and the engine's URL can be overridden.
        with explaining_missing_names("asyncpg"):
            peer, params = self.driver._addr, self.driver._params  # noqa: SLF001
        if isinstance(peer, str):
            host, _, port = peer.rpartition("/.s.PGSQL.")
            return Address(host, int(port), params.database, params.user)
        return Address(peer[0], peer[1], params.database, params.user)

    def _state(self) -> tuple[int, bool]:
        if self.driver.is_closed():
            return Status.UNKNOWN, False
        status = Status.INTRANS if self.driver.is_in_transaction() else Status.IDLE
        return status, self.owner.connection.dbapi_connection.autocommit

    def run(self, statement: str, values: Sequence[str], *, fetch: bool = False) -> Any:
        numbered = statement % tuple(f"${number + 1}" for number in range(len(values)))
        with self.owner.exec_driver_sql(numbered, tuple(values)) as result:
            return result.first() if fetch else None

    async def arun(self, statement: str, values: Sequence[str], *, fetch: bool = False) -> Any:
        return await greenlets().greenlet_spawn(self.run, statement, values, fetch=fetch)

    def failed(self, error: BaseException) -> BaseException:
        adapted = getattr(error, "orig", None)
        return error if adapted is None else adapted.__cause__ or adapted


def greenlets() -> Any:
    """Return SQLAlchemy's bridge between its synchronous code and coroutines."""
    return import_module("sqlalchemy.util.concurrency")


def _in_greenlet() -> bool:
    """Older versions of SQLAlchemy lack the function, and give their greenlets a `driver`."""
    bridge = greenlets()
    if hasattr(bridge, "in_greenlet"):
        return bool(bridge.in_greenlet())
    return hasattr(import_module("greenlet").getcurrent(), "driver")


@explaining_missing_names("django", "sqlalchemy")
def caller_of(session: Any, what: str = "session") -> Caller:
    """Adapt a synchronous session that is in a transaction. Raises InvalidInputError or UnreachableError."""
    if is_loaded_instance(session, "psycopg", "Connection"):
        caller = Caller(session)
    elif is_loaded_instance(session, "django.utils.connection", "ConnectionProxy"):
        caller = _of_django(session._connections[session._alias], what)  # noqa: SLF001 - it has no public API
    elif _is_django(session):
        caller = _of_django(session, what)
    elif is_loaded_instance(session, "psycopg2.extensions", "connection"):
        caller = _Psycopg2(session)
    else:
        caller = _of_sqlalchemy(unscoped(session), what)
    caller.require_transaction(what)
    return caller


async def async_caller_of(session: Any) -> Caller:
    """Like `caller_of`, for an asynchronous session."""
    if is_loaded_instance(session, "psycopg", "AsyncConnection"):
        caller = Caller(session)
        caller.require_transaction()
        return caller
    if is_loaded_instance(session, "sqlalchemy.ext.asyncio", "AsyncConnection") and session.sync_connection is None:
        raise InvalidInputError("session: it has not connected; use `async with engine.begin() as connection`")
    found: Caller = await session.run_sync(caller_of)
    return found


def _is_django(value: object) -> bool:
    return is_loaded_instance(value, "django.db.backends.base.base", "BaseDatabaseWrapper")


def _of_django(connection: Any, what: str) -> Caller:
    _require_postgres(connection.vendor, what)
    if connection.needs_rollback or connection.closed_in_transaction:
        raise InvalidInputError(f"{what}: {FAILED}")
    if connection.connection is None and connection.settings_dict["AUTOCOMMIT"]:
        raise InvalidInputError(f"{what}: {_OUTSIDE}")
    try:
        connection.validate_thread_sharing()
    except sys.modules["django.db"].DatabaseError:
        raise InvalidInputError(f"{what}: this Django connection belongs to another thread") from None
    if connection.connection is None:
        with _connecting(sys.modules["django.db"].Error):
            connection.ensure_connection()
    return _of_driver(connection.connection, connection, what)


def _of_sqlalchemy(given: Any, what: str) -> Caller:
    is_session = is_loaded_instance(given, "sqlalchemy.orm", "Session")
    if not is_session and not is_loaded_instance(given, "sqlalchemy.engine", "Connection"):
        raise InvalidInputError(
            f"{what}: expected a psycopg, psycopg2 or Django connection, or a SQLAlchemy session or connection, "
            f"not {type(given).__module__}.{type(given).__name__}"
        )
    exceptions = sys.modules["sqlalchemy.exc"]
    try:
        dialect = (given.get_bind() if is_session else given).dialect
        _require_postgres(dialect.name, what)
        if dialect.is_async and not _in_greenlet():
            raise InvalidInputError(MUST_AWAIT)
        with _connecting(exceptions.DBAPIError, OSError):
            connection = given.connection() if is_session else given
            if not connection.in_transaction():
                connection.begin()  # Otherwise its commit() would do nothing.
            driver = connection.connection.driver_connection
    except exceptions.UnboundExecutionError:
        raise InvalidInputError(
            f'{what}: the session has no single engine; pass session.connection({{"mapper": YourModel}})'
        ) from None
    except exceptions.InvalidRequestError as error:
        raise InvalidInputError(f"{what}: {FAILED} or has not begun") from error
    return _of_driver(driver, connection, what)


def _of_driver(driver: object, owner: object, what: str) -> Caller:
    if is_loaded_instance(driver, "psycopg", "Connection"):
        return Caller(driver, owner)
    if is_loaded_instance(driver, "psycopg", "AsyncConnection"):
        return _AsyncPsycopg(driver, owner)
    if is_loaded_instance(driver, "psycopg2.extensions", "connection"):
        return _Psycopg2(driver, owner)
    if is_loaded_instance(driver, "asyncpg", "Connection"):
        return _Asyncpg(driver, owner)
    raise InvalidInputError(f"{what}: its driver is {type(driver).__module__}; use psycopg, psycopg2 or asyncpg")


def _require_postgres(dialect: str, what: str) -> None:
    if dialect != "postgresql":
        raise InvalidInputError(f"{what}: its database is {dialect}, and only PostgreSQL is supported")


@contextmanager
def _connecting(*errors: type[Exception]) -> Iterator[None]:
    try:
        yield
    except errors as error:
        cause = getattr(error, "orig", None) or error.__cause__ or error
        raise UnreachableError(summary(cause)) from cause
