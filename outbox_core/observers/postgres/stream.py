"""A tenant's lifecycle stream.

Sequence numbers come from a counter row that stays locked until the writer commits. A SQL sequence would follow neither
commit order nor rollbacks.
"""

from __future__ import annotations

from datetime import UTC
from typing import TYPE_CHECKING

from outbox_core.engine.mongo.decoding import why_invalid
from outbox_core.observers.events import EVENT_TYPES, PAYLOAD_VERSION, LifecycleEvent, PriorStatus, UnreadableEvent
from outbox_core.observers.store import codec
from outbox_core.observers.store.protocols import StreamPage

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.observers.events import StreamEntry
    from outbox_core.postgres.database import Queries, Row

HEAD = "coalesce((SELECT last_sequence FROM OUTBOX.sequences WHERE tenant_id = %(tenant)s), 0)"

APPEND = """
counter AS (
    INSERT INTO OUTBOX.sequences AS s (tenant_id, last_sequence) SELECT %(tenant)s, 1 FROM change
    ON CONFLICT (tenant_id) DO UPDATE SET last_sequence = s.last_sequence + 1 RETURNING tenant_id, last_sequence
), event AS (
    INSERT INTO OUTBOX.events
        (tenant_id, sequence, event_id, event_type, task_id, deleted_at, prior_column, prior_status, writer_process_id)
    SELECT tenant_id, last_sequence,
        %(id_prefix)s || ':' || %(task_id)s || to_char(deleted_at AT TIME ZONE 'UTC', ':YYYY-MM-DD"T"HH24:MI:SS.MS"Z"'),
        %(event_type)s, %(task_id)s, deleted_at, %(prior_column)s, %(prior_status)s, %(writer_process_id)s
    FROM change, counter RETURNING sequence, event_id, deleted_at, occurred_at
)"""
"""Common table expressions that append one event if `change` has a row, which provides `deleted_at`."""


class PostgresStream:
    """Implements `StreamReader`."""

    def __init__(self, query: Queries) -> None:
        self._query = query

    def head(self) -> int:
        return int(self._query(f"SELECT {HEAD} AS head")[0]["head"])

    def read_after(self, sequence: int, limit: int) -> StreamPage:
        """One statement reads the head and the events from one snapshot."""
        rows = self._query(
            f"""SELECT * FROM (SELECT {HEAD} AS head) h LEFT JOIN (
                SELECT * FROM OUTBOX.events WHERE tenant_id = %(tenant)s AND sequence > %(after)s
                ORDER BY sequence LIMIT %(limit)s
            ) e ON true ORDER BY sequence""",
            after=sequence,
            limit=limit,
        )
        return StreamPage(rows[0]["head"], [_entry(row) for row in rows if row["sequence"] is not None])

    def floor(self) -> int:
        lowest = f"SELECT coalesce(min(sequence), {HEAD} + 1) AS floor FROM OUTBOX.events WHERE tenant_id = %(tenant)s"
        return int(self._query(lowest)[0]["floor"])

    def prune(self, up_to: int, older_than: timedelta, limit: int) -> int:
        statement = """
            DELETE FROM OUTBOX.events WHERE tenant_id = %(tenant)s AND sequence <= (
                SELECT max(sequence) FILTER (WHERE all_old) FROM (
                    SELECT sequence, bool_and(occurred_at < now() - %(age)s) OVER (ORDER BY sequence) AS all_old
                    FROM OUTBOX.events WHERE tenant_id = %(tenant)s AND sequence <= %(up_to)s
                    ORDER BY sequence LIMIT %(limit)s
                ) oldest
            ) RETURNING 1"""
        return len(self._query(statement, up_to=up_to, age=older_than, limit=limit))


def event_of(row: Row) -> LifecycleEvent:
    """Decode an event, or raise ValueError. The columns are typed, so the document model would only cost time."""
    event = LifecycleEvent(
        tenant_id=row["tenant_id"],
        sequence=row["sequence"],
        event_type=row["event_type"],
        task_id=row["task_id"],
        deleted_at=row["deleted_at"].astimezone(UTC),
        prior_column=row["prior_column"],
        prior_status=PriorStatus(row["prior_status"]),
        writer_process_id=row["writer_process_id"],
        occurred_at=row["occurred_at"].astimezone(UTC),
    )
    return codec.with_matching_id(event, row["event_id"])


def _entry(row: Row) -> StreamEntry:
    if row["event_type"] not in EVENT_TYPES or row["payload_version"] > PAYLOAD_VERSION:
        why = f"a newer version wrote the event type {row['event_type']!r}, payload version {row['payload_version']}"
        return UnreadableEvent(row["sequence"], row["event_id"], why, unknown=True)
    try:
        return event_of(row)
    except ValueError as error:
        return codec.unreadable_entry(row, row["sequence"], why_invalid(error))
