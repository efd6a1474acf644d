"""The application's table: check its definition, read which rows are live, and delete or restore a row."""

from __future__ import annotations

import re
import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID
from weakref import WeakKeyDictionary

from outbox_core.common.sql_sessions import is_async_sql_session, unscoped
from outbox_core.common.user_code import is_loaded_instance
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import (
    AccessDeniedError,
    ConfigurationError,
    ContentionError,
    DefinitiveError,
    InvalidInputError,
    OutboxError,
    RowNotFoundError,
    TransientError,
)
from outbox_core.observers.cards import Card
from outbox_core.observers.events import CARD_DELETED, EVENT_TYPES, PriorStatus
from outbox_core.observers.postgres.stream import APPEND, event_of
from outbox_core.postgres.callers import caller_of
from outbox_core.postgres.database import quoted, translated

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from psycopg import Connection as AnyConnection

    from outbox_core.common.transactions import Transaction
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.observers.postgres.notifications import Notifier
    from outbox_core.observers.store.protocols import RowChange
    from outbox_core.postgres.database import Database, Queries, Row

    Connection = AnyConnection[Any]

OBSERVED = "SELECT name FROM OUTBOX.observed_table"

_PAGE = 1_000
_MAX_ID_CHARS = 255
_INTEGER_BITS = {"int2": 15, "int4": 31, "int8": 63}
_ID_TYPES = ("text", "varchar", "uuid", *_INTEGER_BITS)
_TIME_TYPES = ("timestamptz", "timestamp")

IS_CONFIGURED = """c.relname = %(table)s
    AND (n.nspname = %(table_schema)s OR %(table_schema)s = '' AND pg_table_is_visible(c.oid))"""

# These read only catalogues, so they cannot fail and abort a caller's transaction.
_COLUMNS = f"""
SELECT n.nspname, a.attname, coalesce(base.typname, t.typname) AS type, current_user AS role,
    has_schema_privilege(n.oid, 'USAGE') AS usable,
    has_column_privilege(c.oid, a.attnum, 'SELECT') AS "SELECT",
    has_column_privilege(c.oid, a.attnum, 'UPDATE') AS "UPDATE"
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_attribute a ON a.attrelid = c.oid
    JOIN pg_type t ON t.oid = a.atttypid LEFT JOIN pg_type base ON base.oid = t.typbasetype
WHERE {IS_CONFIGURED}"""

# This changes with the role, the table that the name resolves to, its columns and the outbox's tables.
_FINGERPRINT = f"""concat_ws(' ', current_user, (
    SELECT array_agg((c.oid, n.nspname, ARRAY(
        SELECT (attname, atttypid) FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum
    ))) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE {IS_CONFIGURED}
), (
    SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relname = 'observed_table' AND n.nspname = %(schema)s
))"""

_SET_TENANT = "SELECT set_config('outbox.tenant', %(tenant)s, true)"

# Locking the tenant before the row prevents deadlocks between transactions that delete several rows, and lets the next
# statement see the previous writer's event. If the fingerprint has changed, this does nothing and returns no row.
_LOCK = f"""{_SET_TENANT}, pg_advisory_xact_lock(hashtextextended(%(key)s, 0)), callers
FROM (SELECT current_setting('outbox.tenant', true) AS callers OFFSET 0) before
WHERE {_FINGERPRINT} = %(fingerprint)s"""

# Event ids must be unique, so each deletion of a row gets a later millisecond. A restore has the time of its deletion,
# taken from the row if the deletion has no event.
_CHANGE = f"""
WITH previous AS (
    SELECT deleted_at, event_type FROM OUTBOX.events WHERE row_key = %(tenant)s || '|' || %(task_id)s
    ORDER BY deleted_at DESC, event_type DESC LIMIT 1
), stamp AS (
    SELECT coalesce(
        (SELECT deleted_at FROM previous WHERE event_type = '{CARD_DELETED}' AND event_type <> %(event_type)s),
        greatest(date_trunc('milliseconds', {{time}}), (SELECT deleted_at + interval '1 ms' FROM previous))
    ) AS deleted_at
), updated AS (
    UPDATE {{table}} t SET {{column}} = {{value}} WHERE {{row}} AND t.{{column}} IS {{before}}
        AND NOT EXISTS ({OBSERVED} WHERE name <> %(observed)s) RETURNING 1
), change AS (
    SELECT deleted_at FROM stamp WHERE EXISTS (SELECT FROM updated)
), {APPEND}, audited AS (
    INSERT INTO OUTBOX.audit (tenant_id, code, subject, by, why, detail)
    SELECT %(tenant)s, %(event_type)s, %(task_id)s, %(by)s, %(why)s,
        jsonb_build_object('event_id', event_id, 'sequence', sequence) FROM event
)
SELECT *, pg_current_xact_id()::text AS transaction_id FROM event"""

