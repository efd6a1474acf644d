"""Operations that span tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.stores.postgres import schema
from outbox_core.stores.postgres.dead_letters import REPLAYS
from outbox_core.stores.postgres.leasing import POLLABLE
from outbox_core.stores.postgres.table import OBSERVED

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.stores.postgres.database import Queries
    from outbox_core.stores.postgres.table import TableNames

_DUE = f"""
WITH due AS (
    SELECT tenant_id, consumer_id, next_poll_at, CASE
        WHEN {REPLAYS} THEN 'work'
        WHEN next_attempt_at > now() THEN 'retry'
        WHEN must_reconcile OR last_acked_sequence IS DISTINCT FROM coalesce(last_sequence, 0) THEN 'work'
        ELSE 'idle' END AS state
    FROM OUTBOX.consumers c LEFT JOIN OUTBOX.sequences USING (tenant_id)
    WHERE consumer_id = ANY(%(ids)s) AND next_poll_at <= now() AND {POLLABLE} FOR UPDATE OF c SKIP LOCKED
), chosen AS (
    (SELECT * FROM due WHERE state = 'work' ORDER BY next_poll_at LIMIT %(limit)s)
    UNION ALL SELECT * FROM due WHERE state <> 'work'
), postponed AS (
    UPDATE OUTBOX.consumers c SET idle_polls = CASE state WHEN 'idle' THEN idle_polls + 1 ELSE 0 END,
        next_poll_at = CASE state WHEN 'work' THEN now() + %(hold)s WHEN 'retry' THEN next_attempt_at
            ELSE now() + least(%(poll)s + idle_polls * %(step)s, %(cap)s) * (0.8 + 0.4 * random()) END
    FROM chosen WHERE (c.tenant_id, c.consumer_id) = (chosen.tenant_id, chosen.consumer_id)
)
SELECT tenant_id, consumer_id FROM chosen WHERE state = 'work'"""


class PostgresMaintenance:
    """Implements ports.maintenance.LifecycleMaintenance."""

    def __init__(self, query: Queries, names: TableNames) -> None:
        self._query = query
        self._names = names
        self._limits = query.database.limits

    def now(self) -> datetime:
        now: datetime = self._query("SELECT date_trunc('milliseconds', now()) AS now")[0]["now"]
        return now

    def tick_due(self, name: str, interval: timedelta) -> bool:
        statement = """INSERT INTO OUTBOX.ticks AS t (name, next_at) VALUES (%(name)s, now() + %(interval)s)
            ON CONFLICT (name) DO UPDATE SET next_at = excluded.next_at
            WHERE t.next_at NOT BETWEEN now() AND excluded.next_at + %(margin)s RETURNING 1"""
        return bool(self._query(statement, name=name, interval=interval, margin=self._limits.op_timeout))

    def due_consumers(self, consumer_ids: Sequence[str], hold: timedelta, limit: int) -> list[tuple[str, str]]:
        limits = self._limits
        backoff = {"poll": limits.consumer_poll, "step": limits.consumer_idle_step, "cap": limits.consumer_idle_cap}
        longest = limits.longest_consumer_lease + limits.op_timeout
        rows = self._query(_DUE, ids=list(consumer_ids), hold=hold, limit=limit, longest=longest, **backoff)
        return [(row["tenant_id"], row["consumer_id"]) for row in rows]

    def dead_tenants(self, after: str, limit: int) -> list[str]:
        return self._tenants("dead_letters", "state = 'unresolved'", after, limit)

    def lifecycle_tenants(self, after: str, limit: int) -> list[str]:
        return self._tenants("sequences", "true", after, limit)

    def consumer_tenants(self, after: str, limit: int) -> list[str]:
        """Return a page of the tenants that have consumers."""
        return self._tenants("consumers", "true", after, limit)

    def _tenants(self, table: str, condition: str, after: str, limit: int) -> list[str]:
        statement = f"""SELECT DISTINCT tenant_id FROM OUTBOX.{table} WHERE {condition} AND tenant_id > %(after)s
            ORDER BY tenant_id LIMIT %(limit)s"""
        return [row["tenant_id"] for row in self._query(statement, after=after, limit=limit)]

    def ensure_schema(self) -> list[str]:
        """Apply pending migrations. If a table is configured, check it first and record it afterwards."""
        table = self._names.inspect(self._query) if self._names.table else None
        applied = schema.migrate(self._query)
        if table:
            self._query("INSERT INTO OUTBOX.observed_table VALUES (%(name)s) ON CONFLICT DO NOTHING", name=table.sql)
            table.require_observed(self._query(OBSERVED))
        return applied

    def pending_schema(self) -> list[str]:
        return schema.pending(self._query)
