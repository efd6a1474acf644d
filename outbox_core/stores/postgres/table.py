"""The application's table: check its definition, and read which of its rows are live."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING
from uuid import UUID

from outbox_core.boards.model import Card
from outbox_core.effects.model import DEFAULT_TENANT
from outbox_core.errors import AccessDeniedError, ConfigurationError, DefinitiveError, InvalidInputError, TransientError
from outbox_core.lifecycle.events import event_type
from outbox_core.stores.postgres.database import quoted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.stores.postgres.database import Queries, Row

OBSERVED = "SELECT name FROM OUTBOX.observed_table"

_PAGE = 1_000
_MAX_ID_CHARS = 255
_INTEGER_BITS = {"int2": 15, "int4": 31, "int8": 63}
_ID_TYPES = ("text", "varchar", "uuid", *_INTEGER_BITS)
_TIME_TYPES = ("timestamptz", "timestamp")

# This reads only catalogues, so it cannot fail and abort a caller's transaction.
_COLUMNS = """
SELECT n.nspname, a.attname, coalesce(base.typname, t.typname) AS type, current_user AS role,
    has_schema_privilege(n.oid, 'USAGE') AS usable,
    has_column_privilege(c.oid, a.attnum, 'SELECT') AS "SELECT",
    has_column_privilege(c.oid, a.attnum, 'UPDATE') AS "UPDATE"
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_attribute a ON a.attrelid = c.oid
    JOIN pg_type t ON t.oid = a.atttypid LEFT JOIN pg_type base ON base.oid = t.typbasetype
WHERE c.relname = %(table)s AND (n.nspname = %(schema)s OR %(schema)s = '' AND pg_table_is_visible(c.oid))"""


@dataclass(frozen=True, slots=True)
class Column:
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
    id: Column
    tenant: Column | None
    deleted_at: Column

    def require_observed(self, recorded: Sequence[Row]) -> None:
        """Raise ConfigurationError if the rows of OBSERVED name another table."""
        if recorded and recorded[0]["name"] != self.sql:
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
        return f"t.{self.tenant.sql} = %(row_tenant)s" if self.tenant else "true"


@dataclass(frozen=True, slots=True)
class TableNames:
    """The configured names."""

    table: str
    id: str
    tenant: str
    deleted_at: str

    def inspect(self, query: Callable[..., list[Row]], *, writing: bool = False) -> Table:
        """Look the table up. Raises ConfigurationError or AccessDeniedError."""
        if not self.table:
            raise ConfigurationError("set OUTBOX_POSTGRES_TABLE to the table whose deletions are observed")
        schema, _, name = self.table.rpartition(".")
        columns = {row["attname"]: row for row in query(_COLUMNS, schema=schema, table=name)}
        if not columns:
            raise ConfigurationError(f"OUTBOX_POSTGRES_TABLE: there is no table {self.table!r} that this role can see")

        def column(field: str, types: Sequence[str], *privileges: str) -> Column:
            setting, wanted = f"OUTBOX_POSTGRES_{field.upper()}_COLUMN", getattr(self, field)
            if (found := columns.get(wanted)) is None:
                advice = "; set it to an empty string if the table has no tenants" if field == "tenant" else ""
                raise ConfigurationError(f"{setting}: table {self.table!r} has no column {wanted!r}{advice}")
            if found["type"] not in types:
                raise ConfigurationError(f"{setting}: {wanted!r} is {found['type']}, not one of {', '.join(types)}")
            if not found["usable"]:
                raise AccessDeniedError(f"role {found['role']!r} needs USAGE on schema {schema!r}")
            for privilege in ("SELECT", *privileges):
                if not found[privilege]:
                    raise AccessDeniedError(f"role {found['role']!r} needs {privilege} on {self.table!r} ({wanted!r})")
            return Column(quoted(wanted), found["type"])

        return Table(
            quoted(next(iter(columns.values()))["nspname"], name),
            column("id", _ID_TYPES),
            column("tenant", _ID_TYPES) if self.tenant else None,
            column("deleted_at", _TIME_TYPES, *(["UPDATE"] if writing else [])),
        )


class TableRows:
    """Implements ports.lifecycle.Entities."""

    def __init__(self, query: Queries, table: Callable[[], Table]) -> None:
        self._query = query
        self._table = table

    def superseded(self, events: Sequence[LifecycleEvent], transaction: Transaction | None = None) -> set[int]:
        """Return the deletions whose row is live or has a later event.

        The row's `deleted_at` is not compared: its column or a trigger may have changed it, or the row may be gone.
        """
        deletions = [event for event in events if event_type(event.event_type).superseded_by_restore]
        try:
            table, tenant = self._table(), self._query.tenant_id
            rows = self._query(
                f"""SELECT id, EXISTS (
                    SELECT FROM {table.sql} t WHERE t.{table.id.sql} = asked.id::{table.id.type}
                    AND {table.of_tenant(tenant)} AND t.{table.deleted_at.sql} IS NULL OFFSET 0
                ) AS live, (
                    SELECT sequence FROM OUTBOX.events WHERE row_key = %(tenant)s || '|' || asked.id
                    ORDER BY deleted_at DESC, event_type DESC LIMIT 1
                ) AS latest FROM string_to_table(%(ids)s, chr(10)) AS asked(id)""",
                transaction,
                ids="\n".join(event.task_id for event in deletions),
                row_tenant=tenant,
            )
        except DefinitiveError as error:
            raise TransientError(str(error)) from error  # A wrong setting must not use up the observer's attempts.
        latest = {row["id"]: float("inf") if row["live"] else row["latest"] or 0 for row in rows}
        return {event.sequence for event in deletions if latest[event.task_id] > event.sequence}

    def live(self) -> Iterator[Card]:
        table, tenant, after = self._table(), self._query.tenant_id, None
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