_PRIVILEGES = f"""
SELECT name, privilege, current_user AS role, {_FINGERPRINT} AS fingerprint,
    has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, privilege) AS granted
FROM (VALUES ('sequences', 'SELECT'), ('sequences', 'INSERT'), ('sequences', 'UPDATE'), ('events', 'SELECT'),
    ('events', 'INSERT'), ('audit', 'INSERT'), ('observed_table', 'SELECT')) AS needed(name, privilege)
JOIN pg_class c ON c.relname = name JOIN pg_namespace n ON n.oid = c.relnamespace AND n.nspname = %(schema)s"""


@dataclass(frozen=True, slots=True)
class SqlColumn:
    """A column's quoted name and its type."""

    sql: str
    type: str

    def canonical(self, value: object, what: str) -> str:
        """Return an id as PostgreSQL prints it. Raises InvalidInputError if the column cannot hold it."""
        if isinstance(value, str) and value.isprintable() and 0 < len(value) <= _MAX_ID_CHARS:
            if bits := _INTEGER_BITS.get(self.type):
                if re.fullmatch(r"-?[0-9]+", value) and -(2**bits) <= int(value) < 2**bits:
                    return str(int(value))
            else:
                with suppress(ValueError):
                    return str(UUID(value)) if self.type == "uuid" else value
        raise InvalidInputError(f"{what}: {value!r:.80} is not a valid id for the {self.type} column {self.sql}")


@dataclass(frozen=True, slots=True)
class Table:
    """A checked table. Without a tenant column, every row belongs to the tenant `default`."""

    sql: str
    id: SqlColumn
    tenant: SqlColumn | None
    deleted_at: SqlColumn

    def require_observed(self, recorded: Sequence[Row]) -> None:
        """Raise ConfigurationError if the rows of OBSERVED name another table."""
        if recorded and recorded[0]["name"] not in {None, self.sql}:
            raise ConfigurationError(
                f"the outbox's schema observes {recorded[0]['name']}: set another OUTBOX_POSTGRES_SCHEMA for "
                f"{self.sql}, or empty its table observed_table after a rename"
            )

    def of_tenant(self, tenant_id: str) -> str:
        """Return the condition that the row `t` belongs to `%(row_tenant)s`. Raises InvalidInputError."""
        # Another spelling, such as 007 for 7, would match the same rows but have its own stream.
        expected = self.tenant.canonical(tenant_id, "tenant") if self.tenant else DEFAULT_TENANT
        if tenant_id != expected:
            raise InvalidInputError(f"tenant: use {expected!r}, not {tenant_id!r}, for the rows of {self.sql}")
        return f"t.{self.tenant.sql} = %(row_tenant)s::{self.tenant.type}" if self.tenant else "true"

    def row(self, change: RowChange) -> tuple[str, str]:
        """Return the row's canonical id, and the condition that selects it as `t`. Raises InvalidInputError."""
        row_id = self.id.canonical(change.row_id, "row id")
        # Without the casts, a prepared statement would keep its parameter types after a column is altered.
        return row_id, f"t.{self.id.sql} = %(row_id)s::{self.id.type} AND {self.of_tenant(change.tenant_id)}"


@dataclass(frozen=True, slots=True)
class TableNames:
    """The configured names."""

    table: str
    id: str
    tenant: str
    deleted_at: str

    @property
    def lookup(self) -> Row:
        """The parameters that find the table in the catalogues."""
        schema, _, name = self.table.rpartition(".")
        return {"table_schema": schema, "table": name}

    def inspect(self, query: Callable[..., list[Row]], *, writing: bool = False) -> Table:
        """Look the table up. Raises ConfigurationError or AccessDeniedError."""
        if not self.table:
            raise ConfigurationError("set OUTBOX_POSTGRES_TABLE to the table whose deletions are observed")
        columns = {row["attname"]: row for row in query(_COLUMNS, **self.lookup)}
        if not columns:
            raise ConfigurationError(f"OUTBOX_POSTGRES_TABLE: there is no table {self.table!r} that this role can see")

        def column(field: str, types: Sequence[str], *privileges: str) -> SqlColumn:
            setting = f"OUTBOX_POSTGRES_{field.upper()}_COLUMN"
            wanted = getattr(self, field)
            found = columns.get(wanted)
            if found is None:
                advice = "; set it to an empty string if the table has no tenants" if field == "tenant" else ""
                raise ConfigurationError(f"{setting}: table {self.table!r} has no column {wanted!r}{advice}")
            if found["type"] not in types:
                raise ConfigurationError(f"{setting}: {wanted!r} is {found['type']}, not one of {', '.join(types)}")
            if not found["usable"]:
                raise AccessDeniedError(f"role {found['role']!r} needs USAGE on schema {found['nspname']!r}")
            for privilege in ("SELECT", *privileges):
                if not found[privilege]:
                    raise AccessDeniedError(f"role {found['role']!r} needs {privilege} on {self.table!r} ({wanted!r})")
            return SqlColumn(quoted(wanted), found["type"])

        return Table(
            quoted(next(iter(columns.values()))["nspname"], self.lookup["table"]),
            column("id", _ID_TYPES),
            column("tenant", _ID_TYPES) if self.tenant else None,
            column("deleted_at", _TIME_TYPES, *(["UPDATE"] if writing else [])),
        )


