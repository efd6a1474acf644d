"""Connections, transactions, notifications and error translation.

Every statement is sent together with the settings that it needs, including its tenant for row-level security. That
costs no extra round trip and leaves no tenant on the connection.
"""

from __future__ import annotations

import logging
import math
import os
import select
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, TypeAlias

import psycopg
from psycopg import errors, sql
from psycopg.conninfo import conninfo_to_dict
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from outbox_core.common.process import PerProcess
from outbox_core.common.redaction import redact
from outbox_core.errors import (
    AccessDeniedError,
    ConfigurationError,
    ContentionError,
    DefinitiveError,
    OutboxError,
    TransientError,
    UnclearCommitError,
    UnreachableError,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.limits import Limits
    from outbox_core.common.transactions import Transaction

Row: TypeAlias = dict[str, Any]
Connection: TypeAlias = psycopg.Connection[Any]

_MAX_IDLE = 4
_MS = timedelta(milliseconds=1)
_CONFLICTS = (errors.SerializationFailure, errors.DeadlockDetected, errors.LockNotAvailable)
_SERVER_FAULTS = ("08", "25", "26", "28", "40", "53", "55", "57", "58", "72", "F0", "XX")
"""The SQLSTATE classes that describe the connection or the server rather than the data."""

_REPORTED = ("default_transaction_read_only", "in_hot_standby", "DateStyle", "TimeZone", "client_encoding")
"""Settings whose changes the server reports with its next response."""

_UNREPORTED = "current_user, current_setting('search_path')"

# psycopg decodes times by DateStyle and TimeZone.
_SET_UP = f"SELECT current_setting('transaction_read_only'), {_UNREPORTED}; SET DateStyle = ISO; SET TimeZone = 'UTC'"

_RECONNECT_S = 1.0
_LISTENER_CHECK_S = 5.0
_POOLER_PROBES = 10
_log = logging.getLogger("outbox.lifecycle")


def quoted(*names: str) -> str:
    """Return a quoted identifier for a statement that takes parameters."""
    return sql.Identifier(*names).as_string().replace("%", "%%")


def summary(error: BaseException) -> str:
    """Return any driver's error as one line without secrets."""
    primary = getattr(getattr(error, "diag", None), "message_primary", None)
    return "PostgreSQL: " + " ".join(redact(primary or str(error)).split())[:300]


def translated(error: psycopg.Error, *, user_code: bool = False) -> OutboxError:
    """Return the error to raise for a driver error. Unknown errors are transient.

    `user_code` means that the application's triggers and constraints ran, which can raise any SQLSTATE.
    """
    text = summary(error)
    if isinstance(error, _CONFLICTS):
        return ContentionError(text)
    if isinstance(error, errors.InsufficientPrivilege):
        return AccessDeniedError(text)
    refused = user_code and error.sqlstate and not error.sqlstate.startswith(_SERVER_FAULTS)
    ignored_by_observer = isinstance(error, errors.InFailedSqlTransaction)
    return DefinitiveError(text) if refused or ignored_by_observer else TransientError(text)


class OwnConnection(psycopg.Connection[Any]):
    """A connection that remembers its initial settings, which a failover, an observer or a pooler can change."""

    def set_up(self) -> None:
        """Apply the session's settings and record them."""
        ((read_only, *unreported),) = self.execute(_SET_UP).fetchall()
        self.opened_writable: bool = read_only == "off"
        self._initial = self._reported()
        self._unreported = tuple(unreported)

    def close_if_altered(self) -> None:
        """Close the connection if its role or search path has changed, or cannot be read."""
        with suppress(psycopg.Error):
            if self.execute(f"SELECT {_UNREPORTED}").fetchone() == self._unreported:
                return
        self.close()

    @property
    def fit(self) -> bool:
        """Whether it was writable and had its initial settings at the last response. This needs no round trip."""
        return not self.closed and self.opened_writable and self._reported() == self._initial

    @property
    def refuses_writes(self) -> bool:
        """Whether the server has reported that it refuses writes."""
        return "on" in map(self.info.parameter_status, ("default_transaction_read_only", "in_hot_standby"))

    def _reported(self) -> list[bytes | None]:
        return [self.pgconn.parameter_status(name.encode()) for name in _REPORTED]


class Database:
    """One process's connections. They are opened on demand, so a failure to connect is reported at once."""

    def __init__(self, url: str, schema: str, limits: Limits) -> None:
        self.schema = schema
        self.limits = limits
        self._quoted_schema = quoted(schema)
        timeout_ms = limits.op_timeout // _MS
        self._options: dict[str, Any] = {
            "connect_timeout": math.ceil(timeout_ms / 1_000),
            "tcp_user_timeout": timeout_ms,
            "keepalives_idle": 10,
            "keepalives_interval": 5,
            "fallback_application_name": "effect-outbox",
            "client_encoding": "utf8",
        }
        try:
            self._options.update(conninfo_to_dict(url))
        except psycopg.Error:
            raise ConfigurationError(
                "OUTBOX_POSTGRES_URL is invalid; use postgresql://user@host:5432/database"
            ) from None
        # The idle timeout frees the row locks of a frozen process.
        self.preamble = (
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;"
            f"SET LOCAL statement_timeout = {timeout_ms};"
            f"SET LOCAL idle_in_transaction_session_timeout = {limits.longest_consumer_lease // _MS};"
            "SET LOCAL outbox.tenant = %(tenant)s;"
        )
        self._pool: PerProcess[list[OwnConnection]] = PerProcess(list)

    @property
    def _idle(self) -> list[OwnConnection]:
        return self._pool.get()

    def qualified(self, statement: str) -> str:
        """Replace the `OUTBOX.` before table names with the configured schema."""
        return statement.replace(" OUTBOX.", f" {self._quoted_schema}.")

    def is_at(self, host: str, port: int, name: str) -> bool:
        """Return whether the URL names this server and database. False does not prove that it is another."""
        options = self._options
        if options.get("dbname") != name or "hostaddr" in options or "service" in options:
            return False
        hosts = options.get("host", "").split(",")
        ports = str(options.get("port") or os.environ.get("PGPORT", "")).split(",")
        if len(ports) == 1:
            ports *= len(hosts)
        return (host, str(port)) in zip(hosts, (one or "5432" for one in ports), strict=False)

    def connect(self) -> OwnConnection:
        """Open a connection that the caller closes, preferring a writable host. Raises UnreachableError."""
        connection = self._open(self._options)
        if connection.opened_writable or self._options.get("target_session_attrs", "any") not in {"any", "primary"}:
            return connection
        try:
            writable = self._open({**self._options, "target_session_attrs": "read-write"})
        except UnreachableError:
            return connection
        connection.close()
        return writable

    def _open(self, options: dict[str, Any]) -> OwnConnection:
        try:
            connection = OwnConnection.connect(autocommit=True, prepare_threshold=None, **options)
            connection.set_up()
        except psycopg.Error as error:
            raise UnreachableError(f"{translated(error)}; check OUTBOX_POSTGRES_URL") from error
        return connection

    @contextmanager
    def connection(self) -> Iterator[OwnConnection]:
        """Yield an idle or new connection."""
        connection = self._reusable() or self.connect()
        try:
            yield connection
        finally:
            if not connection.fit:
                connection.close()
                self.close()  # After a failover, the idle connections lead to the same server.
            elif connection.pgconn.transaction_status == TransactionStatus.IDLE and len(self._idle) < _MAX_IDLE:
                self._idle.append(connection)
            else:
                connection.close()

    def _reusable(self) -> OwnConnection | None:
        with suppress(IndexError):
            while True:
                connection = self._idle.pop()
                readable = select.poll()
                readable.register(connection, select.POLLIN)
                if not readable.poll(0):  # Otherwise the server has closed it.
                    return connection
                connection.close()
        return None

    def close(self) -> None:
        """Close the idle connections."""
        while connection := self._reusable():
            connection.close()


@dataclass(frozen=True, slots=True)
class PostgresTransaction:
    """Implements `Transaction`. `session` is the psycopg connection."""

    session: Connection
    finish: Callable[[], object]
    database: None = None

    def commit(self) -> None:
        try:
            self.finish()
        except psycopg.Error as error:
            if self.session.closed:
                raise UnclearCommitError(str(translated(error))) from error
            raise translated(error, user_code=True) from error


@dataclass(frozen=True, slots=True)
class Queries:
    """Runs statements for one tenant, which they can use as `%(tenant)s`, or for ALL_TENANTS."""

    database: Database
    tenant_id: str

    def __call__(self, statement: str, transaction: Transaction | None = None, /, **values: object) -> list[Row]:
        """Run a statement in `transaction` or in one of its own, and return its rows."""
        if transaction is not None:
            return self._run(transaction.session, statement, values)
        with self.database.connection() as connection:
            return self._run(connection, statement, values)

    def _run(self, connection: Connection, statement: str, values: Row) -> list[Row]:
        try:
            cursor = psycopg.ClientCursor(connection, row_factory=dict_row)
            cursor.execute(
                self.database.preamble + self.database.qualified(statement), {**values, "tenant": self.tenant_id}
            )
            while cursor.nextset():
                pass
            return cursor.fetchall() if cursor.rownumber is not None else []
        except (psycopg.DataError, UnicodeEncodeError) as error:
            raise DefinitiveError(f"PostgreSQL cannot store a value: {type(error).__name__}") from error
        except psycopg.Error as error:
            raise translated(error) from error

    @contextmanager
    def begin(self, *, user_code: bool = True) -> Iterator[PostgresTransaction]:
        """Open a transaction that is rolled back unless committed. The connection refuses its own `commit()`."""
        with self.database.connection() as connection:
            try:
                with ExitStack() as stack:
                    block = stack.enter_context(connection.transaction())
                    transaction = PostgresTransaction(connection, stack.close)
                    self("SELECT", transaction)  # An observer's statements need the settings too.
                    try:
                        yield transaction
                    except psycopg.Rollback as error:  # The block would suppress it, as if it had committed.
                        raise DefinitiveError("the observer rolled its transaction back") from error
                    block.force_rollback = True
            except psycopg.Error as error:
                if connection.broken or isinstance(error, _CONFLICTS) or _is_demoted(connection, error):
                    raise translated(error) from error
                raise
            finally:
                if user_code:
                    connection.close_if_altered()

    @contextmanager
    def atomic(self) -> Iterator[PostgresTransaction]:
        """Open a transaction that commits at the end of the block."""
        with self.begin(user_code=False) as transaction:
            yield transaction
            transaction.commit()


def _is_demoted(connection: OwnConnection, error: psycopg.Error) -> bool:
    return isinstance(error, errors.ReadOnlySqlTransaction) and not connection.closed and connection.refuses_writes


def _backend(connection: OwnConnection) -> int:
    ((pid,),) = connection.execute("SELECT pg_backend_pid()").fetchall()
    return int(pid)


class Listener:
    """Receives the writers' notifications, which only shorten the wait for the next poll.

    It uses one thread and one connection for all of a process's callbacks, while there are any.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._listen = f"LISTEN {quoted(database.schema)}"
        self._lock = threading.Lock()
        self._callbacks: list[Callable[[str | None], object]] = []
        self._running = False

    def watch(self, callback: Callable[[str | None], object]) -> Callable[[], None]:
        """Call back with each notification's payload, or None if some may have been missed. Return an undo function."""
        with self._lock:
            self._callbacks.append(callback)
            if not self._running:
                threading.Thread(target=self._run, name="outbox-listener", daemon=True).start()
                self._running = True
        return lambda: self._callbacks.remove(callback)

    def _run(self) -> None:
        reported = False
        while self._is_needed():
            try:
                with self._database.connect() as connection:
                    if self._is_shared(connection):
                        connection.close()
                        self._stand_by()
                        continue
                    connection.execute(self._listen)
                    reported = False
                    self._call(None)
                    self._receive(connection)
            except (psycopg.Error, TransientError) as error:
                if not reported:
                    cause = translated(error) if isinstance(error, psycopg.Error) else error
                    _log.warning("notifications are unavailable, so new work is found by polling: %s", cause)
                reported = True
                time.sleep(_RECONNECT_S)

    def _is_shared(self, connection: OwnConnection) -> bool:
        """Detect a transaction pooler. After LISTEN, it would pass the notifications to its other clients."""
        backend = _backend(connection)
        if backend == connection.info.backend_pid:
            return False
        # Only a session pooler keeps a backend for this client, and from all others.
        with self._database.connect() as other:
            return any(
                _backend(connection) != backend or _backend(other) == backend or _backend(connection) != backend
                for _ in range(_POOLER_PROBES)
            )

    def _stand_by(self) -> None:
        _log.info("OUTBOX_POSTGRES_URL leads to a transaction pooler, so new work is found by polling")
        while self._callbacks:
            time.sleep(_RECONNECT_S)

    def _receive(self, connection: OwnConnection) -> None:
        """Pass notifications on until nobody needs them, or the server turns out to be read-only."""
        check_at = time.monotonic() + _LISTENER_CHECK_S
        while self._callbacks:
            received = {one.payload for one in connection.notifies(timeout=_RECONNECT_S, stop_after=1)}
            for payload in received:
                self._call(payload)
            if time.monotonic() >= check_at:
                connection.execute(self._listen)  # The server reports nothing to an idle connection.
                if not connection.fit:
                    return
                check_at = time.monotonic() + _LISTENER_CHECK_S

    def _is_needed(self) -> bool:
        with self._lock:
            self._running = bool(self._callbacks)
            return self._running

    def _call(self, payload: str | None) -> None:
        for callback in tuple(self._callbacks):
            try:
                callback(payload)
            except Exception:  # noqa: BLE001 - the other callbacks still need this thread
                _log.exception("a notification callback failed")
