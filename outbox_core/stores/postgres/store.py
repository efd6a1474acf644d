"""The PostgreSQL store and its per-tenant handles."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING

from outbox_core.common.ids import require_id
from outbox_core.effects.pauses import ALL_TENANTS, Pause, PauseKind, Scope
from outbox_core.stores.postgres.consumers import PostgresConsumers
from outbox_core.stores.postgres.database import Database, Queries
from outbox_core.stores.postgres.listener import Listener
from outbox_core.stores.postgres.maintenance import PostgresMaintenance
from outbox_core.stores.postgres.metrics import PostgresMetrics
from outbox_core.stores.postgres.schema import schema_sql
from outbox_core.stores.postgres.stream import PostgresStream
from outbox_core.stores.postgres.table import TableNames, TableRows
from outbox_core.stores.postgres.writer import PostgresWriter

if TYPE_CHECKING:
    from outbox_core.common.limits import Limits


@dataclass(frozen=True, slots=True)
class PostgresTenant:
    """Implements ports.lifecycle.LifecycleStore."""

    tenant_id: str
    stream: PostgresStream
    consumers: PostgresConsumers
    entities: TableRows
    transactions: Queries


class PostgresStore:
    """Implements ports.lifecycle.LifecycleDatabase. Construction does not connect."""

    def __init__(
        self, url: str, schema: str, table: tuple[str, str, str, str], limits: Limits, *, notify: bool
    ) -> None:
        """`table` holds the names of the application's table and of its id, tenant and `deleted_at` columns."""
        names = TableNames(*table)
        self.database = Database(url, schema, limits)
        self._query = Queries(self.database, ALL_TENANTS)
        self._table = cache(lambda: names.inspect(self._query))
        self.maintenance = PostgresMaintenance(self._query, names)
        self.metrics = PostgresMetrics(self._query)
        self.writer = PostgresWriter(self.database, names, notify=notify)
        self.listener = Listener(self.database)

    def tenant(self, tenant_id: str) -> PostgresTenant:
        query = Queries(self.database, require_id(tenant_id, "tenant"))
        return PostgresTenant(
            tenant_id, PostgresStream(query), PostgresConsumers(query), TableRows(query, self._table), query
        )

    def pauses(self) -> list[Pause]:
        """Return the pauses of all consumers."""
        rows = self._query("SELECT * FROM OUTBOX.consumers WHERE paused_at IS NOT NULL AND retired_at IS NULL")
        return [
            Pause(
                scope=Scope(PauseKind.CONSUMER, row["tenant_id"], row["consumer_id"]),
                at=row["paused_at"],
                by=row["paused_by"],
                why=row["paused_why"],
            )
            for row in rows
        ]

    def schema_sql(self) -> str:
        """Return the migrations as a script, without connecting."""
        return schema_sql(self.database)
