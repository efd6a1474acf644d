"""The table of calls that wait for the relay."""

from __future__ import annotations

import time
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.limits import RELAY_LEASE
from outbox_core.errors import AccessDeniedError, TransientError
from outbox_core.postgres.driver import errors
from outbox_core.postgres.schema import table_access
from outbox_core.postgres.sessions import IDENTITY, CallersConnections
from outbox_core.tasks.sql.rows import Backlog, SqlRow, TakenRows

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager

    from outbox_core.postgres.database import Queries, Row

_BATCH_BYTES = 4_000_000

# A frozen relay loses the lock when the server closes its idle transaction. Each statement must set this again.
_LEASE = f"SET LOCAL idle_in_transaction_session_timeout = {RELAY_LEASE // timedelta(milliseconds=1)};"

_LOCK = f"SELECT pg_try_advisory_xact_lock(hashtext(%(name)s)) AS locked, {IDENTITY} AS identity"

_TAKE = """SELECT id, payload, created_at, statement_timestamp() AS now FROM (
    SELECT *, sum(octet_length(payload)) OVER (ORDER BY id) - octet_length(payload) AS before
    FROM (SELECT * FROM OUTBOX.calls WHERE id <> ALL(%(without)s::bigint[]) ORDER BY id LIMIT %(limit)s) first
) sized WHERE before < %(bytes)s ORDER BY id"""

_CONTAINS = """SELECT OUTBOX.has_call(ARRAY(
    SELECT pg_catalog.hashtextextended(wanted, 0) FROM pg_catalog.unnest(%(texts)s::text[]) AS wanted
)) AS found"""

_FIND = """SELECT id, payload, created_at, statement_timestamp() AS now FROM OUTBOX.calls
WHERE OUTBOX.call_keys(payload) && ARRAY[pg_catalog.hashtextextended(%(text)s, 0)] ORDER BY id + 0 LIMIT 1"""
"""`id + 0` keeps the planner from walking the whole table in the order of its ids."""

_SCAN = """SELECT id FROM OUTBOX.calls, unnest(%(texts)s::text[]) AS wanted
WHERE strpos(payload, wanted) > 0 LIMIT 1"""

_WAITING_EVENTS = "SELECT * FROM OUTBOX.waiting_events(%(tenants)s::text[], %(limit)s::integer)"

_MISSING = (errors.UndefinedFunction, errors.UndefinedTable, errors.InvalidSchemaName)

_COUNTED = 100_000

# Beyond the counted rows, the range of ids stands for their number. Rollbacks make it too high.
_BACKLOG = """SELECT created_at, now(), (SELECT max(id) FROM OUTBOX.calls) - id + 1 AS ids,
    (SELECT count(*) FROM (SELECT FROM OUTBOX.calls ORDER BY id LIMIT %(counted)s) first) AS counted
FROM (SELECT id, created_at FROM OUTBOX.calls ORDER BY id LIMIT 1) oldest"""

_PRIVILEGES = {"application": ("INSERT",), "worker": ("SELECT", "DELETE"), "monitor": ("SELECT",)}


class Obstacle(NamedTuple):
    """Why a role cannot use the table. `used` is False only if no call is waiting."""

    text: str
    fix: str
    used: bool


