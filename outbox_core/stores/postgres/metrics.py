"""Metrics and alarms of lifecycle consumers."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.stores.postgres import schema
from outbox_core.stores.postgres.consumers import PROGRESS
from outbox_core.telemetry.metrics import (
    ALARM_ACTIVE_FOR,
    REST,
    Overview,
    active_alarm_of,
    first_of,
    latest_ticks,
    longest_of,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.stores.postgres.database import Queries
    from outbox_core.telemetry.metrics import Activity, Failure, Raised

_ZERO = timedelta(0)


class PostgresMetrics:
    """Implements ports.metrics.MetricsStore. Counters and activity describe effects, so none are stored here."""

    def __init__(self, query: Queries) -> None:
        self._query = query

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        """See the class."""

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        """See the class."""

    def activity(self) -> Sequence[Activity]:
        """See the class."""
        return ()

    def raised(self, conditions: Iterable[Raised]) -> None:
        self._query("DELETE FROM OUTBOX.alarms WHERE last_at < now() - %(age)s", age=ALARM_ACTIVE_FOR)
        statement = """INSERT INTO OUTBOX.alarms (alarm, subject, text) VALUES (%(alarm)s, %(subject)s, %(text)s)
            ON CONFLICT (alarm, subject) DO UPDATE SET text = excluded.text, last_at = now()"""
        for condition in conditions:
            self._query(statement, **asdict(condition))

    def read(self, top: int) -> Overview:
        query = self._query
        now = query("SELECT now()")[0]["now"]
        if pending := schema.pending(query):
            return Overview(now=now, schema_steps_pending=len(pending))
        consumers = {(row["tenant_id"], row["consumer_id"]): row for row in query(PROGRESS)}
        waiting = {key: row["waiting_since"] for key, row in consumers.items() if not row["paused_at"]}
        pauses = [now - row["paused_at"] for row in consumers.values() if row["paused_at"]]
        dead = query("SELECT failure_class, count(*) FROM OUTBOX.dead_letters WHERE state <> 'resolved' GROUP BY 1")
        ticks = query("SELECT name, greatest(now() - next_at, '0') AS overdue FROM OUTBOX.ticks")
        alarms = query(
            """SELECT *, row_number() OVER (PARTITION BY alarm ORDER BY since) FROM OUTBOX.alarms
            WHERE last_at > now() - %(age)s""",
            age=ALARM_ACTIVE_FOR,
        )
        return Overview(
            now=now,
            dead={"delivery": sum(row["count"] for row in dead)},
            dead_by_class=first_of(((row["failure_class"], row["count"]) for row in dead), top, REST),
            ticks_overdue=latest_ticks((row["name"], row["overdue"]) for row in ticks),
            paused={"consumer": len(pauses)},
            oldest_pause=max([_ZERO, *pauses]),
            lags=first_of(((key, row["lag"]) for key, row in consumers.items() if row["lag"]), top, (REST, REST)),
            waiting=longest_of({key: max(_ZERO, now - since) for key, since in waiting.items() if since}, top),
            consumers_stopped=sum(bool(row["stopped_for"]) for row in consumers.values()),
            alarms=dict(Counter(row["alarm"] for row in alarms)),
            conditions=[active_alarm_of(row["alarm"], row) for row in alarms if row["row_number"] <= top],
        )