class ObservedTable:
    """The table's definition as a process's consumers last saw it."""

    def __init__(self, names: TableNames, query: Queries) -> None:
        self._names = names
        self._query = query
        self.known: Table | None = None

    def inspect(self) -> Table:
        """Look the table up again. Raises ConfigurationError or AccessDeniedError."""
        table = self._names.inspect(self._query)
        table.require_observed(self._query(OBSERVED))
        self.known = table
        return table


class TableRows:
    """Implements `Entities`."""

    def __init__(self, query: Queries, table: ObservedTable) -> None:
        self._query = query
        self._table = table

    def superseded(self, events: Sequence[LifecycleEvent], transaction: Transaction | None = None) -> set[int]:
        """Return the deletions whose row is live or has a later event.

        The row's `deleted_at` is not compared: its column or a trigger may have changed it, or the row may be gone.
        """
        deletions = [event for event in events if event.event_type == CARD_DELETED]
        rows = self._states([event.task_id for event in deletions], transaction)
        latest = {row["id"]: float("inf") if row["live"] else row["latest"] or 0 for row in rows}
        return {event.sequence for event in deletions if latest[event.task_id] > event.sequence}

    def is_live(self, entity_id: str) -> bool:
        return any(row["live"] for row in self._states([entity_id], None))

    def _states(self, row_ids: Sequence[str], transaction: Transaction | None) -> Sequence[Row]:
        """Return whether each row is `live`, and the sequence number of its `latest` event."""
        try:
            table = self._table.known or self._table.inspect()
            tenant = self._query.tenant_id
            rows = self._query(
                f"""SELECT id, ({OBSERVED}) AS name, EXISTS (
                    SELECT FROM {table.sql} t WHERE t.{table.id.sql} = asked.id::{table.id.type}
                    AND {table.of_tenant(tenant)} AND t.{table.deleted_at.sql} IS NULL OFFSET 0
                ) AS live, (
                    SELECT sequence FROM OUTBOX.events WHERE row_key = %(tenant)s || '|' || asked.id
                    ORDER BY deleted_at DESC, event_type DESC LIMIT 1
                ) AS latest FROM string_to_table(%(ids)s, chr(10)) AS asked(id)""",
                transaction,
                ids="\n".join(row_ids),
                row_tenant=tenant,
            )
            table.require_observed(rows)
        except OutboxError as error:
            self._table.known = None  # The table may have been altered or replaced.
            if isinstance(error, DefinitiveError):
                raise TransientError(str(error)) from error  # A wrong setting must not use up the observer's attempts.
            raise
        return rows

    def live(self) -> Iterator[Card]:
        table = self._table.inspect()
        tenant = self._query.tenant_id
        after = None
        while rows := self._query(
            f"""SELECT t.{table.id.sql}::text AS id FROM {table.sql} t
            WHERE {table.of_tenant(tenant)} AND t.{table.deleted_at.sql} IS NULL
                AND t.{table.id.sql} {"IS NOT NULL" if after is None else "> %(after)s"}
            ORDER BY t.{table.id.sql} LIMIT {_PAGE}""",
            after=after,
            row_tenant=tenant,
        ):
            yield from (Card(tenant_id=tenant, card_id=row["id"]) for row in rows)
            after = rows[-1]["id"]


