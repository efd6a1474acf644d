"""Delete or restore a row in the caller's transaction.

One statement changes the row and writes its event and audit record, so no exception can separate them.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import dict_row

from outbox_core.errors import (
    AccessDeniedError,
    ConfigurationError,
    DefinitiveError,
    InvalidInputError,
    RowNotFoundError,
)
from outbox_core.lifecycle.events import CARD_DELETED, EVENT_TYPES, PriorStatus
from outbox_core.stores.postgres.database import translated
from outbox_core.stores.postgres.stream import APPEND, event_of
from outbox_core.stores.postgres.table import OBSERVED

if TYPE_CHECKING:
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.lifecycle.store import RowChange
    from outbox_core.stores.postgres.database import Connection, Database, Row
    from outbox_core.stores.postgres.table import Table, TableNames

_SET_TENANT = "SELECT set_config('outbox.tenant', %(tenant)s, true)"

# Locking the tenant before the row prevents deadlocks between transactions that delete several rows, and lets the next
# statement see the previous writer's event.
_LOCK = f"""{_SET_TENANT}, pg_advisory_xact_lock(hashtextextended(%(key)s, 0)), callers
FROM (SELECT current_setting('outbox.tenant', true) AS callers OFFSET 0) before"""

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
    UPDATE {{table}} t SET {{column}} = {{value}} WHERE {{row}} AND t.{{column}} IS {{before}} RETURNING 1
), change AS (
    SELECT deleted_at FROM stamp WHERE EXISTS (SELECT FROM updated)
), {APPEND}, audited AS (
    INSERT INTO OUTBOX.audit (tenant_id, code, subject, by, why, detail)
    SELECT %(tenant)s, %(event_type)s, %(task_id)s, %(by)s, %(why)s,
        jsonb_build_object('event_id', event_id, 'sequence', sequence) FROM event
)
SELECT *{{notify}} FROM event"""

_PRIVILEGES = """
SELECT name, privilege, current_user AS role,
    has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, privilege) AS granted
FROM (VALUES ('sequences', 'SELECT'), ('sequences', 'INSERT'), ('sequences', 'UPDATE'), ('events', 'SELECT'),
    ('events', 'INSERT'), ('audit', 'INSERT'), ('observed_table', 'SELECT')) AS needed(name, privilege)
JOIN pg_class c ON c.relname = name JOIN pg_namespace n ON n.oid = c.relnamespace AND n.nspname = %(schema)s"""


class PostgresWriter:
    """Implements ports.lifecycle.RowWriter, using only the caller's connection."""

    def __init__(self, database: Database, names: TableNames, *, notify: bool) -> None:
        self._database = database
        self._names = names
        self._notify = f", pg_notify('{database.schema}', %(tenant)s)" if notify else ""
        self._checked: WeakKeyDictionary[Connection, Table] = WeakKeyDictionary()

    def write(self, connection: object, change: RowChange) -> LifecycleEvent | None:
        driver, tenant = _driver_connection(connection), change.tenant_id
        table, deleting = self._table(driver), change.event_type == CARD_DELETED
        row_id = table.id.canonical(change.row_id, "row id")
        row = f"t.{table.id.sql} = %(row_id)s AND {table.of_tenant(tenant)}"
        values = {
            **change._asdict(),
            # The application's columns have other types than ours, so they need their own parameters.
            **dict.fromkeys(("tenant", "row_tenant"), tenant),
            **dict.fromkeys(("task_id", "row_id"), row_id),
            "id_prefix": EVENT_TYPES[change.event_type].id_prefix,
            "prior_column": "",
            "prior_status": (PriorStatus.ACTIVE if deleting else PriorStatus.DELETED).value,
        }
        column, zone = table.deleted_at.sql, " AT TIME ZONE 'UTC'" if table.deleted_at.type == "timestamp" else ""
        stored = f"(SELECT max(t.{column}){zone} FROM {table.sql} t WHERE {row} AND t.{column} >= 'epoch')"
        statement = self._database.qualified(_CHANGE).format(
            table=table.sql,
            column=column,
            row=row,
            time="clock_timestamp()" if deleting else f"least({stored}, clock_timestamp())",
            value=f"(SELECT deleted_at{zone} FROM stamp)" if deleting else "NULL",
            before="NULL" if deleting else "NOT NULL",
            notify=self._notify,
        )
        callers_tenant = _run(driver, _LOCK, tenant=tenant, key=f"{self._database.schema}|{tenant}")[0]["callers"]
        written = _run(driver, statement, **values)
        found = written or _run(driver, f"SELECT t.{column} IS NULL AS live FROM {table.sql} t WHERE {row}", **values)
        if callers_tenant and callers_tenant != tenant:
            _run(driver, _SET_TENANT, tenant=callers_tenant)
        if written:
            return event_of({**values, **written[0]})
        if not found:
            raise RowNotFoundError(f"tenant {tenant} has no row {row_id!r} in {self._names.table!r}")
        if found[0]["live"] == deleting:
            raise DefinitiveError(
                f"a trigger or policy of {self._names.table!r} prevented the change of row {row_id!r}"
            )
        return None

    def _table(self, connection: Connection) -> Table:
        """Check the tables and privileges once per connection, without aborting its transaction."""
        if connection not in self._checked:
            table, schema = self._names.inspect(partial(_run, connection), writing=True), self._database.schema
            if not (needed := _run(connection, _PRIVILEGES, schema=schema)):
                raise ConfigurationError(f"this database has no tables in schema {schema}: run `outbox schema` first")
            if missing := [f"{one['privilege']} on {schema}.{one['name']}" for one in needed if not one["granted"]]:
                raise AccessDeniedError(
                    f"role {needed[0]['role']!r} needs USAGE on schema {schema}, {', '.join(missing)}"
                )
            table.require_observed(_run(connection, self._database.qualified(OBSERVED)))
            self._checked[connection] = table
        return self._checked[connection]


def _run(connection: Connection, statement: str, /, **values: object) -> list[Row]:
    try:
        # Binary results do not depend on the caller's DateStyle.
        return psycopg.Cursor(connection, row_factory=dict_row).execute(statement, values, binary=True).fetchall()
    except psycopg.Error as error:
        raise translated(error, user_code=True) from error


def _driver_connection(given: Any) -> Connection:  # noqa: ANN401 - SQLAlchemy is optional
    """Return the psycopg connection that holds the caller's transaction. Raises InvalidInputError."""
    if (orm := sys.modules.get("sqlalchemy.orm")) and isinstance(given, (orm.Session, orm.scoped_session)):
        given.flush()
        try:
            given = given.connection()
        except sys.modules["sqlalchemy.exc"].UnboundExecutionError:
            raise InvalidInputError(
                'connection: the session has no single engine; pass session.connection({"mapper": YourModel})'
            ) from None
    if (engine := sys.modules.get("sqlalchemy.engine")) and isinstance(given, engine.Connection):
        if not given.in_transaction():
            given.begin()  # Otherwise its commit() would do nothing.
        given = given.connection.driver_connection
    if not isinstance(given, psycopg.Connection):
        raise InvalidInputError(
            "connection: expected a synchronous psycopg 3 connection, or a SQLAlchemy session or connection on "
            f"postgresql+psycopg://, not {type(given).__module__}.{type(given).__name__}"
        )
    status = given.pgconn.transaction_status
    if status in (TransactionStatus.UNKNOWN, TransactionStatus.INERROR):
        raise InvalidInputError("connection: it is closed, or its transaction has failed")
    if status == TransactionStatus.IDLE and given.autocommit:
        raise InvalidInputError("connection: it is outside a transaction; use `with connection.transaction():`")
    return given
