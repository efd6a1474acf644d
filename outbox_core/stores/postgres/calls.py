"""The table of calls that wait for the relay."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from psycopg.errors import UndefinedTable

from outbox_core.errors import ConfigurationError, TransientError
from outbox_core.stores.postgres.sessions import CallersConnections
from outbox_core.tasks.sql_rows import Backlog, SqlRow

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.stores.postgres.database import Queries

CALLS = "#calls"
"""The payload of the notification. Earlier releases ignore it, because it is not a tenant."""

_BATCH_BYTES = 4_000_000

# A frozen relay loses the lock when the server closes its idle transaction.
_TAKE = """SET LOCAL idle_in_transaction_session_timeout = %(lease)s;
SELECT id, payload, greatest(clock_timestamp() - created_at, '0') AS age FROM (
    SELECT *, sum(octet_length(payload)) OVER (ORDER BY id) - octet_length(payload) AS before
    FROM (SELECT * FROM OUTBOX.calls ORDER BY id LIMIT %(limit)s) first
) sized WHERE before < %(bytes)s ORDER BY id"""

_APPEND = """WITH added AS (
    INSERT INTO OUTBOX.calls (payload)
    SELECT payload FROM unnest(%(payloads)s::text[]) WITH ORDINALITY AS given (payload, position) ORDER BY position
) SELECT pg_notify(%(channel)s, %(calls)s) WHERE %(notify)s"""

_CONTAINS = """SELECT id FROM OUTBOX.calls, unnest(%(texts)s::text[]) AS wanted
WHERE strpos(payload, wanted) > 0 LIMIT 1"""


class PostgresCalls:
    """Implements `SqlCalls`."""

    def __init__(self, query: Queries, *, notify: bool) -> None:
        self._query = query
        self._notify = notify
        database = query.database
        insert = database.qualified("INSERT INTO OUTBOX.calls (payload) VALUES {values}")
        notifying = f"WITH added AS ({insert}) SELECT pg_notify('{database.schema}', '{CALLS}')"
        self._connections = CallersConnections(query, notifying if notify else insert)

    def insert(self, session: object, payloads: Sequence[str]) -> None:
        self._connections.insert(session, payloads)

    def append(self, payloads: Sequence[str]) -> None:
        channel = self._query.database.schema
        try:
            self._query(_APPEND, payloads=list(payloads), channel=channel, calls=CALLS, notify=self._notify)
        except TransientError as error:
            if isinstance(error.__cause__, UndefinedTable):
                raise ConfigurationError(f"the table {channel}.calls is missing; run `outbox schema`") from error
            raise

    def contains(self, texts: Sequence[str]) -> bool:
        return bool(self._query(_CONTAINS, texts=list(texts)))

    @contextmanager
    def taken(self, limit: int) -> Iterator[Sequence[SqlRow]]:
        query = self._query
        database = query.database
        lock = "SELECT pg_try_advisory_xact_lock(hashtext(%(name)s)) AS locked"
        lease_ms = database.limits.effect_lease // timedelta(milliseconds=1)
        with query.atomic() as transaction:
            found = []
            # A separate statement, so that the next one sees the previous relay's deletions.
            if query(lock, transaction, name=f"effect-outbox relay {database.schema}")[0]["locked"]:
                found = query(_TAKE, transaction, lease=lease_ms, limit=limit, bytes=_BATCH_BYTES)
            yield [SqlRow(row["id"], row["payload"], row["age"]) for row in found]
            if found:
                # A deletion that a crash undoes only moves its row again.
                delete = "SET LOCAL synchronous_commit = off; DELETE FROM OUTBOX.calls WHERE id = ANY(%(ids)s)"
                query(delete, transaction, ids=[row["id"] for row in found])

    def backlog(self) -> Backlog:
        statement = """SELECT count(*) AS rows, greatest(now() - min(created_at), '0') AS oldest FROM OUTBOX.calls"""
        return Backlog(**self._query(statement)[0])
