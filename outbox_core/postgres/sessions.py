"""Store rows in a caller's transaction, once its database is known to be the outbox's and to accept them."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.sql_sessions import is_async_sql_session, unscoped
from outbox_core.errors import (
    AccessDeniedError,
    ConfigurationError,
    ContentionError,
    InvalidInputError,
    OutboxError,
    TransientError,
)
from outbox_core.postgres.callers import FAILED, MUST_AWAIT, async_caller_of, caller_of
from outbox_core.postgres.database import identifier, quoted, sqlstate, summary
from outbox_core.postgres.deferred import Deferred, deferred_for

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator, Sequence

    from outbox_core.postgres.callers import Address, Caller
    from outbox_core.postgres.database import Queries

_CHUNK_ROWS = 1_000
_CHUNK_BYTES = 4_000_000
_CONFLICTS = frozenset({"40001", "40P01", "55P03"})

IDENTITY = "pg_catalog.concat(current_database(), ' ', extract(epoch FROM pg_postmaster_start_time()))"

# This reads only catalogues, so it cannot fail and abort the caller's transaction. The last column is null if there is
# no table.
_CHECK = f"""SELECT {IDENTITY}, pg_backend_pid(), current_user::text, (
    SELECT has_schema_privilege(n.oid, 'USAGE') AND has_column_privilege(c.oid, %s::text, 'INSERT')
    FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relname = %s AND n.nspname = %s
)"""


class CallersTable(NamedTuple):
    """A table that callers write to, a column that they insert, and the privileges to grant them."""

    name: str
    column: str
    privileges: str


_CALLS = CallersTable("calls", "payload", "INSERT")


class CallersConnections:
    """Writes to one of the outbox's tables on callers' connections."""

    def __init__(self, query: Queries, table: CallersTable = _CALLS) -> None:
        self._table = table
        self._query = query
        self._schema = query.database.schema
        self._check_values = (table.column, table.name, self._schema)
        self._insert = f"INSERT INTO {quoted(self._schema, table.name)} ({table.column}) VALUES "
        self._checked: dict[Address, bool] = {}
        """The addresses that passed the check, and whether each is known to have no pooler."""

    def insert(self, session: object, payloads: Sequence[str]) -> None:
        """Insert at once, so that savepoints apply. For an asynchronous session, add to its `deferring` block."""
        session = unscoped(session)
        if is_async_sql_session(session):
            deferred = deferred_for(self, session)
            if deferred is None:
                raise InvalidInputError(MUST_AWAIT)
            deferred.add(payloads)
            return
        with self._checked_caller(session) as caller:
            for statement, values in self._inserts(payloads):
                caller.run(statement, values)

    def fetch(self, session: object, statement: str, values: Sequence[str]) -> Any:  # noqa: ANN401 - a driver's row
        """Run a statement in the session's transaction, and return its first row or None."""
        with self._checked_caller(session) as caller:
            return caller.run(self._query.database.qualified(statement), values, fetch=True)

    async def afetch(self, session: object, statement: str, values: Sequence[str]) -> Any:  # noqa: ANN401 - as above
        """Like `fetch`, for an asynchronous session."""
        caller = await self._checked_async_caller(session)
        with self._explained(caller):
            return await caller.arun(self._query.database.qualified(statement), values, fetch=True)

    @contextmanager
    def _checked_caller(self, session: object) -> Iterator[Caller]:
        caller = caller_of(session)
        with self._explained(caller) as address:
            if address not in self._checked:
                self._check(caller, caller.run(_CHECK, self._check_values, fetch=True))
            yield caller

    async def _checked_async_caller(self, session: object) -> Caller:
        caller = await async_caller_of(session)
        with self._explained(caller) as address:
            if address not in self._checked:
                found = await caller.arun(_CHECK, self._check_values, fetch=True)
                await asyncio.to_thread(self._check, caller, found)
        return caller

    @asynccontextmanager
    async def deferring(self, session: object, *, awaits: bool) -> AsyncIterator[None]:
        """Let synchronous code insert with an asynchronous session. `awaits` means that the block may use it too."""
        deferred = deferred_for(self, session)
        if deferred is not None and deferred.is_current():  # Sharing its buffer keeps the calls in order.
            async with deferred.flushing():
                yield
            return
        caller = await self._checked_async_caller(session)
        deferred = Deferred(self, session, caller, partial(self._ainsert, caller))
        with deferred.opened(watch=awaits):
            async with deferred.flushing():
                yield

    async def _ainsert(self, caller: Caller, payloads: Sequence[str]) -> None:
        caller.require_transaction()
        with self._explained(caller):
            for statement, values in self._inserts(payloads):
                await caller.arun(statement, values)

    def _inserts(self, payloads: Sequence[str]) -> Iterator[tuple[str, Sequence[str]]]:
        start = size = 0
        for end, payload in enumerate(payloads, 1):
            size += len(payload)
            if end == len(payloads) or end - start == _CHUNK_ROWS or size >= _CHUNK_BYTES:
                yield self._insert + ", ".join(["(%s)"] * (end - start)), payloads[start:end]
                start = end
                size = 0

    def _check(self, caller: Caller, found: Sequence[Any]) -> None:
        address = caller.address
        identity, backend_pid, role, granted = found
        if not self._query.database.is_at(address.host, address.port, address.database):
            (own,) = self._query(f"SELECT {IDENTITY} AS identity")
            if own["identity"] != identity:
                raise InvalidInputError(
                    f"session: it is connected to {address.host}:{address.port}/{address.database}, but workers relay "
                    "calls only from the database of OUTBOX_POSTGRES_URL"
                )
        if granted is None:
            raise self._no_table()
        if not granted:
            raise self._no_privilege(role)
        self._checked[address] = caller.is_direct(backend_pid)

    @contextmanager
    def _explained(self, caller: Caller) -> Iterator[Address]:
        """Translate the driver's error, and keep it as the cause."""
        address = caller.address
        if self._checked.get(address):
            caller.allow_prepared()
        try:
            yield address
        except caller.errors as error:
            self._checked.pop(address, None)
            cause = caller.failed(error)
            raise self._translated(cause, address) from cause

    def _translated(self, error: BaseException, address: Address) -> OutboxError:
        match sqlstate(error):
            case "42P01" | "3F000":
                return self._no_table()
            case "42501":
                return self._no_privilege(address.user)
            case "25006":
                return InvalidInputError(
                    f"session: its transaction is read-only, so it cannot store {self._table.name}"
                )
            case "25P02":
                return InvalidInputError(f"session: {FAILED}")
            case code:
                return ContentionError(summary(error)) if code in _CONFLICTS else TransientError(summary(error))

    def _no_table(self) -> OutboxError:
        return ConfigurationError(
            f"the database has no table {self._schema}.{self._table.name}: run `outbox schema`, or Django's `migrate`"
        )

    def _no_privilege(self, role: str) -> OutboxError:
        schema, grantee = map(identifier, (self._schema, role))
        return AccessDeniedError(
            f"role {role!r} may not store {self._table.name}: GRANT USAGE ON SCHEMA {schema} TO {grantee}; "
            f"GRANT {self._table.privileges} ON {schema}.{self._table.name} TO {grantee}"
        )
