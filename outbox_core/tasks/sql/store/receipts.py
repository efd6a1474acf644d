"""The table of receipts. A receipt is inserted before its function runs, so an overlapping run waits for its commit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.errors import DefinitiveError, InvalidInputError
from outbox_core.postgres.savepoints import async_savepoint, savepoint
from outbox_core.postgres.schema import table_access
from outbox_core.postgres.sessions import CallersConnections, CallersTable
from outbox_core.tasks.sql.receipts import GRACE, HASH_BITS, Written

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.postgres.database import Queries
    from outbox_core.tasks.sql.receipts import Receipt

_TABLE = CallersTable("receipts", "result", "SELECT, INSERT, UPDATE, DELETE")

# A caller's transaction finds a receipt only with ON CONFLICT. Under SERIALIZABLE, any scan would lock a page of the
# index, or all of a small table, and so conflict with other tasks. RETURNING omits a row that is not updated, so the
# statement leaves a stored result in a setting of the transaction.
_INSERT = """INSERT INTO OUTBOX.receipts AS stored (mongo_db, effect_id, key, live_at, id_window)
VALUES (%s, %s, %s, %s::text::timestamptz, %s::text::interval)
ON CONFLICT (mongo_db, effect_id, key) DO UPDATE
SET result = NULL, live_at = excluded.live_at, id_window = excluded.id_window,
    created_at = DEFAULT, review_at = DEFAULT, missing_since = NULL
WHERE CASE WHEN excluded.live_at >= stored.live_at + stored.id_window THEN true
    ELSE set_config('outbox.receipt', coalesce(stored.result, ''), true) IS NULL END
RETURNING txid_current()::text"""
_READ = "SELECT current_setting('outbox.receipt')"

# This does nothing if the function has ended the transaction. If the row is gone, the new one has no result.
_COMPLETE = """INSERT INTO OUTBOX.receipts (mongo_db, effect_id, key, live_at, id_window)
SELECT %s::text, %s::text, %s::text, %s::text::timestamptz, %s::text::interval WHERE txid_current()::text = %s
ON CONFLICT (mongo_db, effect_id, key) DO UPDATE SET result = %s RETURNING result IS NOT NULL"""

_MARK = """INSERT INTO OUTBOX.receipts (mongo_db, effect_id, key, live_at, id_window)
VALUES (%s, %s, %s, %s::text::timestamptz, %s::text::interval)
ON CONFLICT (mongo_db, effect_id, key) DO UPDATE SET result = %s RETURNING true"""

_BLANKS = " \t"
"""The digits of the hashes and the mark that follow a result. A JSON parser ignores them."""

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

    def run(self, session: object, receipt: Receipt, write: Callable[[], str]) -> Written:
        fetch = self._connections.fetch
        row = self._row(receipt)
        with savepoint(session):
            transaction = fetch(session, _INSERT, row)
            if transaction is None:
                written = _found(receipt, fetch(session, _READ, ()))
                if receipt.run_mark is not None:
                    fetch(session, _MARK, [*row, _as_text(written, receipt)])
                return written
            written = Written(write(), receipt.task_arguments, receipt.own_arguments, is_new=True)
            completed = fetch(session, _COMPLETE, [*row, transaction[0], _as_text(written, receipt)])
            _require_completed(receipt, completed)
        return written

    async def arun(self, session: object, receipt: Receipt, write: Callable[[], Awaitable[str]]) -> Written:
        fetch = self._connections.afetch
        row = self._row(receipt)
        async with async_savepoint(session):
            transaction = await fetch(session, _INSERT, row)
            if transaction is None:
                written = _found(receipt, await fetch(session, _READ, ()))
                if receipt.run_mark is not None:
                    await fetch(session, _MARK, [*row, _as_text(written, receipt)])
                return written
            written = Written(await write(), receipt.task_arguments, receipt.own_arguments, is_new=True)
            completed = await fetch(session, _COMPLETE, [*row, transaction[0], _as_text(written, receipt)])
            _require_completed(receipt, completed)
        return written

    def _row(self, receipt: Receipt) -> list[str]:
        id_window = f"{receipt.id_window.total_seconds()} seconds"
        return [self._mongo_db, receipt.effect_id, receipt.key, receipt.called_at.isoformat(), id_window]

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


def _as_text(written: Written, receipt: Receipt) -> str:
    numbers = (written.task_arguments, written.own_arguments, receipt.run_mark)
    return written.result + "\n".join(map(_as_blanks, numbers))


def _as_blanks(number: int | None) -> str:
    return "" if number is None else f"{number:0{HASH_BITS}b}".translate(str.maketrans("01", _BLANKS))


def _from_blanks(blanks: str) -> int | None:
    return int(blanks.translate(str.maketrans(_BLANKS, "01")), 2) if len(blanks) == HASH_BITS else None


def _found(receipt: Receipt, row: Sequence[Any]) -> Written:
    stored: str = row[0]
    if not stored:
        raise DefinitiveError(
            f"run_once {receipt.name!r} has already run, but has no result: it was erased or has expired, "
            "or the function committed the transaction or used its own name again"
        )
    result = stored.rstrip()
    of_task, own, mark, *_ = map(_from_blanks, f"{stored[len(result) :]}\n\n".split("\n"))  # Old receipts have fewer.
    return Written(result, of_task, own, is_new=False, is_repeated=mark is not None and mark == receipt.run_mark)


def _require_completed(receipt: Receipt, row: Sequence[Any] | None) -> None:
    if row is None or not row[0]:
        raise InvalidInputError(f"run_once {receipt.name!r}: the function must not commit or roll back the transaction")
