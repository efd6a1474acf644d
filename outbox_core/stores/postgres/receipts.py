"""The table of receipts. A receipt is inserted before its function runs, so an overlapping run waits for its commit."""

from __future__ import annotations

import logging
from collections import deque
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.errors import DefinitiveError, InvalidInputError
from outbox_core.stores.postgres.savepoints import async_savepoint, savepoint
from outbox_core.stores.postgres.schema import table_access
from outbox_core.stores.postgres.sessions import CallersConnections, CallersTable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from datetime import datetime

    from outbox_core.effects.stored import StoredEffect
    from outbox_core.stores.postgres.database import Queries
    from outbox_core.tasks.sql.receipts import Receipt

GRACE = timedelta(days=30)
"""A receipt outlasts its task by this long, because a frozen worker or a restored backup may still run the task."""

_REMEMBERED_WRITES = 1_000
_log = logging.getLogger("outbox.run")

_TABLE = CallersTable("receipts", "result", "SELECT, INSERT, UPDATE, DELETE")

_INSERT = """INSERT INTO OUTBOX.receipts AS stored (mongo_db, effect_id, key, live_at, id_window)
VALUES (%s, %s, %s, %s::text::timestamptz, %s::text::interval)
ON CONFLICT (mongo_db, effect_id, key) DO UPDATE
SET result = NULL, live_at = excluded.live_at, id_window = excluded.id_window,
    created_at = DEFAULT, review_at = DEFAULT, missing_since = NULL
WHERE excluded.live_at >= stored.live_at + stored.id_window RETURNING 1"""
_READ = "SELECT result FROM OUTBOX.receipts WHERE mongo_db = %s AND effect_id = %s AND key = %s"

# Only this transaction has inserted a row at its own `now()`.
_COMPLETE = """UPDATE OUTBOX.receipts SET result = %s
WHERE mongo_db = %s AND effect_id = %s AND key = %s AND created_at = now() RETURNING 1"""

_ERASE = """UPDATE OUTBOX.receipts SET result = NULL
WHERE mongo_db = %(mongo_db)s AND effect_id = ANY(%(ids)s) AND result IS NOT NULL"""

_DUE = """SELECT ctid::text AS place, effect_id FROM OUTBOX.receipts
WHERE mongo_db = %(mongo_db)s AND review_at <= now() ORDER BY review_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED"""

# An update gives a row a new ctid, so the later statements see only the receipts whose tasks are missing.
_REVIEW = """UPDATE OUTBOX.receipts AS stored SET missing_since = NULL,
    live_at = greatest(stored.live_at, task.live_at),
    result = CASE WHEN NOT task.is_erased THEN result END,
    review_at = now() + least(greatest(now() - created_at, interval '1 hour'), interval '1 day')
FROM unnest(%(ids)s::text[], %(called)s::timestamptz[], %(live)s::timestamptz[], %(erased)s::boolean[])
    AS task (effect_id, called_at, live_at, is_erased)
WHERE stored.ctid = ANY(%(places)s::tid[]) AND stored.effect_id = task.effect_id
    AND (task.called_at >= stored.live_at + stored.id_window) IS NOT TRUE;
DELETE FROM OUTBOX.receipts WHERE ctid = ANY(%(places)s::tid[]) AND missing_since <= now() - %(grace)s;
UPDATE OUTBOX.receipts SET result = NULL, missing_since = coalesce(missing_since, now()), review_at = now() + %(grace)s
WHERE ctid = ANY(%(places)s::tid[])"""


class PostgresReceipts:
    """Implements `Receipts` for the tasks of one MongoDB database."""

    def __init__(self, query: Queries, mongo_db: str) -> None:
        self._query = query
        self._mongo_db = mongo_db
        self._connections = CallersConnections(query, _TABLE)
        self._written: deque[Receipt] = deque(maxlen=_REMEMBERED_WRITES)

    def run(self, session: object, receipt: Receipt, write: Callable[[], str]) -> str:
        fetch = self._connections.fetch
        key = (self._mongo_db, receipt.effect_id, receipt.key)
        with savepoint(session):
            if not fetch(session, _INSERT, [*key, *_times(receipt)]):
                return self._stored_result(receipt, fetch(session, _READ, key))
            result = write()
            self._note_completed(receipt, fetch(session, _COMPLETE, [result, *key]))
        return result

    async def arun(self, session: object, receipt: Receipt, write: Callable[[], Awaitable[str]]) -> str:
        fetch = self._connections.afetch
        key = (self._mongo_db, receipt.effect_id, receipt.key)
        async with async_savepoint(session):
            if not await fetch(session, _INSERT, [*key, *_times(receipt)]):
                return self._stored_result(receipt, await fetch(session, _READ, key))
            result = await write()
            self._note_completed(receipt, await fetch(session, _COMPLETE, [result, *key]))
        return result

    def _stored_result(self, receipt: Receipt, row: Sequence[Any]) -> str:
        if row[0] is None:
            raise DefinitiveError(
                f"run_once {receipt.name!r} has already run, but has no result: it was erased or has expired, "
                "or the function committed the transaction or used its own name again"
            )
        if receipt in self._written.copy():
            _log.warning(
                "run_once %r was used twice in one run, so its function was skipped; give each write its own name",
                receipt.name,
            )
        return str(row[0])

    def _note_completed(self, receipt: Receipt, row: object) -> None:
        if row is None:
            raise InvalidInputError(
                f"run_once {receipt.name!r}: the function must not commit or roll back the transaction"
            )
        self._written.append(receipt)

    def erase(self, effect_ids: Sequence[str]) -> None:
        if effect_ids and has_receipts(self._query):
            self._query(_ERASE, mongo_db=self._mongo_db, ids=list(effect_ids))

    def clear(self) -> None:
        """Delete the committed receipts. For the test kit."""
        if has_receipts(self._query):
            self._query("DELETE FROM OUTBOX.receipts WHERE mongo_db = %(mongo_db)s", mongo_db=self._mongo_db)

    def review(
        self, find_tasks: Callable[[set[str]], Sequence[StoredEffect]], clock: Callable[[], datetime], limit: int
    ) -> int:
        """Compare a page of receipts with their tasks, and return its size. `clock` gives MongoDB's time."""
        if not has_receipts(self._query):
            return 0
        with self._query.atomic() as transaction:
            due = self._query(_DUE, transaction, mongo_db=self._mongo_db, limit=limit)
            if not due:
                return 0
            now = clock()
            tasks = find_tasks({row["effect_id"] for row in due})
            self._query(
                _REVIEW,
                transaction,
                places=[row["place"] for row in due],
                ids=[task.effect_id for task in tasks],
                called=[task.first_created_at or task.created_at for task in tasks],
                live=[task.done_at or now for task in tasks],
                erased=[task.is_erased for task in tasks],
                grace=GRACE,
            )
        return len(due)


def has_receipts(query: Queries) -> bool:
    """Return False if `run_once` has never been used. This needs neither the table nor a privilege."""
    table = table_access(query, _TABLE.name).get(_TABLE.name)
    return table is not None and table.used


def _times(receipt: Receipt) -> tuple[str, str]:
    return receipt.called_at.isoformat(), f"{receipt.id_window.total_seconds()} seconds"