class PostgresWriter:
    """Implements `RowWriter`, on the caller's connection.

    One statement changes the row and writes its event and audit record, so no exception can separate them.
    """

    def __init__(self, database: Database, names: TableNames, notifier: Notifier | None) -> None:
        self._database = database
        self._names = names
        self._lookup = {**names.lookup, "schema": database.schema}
        self._notifier = notifier
        self._checked: WeakKeyDictionary[Connection, tuple[Table, str]] = WeakKeyDictionary()

    def write(self, connection: object, change: RowChange) -> LifecycleEvent | None:
        driver = _driver_connection(connection)
        table, callers_tenant = self._lock(driver, change)
        tenant = change.tenant_id
        deleting = change.event_type == CARD_DELETED
        row_id, row = table.row(change)
        values = {
            **change._asdict(),
            # The application's columns have other types than ours, so they need their own parameters.
            **dict.fromkeys(("tenant", "row_tenant"), tenant),
            **dict.fromkeys(("task_id", "row_id"), row_id),
            "id_prefix": EVENT_TYPES[change.event_type],
            "observed": table.sql,
            "prior_column": "",
            "prior_status": (PriorStatus.ACTIVE if deleting else PriorStatus.DELETED).value,
        }
        column = table.deleted_at.sql
        zone = " AT TIME ZONE 'UTC'" if table.deleted_at.type == "timestamp" else ""
        stored = f"(SELECT max(t.{column}){zone} FROM {table.sql} t WHERE {row} AND t.{column} >= 'epoch')"
        statement = self._database.qualified(_CHANGE).format(
            table=table.sql,
            column=column,
            row=row,
            time="clock_timestamp()" if deleting else f"least({stored}, clock_timestamp())",
            value=f"(SELECT deleted_at{zone} FROM stamp)" if deleting else "NULL",
            before="NULL" if deleting else "NOT NULL",
        )
        written = _run(driver, statement, **values)
        live = f"SELECT t.{column} IS NULL FROM {table.sql} t WHERE {row} LIMIT 1"
        observed = self._database.qualified(OBSERVED)
        found = written or _run(driver, f"SELECT ({live}) AS live, ({observed}) AS name", **values)
        if callers_tenant and callers_tenant != tenant:
            _run(driver, _SET_TENANT, tenant=callers_tenant)
        if written:
            if self._notifier is not None:
                self._notifier.notify_after(written[0]["transaction_id"], tenant)
            return event_of({**values, **written[0]})
        table.require_observed(found)
        if found[0]["live"] is None:
            raise RowNotFoundError(f"tenant {tenant} has no row {row_id!r} in {self._names.table!r}")
        if found[0]["live"] == deleting:
            raise DefinitiveError(
                f"a trigger or policy of {self._names.table!r} prevented the change of row {row_id!r}"
            )
        return None

    def _lock(self, connection: Connection, change: RowChange) -> tuple[Table, str | None]:
        """Lock the tenant if the change is valid. Return the table and the caller's own tenant setting."""
        if checked := self._checked.get(connection):
            with suppress(InvalidInputError):  # The columns may have been altered to accept the ids.
                if locked := self._lock_if_unchanged(connection, change, *checked):
                    return locked
        checked = self._check(connection)
        self._checked[connection] = checked
        if locked := self._lock_if_unchanged(connection, change, *checked):
            return locked
        raise ContentionError(f"table {self._names.table!r} was altered during the call; retry the transaction")

    def _lock_if_unchanged(
        self, connection: Connection, change: RowChange, table: Table, fingerprint: str
    ) -> tuple[Table, str | None] | None:
        table.row(change)
        key = f"{self._database.schema}|{change.tenant_id}"
        rows = _run(connection, _LOCK, tenant=change.tenant_id, key=key, fingerprint=fingerprint, **self._lookup)
        return (table, rows[0]["callers"]) if rows else None

    def _check(self, connection: Connection) -> tuple[Table, str]:
        """Check the tables and privileges without aborting the transaction. Return the table and its fingerprint."""
        schema = self._database.schema
        needed = _run(connection, _PRIVILEGES, **self._lookup)  # First, so that a later change alters the fingerprint.
        table = self._names.inspect(partial(_run, connection), writing=True)
        if not needed:
            raise ConfigurationError(f"this database has no tables in schema {schema}: run `outbox schema` first")
        missing = [f"{one['privilege']} on {schema}.{one['name']}" for one in needed if not one["granted"]]
        if missing:
            raise AccessDeniedError(f"role {needed[0]['role']!r} needs USAGE on schema {schema}, {', '.join(missing)}")
        table.require_observed(_run(connection, self._database.qualified(OBSERVED)))
        return table, needed[0]["fingerprint"]


def _run(connection: Connection, statement: str, /, **values: object) -> list[Row]:
    psycopg = sys.modules["psycopg"]
    try:
        cursor = psycopg.Cursor(connection, row_factory=psycopg.rows.dict_row)
        # Binary results do not depend on the caller's DateStyle.
        return list(cursor.execute(statement, values, binary=True).fetchall())
    except psycopg.Error as error:
        raise translated(error, user_code=True) from error


def _driver_connection(given: Any) -> Connection:  # noqa: ANN401 - SQLAlchemy is optional
    """Return the psycopg connection that holds the caller's transaction. Raises InvalidInputError."""
    if is_loaded_instance(given := unscoped(given), "sqlalchemy.orm", "Session"):
        given.flush()
    driver = None if is_async_sql_session(given) else caller_of(given, "connection").driver
    if not is_loaded_instance(driver, "psycopg", "Connection"):
        raise InvalidInputError(
            "connection: expected a synchronous psycopg 3 connection, or a SQLAlchemy session or connection on "
            f"postgresql+psycopg://, not {type(driver or given).__module__}.{type(driver or given).__name__}"
        )
    return cast("Connection", driver)