class PostgresCalls:
    """Implements `SqlCalls`."""

    def __init__(self, query: Queries) -> None:
        self._query = query
        self._connections = CallersConnections(query)
        self._has_had_rows = False

    def insert(self, session: object, payloads: Sequence[str]) -> None:
        self._connections.insert(session, payloads)

    def insert_and_commit(self, payloads: Sequence[str]) -> None:
        with self._query.atomic() as transaction:
            self.insert(transaction.session, payloads)

    def remove(self, payloads: Sequence[str]) -> list[tuple[int, str]]:
        """Delete the committed rows with these payloads, and return their ids and payloads. For the test kit."""
        delete = "DELETE FROM OUTBOX.calls WHERE payload = ANY(%(payloads)s) RETURNING id, payload"
        return [(row["id"], row["payload"]) for row in self._query(delete, payloads=list(payloads))]

    def deferring(self, session: object, *, awaits: bool) -> AbstractAsyncContextManager[None]:
        return self._connections.deferring(session, awaits=awaits)

    def contains(self, texts: Sequence[str]) -> bool:
        try:
            return bool(self._query(_CONTAINS, texts=list(texts))[0]["found"])
        except TransientError as error:
            if not isinstance(error.__cause__, _MISSING):
                raise
        table = table_access(self._query, "calls").get("calls")  # The index has not been created yet.
        return table is not None and table.used and bool(self._query(_SCAN, texts=list(texts)))

    def find(self, text: str) -> SqlRow | None:
        found = self._query(_FIND, text=text)
        return next((SqlRow(row["id"], row["payload"], _age(row)) for row in found), None)

    def has_rows(self) -> bool:
        """Return whether a committed row waits, in one round trip."""
        return bool(self._query("SELECT id FROM OUTBOX.calls ORDER BY id LIMIT 1"))

    def has_row_older_than(self, age: timedelta) -> bool:
        first = self._query("SELECT created_at, statement_timestamp() AS now FROM OUTBOX.calls ORDER BY id LIMIT 1")
        return any(_age(row) > age for row in first)

    def waiting_events(self, tenant_ids: Collection[str] | None, limit: int) -> Mapping[str, str]:
        """Map the ids of the first rows to ALL_TENANTS if they hold an event of one of the tenants, or else to ""."""
        if not self._has_had_rows:
            table = table_access(self._query, "calls").get("calls")
            if table is None or not table.used:
                return {}
            self._has_had_rows = True
        rows = self._query(_WAITING_EVENTS, tenants=None if tenant_ids is None else list(tenant_ids), limit=limit)
        return {str(row["row_id"]): ALL_TENANTS if row["is_wanted"] else "" for row in rows}

    @contextmanager
    def taken(self, limit: int, without: Collection[int] = ()) -> Iterator[TakenRows]:
        schema = self._query.database.schema
        with self._query.atomic() as transaction:

            def query(statement: str = "SELECT", **values: object) -> list[Row]:
                return self._query(_LEASE + statement, transaction, **values)

            found = []
            read_at = None
            # A separate statement, so that the next one sees the previous relay's deletions.
            (lock,) = query(_LOCK, name=f"effect-outbox relay {schema}")
            if lock["locked"]:
                read_at = time.monotonic()
                found = query(_TAKE, limit=limit, without=list(without), bytes=_BATCH_BYTES)
            rows = [SqlRow(row["id"], row["payload"], _age(row), read_at) for row in found]
            taken = TakenRows(rows, f"{lock['identity']} {schema}", renew=query)
            yield taken
            if moved := [row.row_id for row in rows if row.row_id not in taken.kept]:
                # A deletion that a crash undoes only moves its row again.
                delete = "SET LOCAL synchronous_commit = off; DELETE FROM OUTBOX.calls WHERE id = ANY(%(ids)s)"
                query(delete, ids=moved)

    def backlog(self) -> Backlog:
        if obstacle := self.obstacle("monitor"):
            if obstacle.used:
                raise AccessDeniedError(f"{obstacle.text}; {obstacle.fix}")
            return Backlog(0, timedelta(0))
        found = self._query(_BACKLOG, counted=_COUNTED)
        if not found:
            return Backlog(0, timedelta(0))
        (row,) = found
        return Backlog(row["counted"] if row["counted"] < _COUNTED else row["ids"], _age(row))

    def obstacle(self, duty: str) -> Obstacle | None:
        """Return what keeps this connection's role from the duty of an application, a worker or a monitor."""
        schema = self._query.database.schema
        table = table_access(self._query, "calls").get("calls")
        if table is None:
            return Obstacle(
                f"there is no table {schema}.calls", "run `outbox schema` as the schema's owner", used=False
            )
        needed = [] if table.usable else [f'USAGE ON SCHEMA "{schema}"']
        if missing := [privilege for privilege in _PRIVILEGES[duty] if privilege not in table.granted]:
            needed.append(f'{", ".join(missing)} ON "{schema}".calls')
        if not needed:
            return None
        grants = " ".join(f'GRANT {one} TO "{table.role}";' for one in needed)
        return Obstacle(f"role {table.role!r} lacks a privilege for {schema}.calls", f"run `{grants}`", table.used)


def _age(row: Row) -> timedelta:
    """The drivers decode an interval only in the default IntervalStyle."""
    age: timedelta = row["now"] - row["created_at"]
    return max(age, timedelta(0))
