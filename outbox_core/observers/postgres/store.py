"""The PostgreSQL store, its handle for one tenant, and its maintenance and metrics across tenants."""

from __future__ import annotations

import logging
from collections import Counter
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS, is_id, require_id
from outbox_core.engine.pauses.scopes import Pause, PauseKind, Scope
from outbox_core.engine.telemetry.meters import REST
from outbox_core.engine.telemetry.task_runs import TaskCounts
from outbox_core.errors import AccessDeniedError
from outbox_core.observers.postgres.consumers import POLLABLE, PROGRESS, REPLAYS, PostgresConsumers
from outbox_core.observers.postgres.notifications import Listener, Notifier
from outbox_core.observers.postgres.stream import PostgresStream
from outbox_core.observers.postgres.table import OBSERVED, ObservedTable, PostgresWriter, TableNames, TableRows
from outbox_core.observers.postgres.table_problems import table_problems
from outbox_core.postgres.database import Database, Login, Queries
from outbox_core.postgres.schema import CALLS_MIGRATIONS, migrate, pending, schema_sql, table_access
from outbox_core.tasks.sql.store.calls import PostgresCalls
from outbox_core.tasks.sql.store.receipts import PostgresReceipts
from outbox_core.telemetry.metrics import (
    ALARM_ACTIVE_FOR,
    CONSUMER_FIGURES,
    Overview,
    active_alarm_of,
    first_of,
    latest_ticks,
    longest_of,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.engine.telemetry.meters import Failure, Raised
    from outbox_core.engine.telemetry.task_runs import RecentRuns, Runs, Series
    from outbox_core.telemetry.metrics import Activity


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

_ZERO = timedelta(0)

_log = logging.getLogger("outbox.bootstrap")


@dataclass(frozen=True, slots=True)
class PostgresTenant:
    """Implements `LifecycleStore`."""

    tenant_id: str
    stream: PostgresStream
    consumers: PostgresConsumers
    entities: TableRows
    transactions: Queries


class PostgresStore:
    """Implements `LifecycleDatabase`. Construction does not connect."""

    def __init__(
        self,
        url: str,
        schema: str,
        table: tuple[str, str, str, str],
        limits: Limits,
        *,
        notify: bool,
        login: Login = dict,
    ) -> None:
        """`table` holds the names of the application's table and of its id, tenant and `deleted_at` columns."""
        names = TableNames(*table)
        self.database = Database(url, schema, limits, login)
        self._query = Queries(self.database, ALL_TENANTS)
        self._table = ObservedTable(names, self._query)
        self.maintenance = PostgresMaintenance(self._query, names)
        self.metrics = PostgresMetrics(self._query)
        self._notifier = Notifier(self._query)
        self.writer = PostgresWriter(self.database, names, self._notifier if notify else None)
        self.calls = PostgresCalls(self._query)
        self.listener = Listener(self.database)
        self._receipts: dict[str, PostgresReceipts] = {}

    def receipts(self, mongo_db: str) -> PostgresReceipts:
        """Return the receipts of the tasks in a MongoDB database."""
        if mongo_db not in self._receipts:
            self._receipts[mongo_db] = PostgresReceipts(self._query, mongo_db)
        return self._receipts[mongo_db]

    def watch_tenants(self, wake: Callable[[str | None], object]) -> Callable[[], None]:
        """Call back with the tenant of each deletion, or None if some may have been missed. Return an undo function."""
        return self.listener.watch(lambda payload: (payload is None or is_id(payload)) and wake(payload))

    def close(self) -> None:
        """Send the notifications that are due, and close the idle connections."""
        self._notifier.close()
        self.database.close()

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


class PostgresMaintenance:
    """Implements `LifecycleMaintenance`."""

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

    def tenants_without(self, consumer_id: str, limit: int) -> list[str]:
        statement = """SELECT tenant_id FROM OUTBOX.sequences
            EXCEPT SELECT tenant_id FROM OUTBOX.consumers WHERE consumer_id = %(consumer)s LIMIT %(limit)s"""
        return [row["tenant_id"] for row in self._query(statement, consumer=consumer_id, limit=limit)]

    def consumer_tenants(self, after: str, limit: int) -> list[str]:
        """Return a page of the tenants that have consumers."""
        return self._tenants("consumers", "true", after, limit)

    def audit_tenants(self, after: str, limit: int) -> list[str]:
        """Unlike DISTINCT, the recursion reads one index key per tenant."""
        statement = """WITH RECURSIVE found AS (
            SELECT min(tenant_id) AS id FROM OUTBOX.audit WHERE tenant_id > %(after)s
            UNION ALL SELECT (SELECT min(tenant_id) FROM OUTBOX.audit WHERE tenant_id > id) FROM found WHERE id > ''
        ) SELECT id FROM found WHERE id > '' LIMIT %(limit)s"""
        return [row["id"] for row in self._query(statement, after=after, limit=limit)]

    def prune_audit(self, tenant_id: str, older_than: timedelta, limit: int) -> int:
        """`at` has no index, so only the first records by id are examined."""
        statement = """DELETE FROM OUTBOX.audit WHERE tenant_id = %(id)s AND at < now() - %(age)s AND audit_id = ANY(
            ARRAY(SELECT audit_id FROM OUTBOX.audit WHERE tenant_id = %(id)s ORDER BY audit_id LIMIT %(limit)s)
        ) RETURNING 1"""
        return len(self._query(statement, id=tenant_id, age=older_than, limit=limit))

    def _tenants(self, table: str, condition: str, after: str, limit: int) -> list[str]:
        statement = f"""SELECT DISTINCT tenant_id FROM OUTBOX.{table} WHERE {condition} AND tenant_id > %(after)s
            ORDER BY tenant_id LIMIT %(limit)s"""
        return [row["tenant_id"] for row in self._query(statement, after=after, limit=limit)]

    def table_problems(self) -> list[str]:
        """Describe how rows of the observed table can vanish without an event."""
        return table_problems(self._query, self._names)

    def holds_consumers(self) -> bool:
        """Return whether the schema has an observed table, a consumer or a stream. Any role may ask."""
        tables = table_access(self._query, "observed_table", "consumers", "sequences")
        return any(
            self._query(f"SELECT 1 FROM OUTBOX.{name} LIMIT 1") if table.readable else table.used
            for name, table in tables.items()
        )

    def ensure_schema(self, *, strict: bool = False, needed_only: bool = False) -> list[str]:
        """Apply pending migrations. If a table is configured, check it first and record it afterwards.

        Unless `strict`, a role that may not create the relay's table leaves that migration pending.
        """
        table = self._names.inspect(self._query) if self._names.table else None
        try:
            applied = migrate(self._query, needed_only=needed_only)
        except AccessDeniedError:
            if strict or self.pending_schema():
                raise
            names = ", ".join(pending(self._query))
            _log.info("migration %s is pending; run `outbox schema` as the schema's owner", names)
            applied = []
        if table:
            self._query("INSERT INTO OUTBOX.observed_table VALUES (%(name)s) ON CONFLICT DO NOTHING", name=table.sql)
            table.require_observed(self._query(OBSERVED))
        return applied

    def pending_schema(self) -> list[str]:
        return _consumers_pending(self._query)

    def pending_migrations(self) -> list[str]:
        """Unlike `pending_schema`, include the one that consumers do not need."""
        return pending(self._query)


def _consumers_pending(query: Queries) -> list[str]:
    return [name for name in pending(query) if name not in CALLS_MIGRATIONS]


class PostgresMetrics:
    """Implements `MetricsStore`. Counters and activity describe effects, so none are stored here."""

    def __init__(self, query: Queries) -> None:
        self._query = query

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        pass

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        pass

    def activity(self) -> Sequence[Activity]:
        return ()

    def add_runs(self, runs: Mapping[Series, Runs]) -> None:
        pass

    def recent_runs(self, now: datetime, minutes: int) -> Mapping[Series, RecentRuns]:  # noqa: ARG002 - the port's
        return {}

    def total_runs(self) -> Mapping[Series, Runs]:
        return {}

    def task_counts(self, tenant_id: str | None, budget: int, *, all_work: bool = False) -> TaskCounts:  # noqa: ARG002 - the port's
        return TaskCounts(self._query("SELECT now()")[0]["now"], ())

    def raised(self, conditions: Iterable[Raised]) -> None:
        self._query("DELETE FROM OUTBOX.alarms WHERE last_at < now() - %(age)s", age=ALARM_ACTIVE_FOR)
        statement = """INSERT INTO OUTBOX.alarms (alarm, subject, text) VALUES (%(alarm)s, %(subject)s, %(text)s)
            ON CONFLICT (alarm, subject) DO UPDATE SET text = excluded.text, last_at = now()"""
        for condition in conditions:
            self._query(statement, alarm=condition.alarm, subject=condition.subject, text=condition.text)

    def alarm_subjects(self, alarm: str) -> set[str]:
        statement = "SELECT subject FROM OUTBOX.alarms WHERE alarm = %(alarm)s AND last_at > now() - %(age)s"
        return {row["subject"] for row in self._query(statement, alarm=alarm, age=ALARM_ACTIVE_FOR)}

    def read(self, top: int, *, backlog: bool = True) -> Overview:  # noqa: ARG002 - it has no such figures
        query = self._query
        now = query("SELECT now()")[0]["now"]
        if steps := _consumers_pending(query):
            return Overview(now=now, schema_steps_pending=len(steps), unknown=CONSUMER_FIGURES)
        consumers = {(row["tenant_id"], row["consumer_id"]): row for row in query(PROGRESS)}
        waiting = {key: row["waiting_since"] for key, row in consumers.items() if not row["paused_at"]}
        pauses = [now - row["paused_at"] for row in consumers.values() if row["paused_at"]]
        dead = query("SELECT failure_class, count(*) FROM OUTBOX.dead_letters WHERE state <> 'resolved' GROUP BY 1")
        ticks = query("SELECT name, next_at FROM OUTBOX.ticks")
        alarms = query(
            """SELECT *, row_number() OVER (PARTITION BY alarm ORDER BY since) FROM OUTBOX.alarms
            WHERE last_at > now() - %(age)s""",
            age=ALARM_ACTIVE_FOR,
        )
        return Overview(
            now=now,
            dead={"delivery": sum(row["count"] for row in dead)},
            dead_by_class=first_of(((row["failure_class"], row["count"]) for row in dead), top, REST),
            ticks_overdue=latest_ticks((row["name"], max(_ZERO, now - row["next_at"])) for row in ticks),
            paused={"consumer": len(pauses)},
            oldest_pause=max([_ZERO, *pauses]),
            lags=first_of(((key, row["lag"]) for key, row in consumers.items() if row["lag"]), top, (REST, REST)),
            waiting=longest_of({key: max(_ZERO, now - since) for key, since in waiting.items() if since}, top),
            consumers_stopped=sum(bool(row["stopped_for"]) for row in consumers.values()),
            alarms=dict(Counter(row["alarm"] for row in alarms)),
            conditions=[active_alarm_of(row["alarm"], row) for row in alarms if row["row_number"] <= top],
        )
