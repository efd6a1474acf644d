"""Connections, transactions and error translation.

Every statement is sent together with the settings that it needs, including its tenant for row-level security. That
costs no extra round trip and leaves no tenant on the connection.
"""

from __future__ import annotations

import math
import os
import select
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.common.background import result_within
from outbox_core.common.process import PerProcess
from outbox_core.common.redaction import redact
from outbox_core.common.wait_budget import allowed_wait, counted_wait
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
from outbox_core.postgres import driver
from outbox_core.postgres.deadlines import shut_down_after
from outbox_core.postgres.driver import DriverConnection, Status, errors

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from outbox_core.common.limits import Limits
    from outbox_core.common.transactions import Transaction

Row: TypeAlias = dict[str, Any]
Login: TypeAlias = "Callable[[], Mapping[str, object]]"
"""Returns the options that replace those of the URL for one new connection."""

_MAX_IDLE = 4
_ANSWER_FACTOR = 1.25
"""The client waits this multiple of OP_TIMEOUT, so that a server that runs reports its own timeout first."""

_MS = timedelta(milliseconds=1)
_CONFLICTS = (errors.SerializationFailure, errors.DeadlockDetected, errors.LockNotAvailable)
_SERVER_FAULTS = ("08", "25", "26", "28", "40", "53", "55", "57", "58", "72", "F0", "XX")
"""The SQLSTATE classes that describe the connection or the server rather than the data."""

_REPORTED = ("default_transaction_read_only", "in_hot_standby", "DateStyle", "TimeZone", "client_encoding")
"""Settings whose changes the server reports with its next response."""

_UNREPORTED = "current_user AS role, current_setting('search_path') AS path"
# The drivers decode times by DateStyle and TimeZone.
_SET_UP = f"""SET DateStyle = ISO; SET TimeZone = 'UTC';
SELECT {_UNREPORTED}, current_setting('transaction_read_only') AS read_only,
    extract(epoch FROM current_setting('statement_timeout')::interval)::float8 AS timeout_s"""


def quoted(*names: str) -> str:
    """Return a quoted identifier for a statement that takes parameters."""
    return ".".join(map(identifier, names)).replace("%", "%%")


def identifier(name: str) -> str:
    """Return a name in quotes."""
    escaped = name.replace('"', '""')
    return f'"{escaped}"'


def sqlstate(error: BaseException) -> str:
    """Return the SQLSTATE of any driver's error, or "" if it has none."""
    return str(getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or "")


def summary(error: BaseException) -> str:
    """Return any driver's error as one line without secrets."""
    primary = getattr(getattr(error, "diag", None), "message_primary", None)
    return "PostgreSQL: " + " ".join(redact(primary or str(error)).split())[:300]


def translated(error: driver.Error, *, user_code: bool = False) -> OutboxError:
    """Return the error to raise for a driver error. Unknown errors are transient.

    `user_code` means that the application's triggers and constraints ran, which can raise any SQLSTATE.
    """
    text = summary(error)
    if isinstance(error, _CONFLICTS):
        return ContentionError(text)
    if isinstance(error, errors.InsufficientPrivilege):
        return AccessDeniedError(text)
    refused = user_code and sqlstate(error) and not sqlstate(error).startswith(_SERVER_FAULTS)
    ignored_by_observer = isinstance(error, errors.InFailedSqlTransaction)
    return DefinitiveError(text) if refused or ignored_by_observer else TransientError(text)


def _silent_for(seconds: float) -> str:
    return f"the server has not answered for {seconds:.3g} s"


class OwnConnection(DriverConnection):
    """A connection that remembers its initial settings, which a failover, an observer or a pooler can change."""

    _answer_s: float | None = None

    def set_up(self, answer_s: float) -> None:
        """Apply the session's settings and record them. The server gets `answer_s` for each of its responses."""
        self._answer_s = answer_s
        (settings,) = self.rows(_SET_UP)
        self.opened_writable: bool = settings.pop("read_only") == "off"
        self.statement_timeout_ms: int = round(settings.pop("timeout_s") * 1_000)
        self._initial = self._reported()
        self._unreported = settings

    @contextmanager
    def awaiting_answer(self) -> Iterator[None]:
        """End the connection if the server does not answer in time. This covers an observer's statements too."""
        if self.closed or self._answer_s is None:
            yield
            return
        seconds = allowed_wait(self._answer_s)
        with counted_wait(), shut_down_after(self.fileno(), seconds) as wait:
            try:
                yield
            except driver.Error as error:
                if wait.has_expired:
                    raise driver.Error(_silent_for(seconds)) from error
                raise

    def close_if_altered(self) -> None:
        """Close the connection if its role or search path has changed, or cannot be read."""
        with suppress(driver.Error):
            if self.rows(f"SELECT {_UNREPORTED}") == [self._unreported]:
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

    def _reported(self) -> list[object]:
        return [self.reported(name) for name in _REPORTED]


