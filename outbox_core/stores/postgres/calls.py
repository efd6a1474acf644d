"""The table of calls that wait for the relay."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.stores.postgres.sessions import CallersConnections
from outbox_core.tasks.sql_rows import Backlog, SqlRow

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from contextlib import AbstractAsyncContextManager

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


class PostgresCalls:
    """Implements `SqlCalls`."""

    def __init__(self, query: Queries, *, notify: bool) -> None:
        self._query = query
        self._connections = CallersConnections(query, CALLS if notify else None)

    def insert(self, session: object, payloads: Sequence[str]) -> None:
        self._connections.insert(session, payloads)

    def insert_and_commit(self, payloads: Sequence[str]) -> None:
        """Add rows in a transaction of the outbox's own."""
        with self._query.atomic() as transaction:
            self.insert(transaction.session, payloads)

    def remove(self, payloads: Sequence[str]) -> list[tuple[int, str]]:
        """Delete the committed rows with these payloads, and return their ids and payloads. For the test kit."""
        delete = "DELETE FROM OUTBOX.calls WHERE payload = ANY(%(payloads)s) RETURNING id, payload"
        return [(row["id"], row["payload"]) for row in self._query(delete, payloads=list(payloads))]

    def deferring(self, session: object, *, awaits: bool) -> AbstractAsyncContextManager[None]:
        return self._connections.deferring(session, awaits=awaits)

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