class Database:
    """One process's connections. They are opened on demand, so a failure to connect is reported at once."""

    def __init__(self, url: str, schema: str, limits: Limits, login: Login = dict) -> None:
        self._login = login
        self.schema = schema
        self.limits = limits
        self._quoted_schema = quoted(schema)
        timeout_ms = limits.op_timeout // _MS
        self._answer_s = _ANSWER_FACTOR * limits.op_timeout.total_seconds()
        self._options: dict[str, Any] = {
            "tcp_user_timeout": timeout_ms,
            "keepalives_idle": 10,
            "keepalives_interval": 5,
            "fallback_application_name": "effect-outbox",
            "client_encoding": "utf8",
        }
        try:
            self._options.update(driver.parse_url(url))
        except driver.Error:
            raise ConfigurationError(
                "OUTBOX_POSTGRES_URL is invalid; use postgresql://user@host:5432/database"
            ) from None
        hosts = len(self._options.get("host", "").split(","))  # The timeout applies to each.
        self._options.setdefault("connect_timeout", math.ceil(timeout_ms / 1_000 / hosts))
        # The idle timeout frees the row locks of a frozen process.
        self.preamble = (
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;"
            "SET LOCAL statement_timeout = %(timeout_ms)s;"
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
        options = {**self._options, **self._login()}
        connection = self._open(options)
        if connection.opened_writable or self._options.get("target_session_attrs", "any") not in {"any", "primary"}:
            return connection
        try:
            writable = self._open({**options, "target_session_attrs": "read-write"})
        except UnreachableError:
            return connection
        connection.close()
        return writable

    def _open(self, options: dict[str, Any]) -> OwnConnection:
        """`connect_timeout` is at least 2 s, applies to each of a host's addresses, and omits name resolution."""
        seconds = allowed_wait(self._answer_s)
        try:
            with counted_wait():
                opening = partial(OwnConnection.open, options)
                connection = result_within(seconds, "connecting to PostgreSQL", opening, OwnConnection.close)
            connection.set_up(self._answer_s)
        except TimeoutError:
            raise UnreachableError(f"PostgreSQL: {_silent_for(seconds)}; check OUTBOX_POSTGRES_URL") from None
        except driver.Error as error:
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
            elif Status(connection.info.transaction_status) is Status.IDLE and len(self._idle) < _MAX_IDLE:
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
    """Implements `Transaction`. `session` is the driver's connection."""

    session: OwnConnection
    finish: Callable[[], object]
    database: None = None

    def commit(self) -> None:
        try:
            self.finish()
        except driver.Error as error:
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

    def _run(self, connection: OwnConnection, statement: str, values: Row) -> list[Row]:
        database = self.database
        timeout_ms = min(database.limits.op_timeout // _MS, connection.statement_timeout_ms or math.inf)
        values = {**values, "tenant": self.tenant_id, "timeout_ms": timeout_ms}
        try:
            return connection.rows(database.preamble + database.qualified(statement), values)
        except driver.DATA_ERRORS as error:
            raise DefinitiveError(f"PostgreSQL cannot store a value: {type(error).__name__}") from error
        except driver.Error as error:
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
                    except driver.Rollback as error:  # The block would suppress it, as if it had committed.
                        raise DefinitiveError("the observer rolled its transaction back") from error
                    block.force_rollback = True
            except driver.Error as error:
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


def _is_demoted(connection: OwnConnection, error: driver.Error) -> bool:
    return isinstance(error, errors.ReadOnlySqlTransaction) and not connection.closed and connection.refuses_writes
