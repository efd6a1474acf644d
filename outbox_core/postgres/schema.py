"""Apply or print the files in `migrations/`. Never edit a released one; add the next number."""

from __future__ import annotations

import logging
from pathlib import Path
from textwrap import indent
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.system import SystemClock
from outbox_core.errors import ConfigurationError, ContentionError
from outbox_core.postgres.database import quoted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.common.transactions import Transaction
    from outbox_core.postgres.database import Database, Queries

MIGRATIONS = {path.stem: path for path in sorted(Path(__file__).with_name("migrations").glob("*.sql"))}
CALLS_MIGRATIONS = ("0003_calls", "0004_call_keys", "0005_django_results", "0006_waiting_events", "0007_receipts")
"""Consumers do not need them."""

BACKGROUND_MIGRATIONS = frozenset({"0004_call_keys", "0005_django_results", "0006_waiting_events", "0007_receipts"})
"""Workers relay calls without them. A worker waits for any migration that is not listed here."""

OLDEST_SERVER = 150_000

LOCK_WAIT_MS = 500
"""A statement that waits for a table's lock makes all later writes wait too, so it gives up and is repeated."""

PAUSE_S = 2.0
_ATTEMPTS_PER_REPORT = 4

_log = logging.getLogger("outbox.schema")
_clock = SystemClock()

# Any role may run this.
_TABLES = """SELECT relname, pg_relation_size(c.oid) > 0 AS used, current_user AS role,
    has_schema_privilege(n.oid, 'USAGE') AS usable,
    ARRAY(SELECT p FROM unnest('{SELECT,INSERT,DELETE}'::text[]) p WHERE has_table_privilege(c.oid, p)) AS granted
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE nspname = %(schema)s AND relname = ANY(%(names)s)"""

# CREATE SCHEMA IF NOT EXISTS would need a privilege on the database even if the schema exists.
_REGISTRY = """SELECT pg_advisory_xact_lock(hashtext('effect-outbox schema'));
DO $$ BEGIN IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = '{name}') THEN
    CREATE SCHEMA {quoted};
END IF; END $$;
CREATE TABLE IF NOT EXISTS OUTBOX.migrations (name text PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now());
"""
_STEP = """
DO $$ BEGIN IF NOT EXISTS (SELECT FROM OUTBOX.migrations WHERE name = '{name}') THEN
{body}
    INSERT INTO OUTBOX.migrations (name) VALUES ('{name}');
END IF; END $$;
"""
# For scripts, which cannot repeat their own transaction. Leaving the inner block releases the locks that it took.
_UNTIL_LOCKED = """
DO $attempts$ DECLARE usual_wait text := current_setting('lock_timeout'); BEGIN
SET LOCAL lock_timeout = {lock_wait_ms};
LOOP BEGIN
{steps}
EXIT;
EXCEPTION WHEN lock_not_available THEN
    RAISE NOTICE 'waiting for an open transaction on the tables of the outbox to end';
    PERFORM pg_sleep({pause_s});
END; END LOOP;
PERFORM set_config('lock_timeout', usual_wait, true);
END $attempts$;
"""


class TableAccess(NamedTuple):
    """What a role may do with one of the outbox's tables. `used` is False only if the table is empty."""

    used: bool
    role: str
    usable: bool
    granted: list[str]

    @property
    def readable(self) -> bool:
        """Whether the role may select from it."""
        return self.usable and "SELECT" in self.granted


def table_access(query: Queries, *names: str, transaction: Transaction | None = None) -> dict[str, TableAccess]:
    """Describe those of the named tables that exist."""
    rows = query(_TABLES, transaction, schema=query.database.schema, names=list(names))
    return {row["relname"]: TableAccess(row["used"], row["role"], row["usable"], row["granted"]) for row in rows}


def schema_sql(database: Database) -> str:
    """Return a script that applies whichever migrations a database lacks."""
    return f"BEGIN;\n{steps_sql(database, MIGRATIONS)}COMMIT;"


def steps_sql(database: Database, names: Iterable[str]) -> str:
    """Return statements, for one transaction, that apply whichever of these migrations a database lacks."""
    steps = _UNTIL_LOCKED.format(steps="".join(map(_step, names)), lock_wait_ms=LOCK_WAIT_MS, pause_s=PAUSE_S)
    return database.qualified(_registry(database) + steps)


def pending(query: Queries, transaction: Transaction | None = None) -> list[str]:
    """Return the names of the migrations that are not registered."""
    tables = table_access(query, "migrations", "calls", transaction=transaction)
    if "migrations" not in tables:
        return list(MIGRATIONS)
    if not tables["migrations"].readable:  # A role that only sends or relays calls needs no other table.
        return [] if "calls" in tables else list(CALLS_MIGRATIONS)
    applied = {row["name"] for row in query("SELECT name FROM OUTBOX.migrations", transaction)}
    return [name for name in MIGRATIONS if name not in applied]


def migrate(query: Queries, *, needed_only: bool = False) -> list[str]:
    """Apply the pending migrations in one transaction and return their names. Concurrent callers wait.

    With `needed_only`, apply none if workers can run without all of them.
    """
    attempts = 0
    while names := pending(query):
        if needed_only and BACKGROUND_MIGRATIONS.issuperset(names):
            break
        try:
            return _attempt(query)
        except ContentionError:
            if attempts % _ATTEMPTS_PER_REPORT == 0:
                _log.info("migration %s is waiting for an open transaction or another process in PostgreSQL", names[0])
            attempts += 1
    return []


def _attempt(query: Queries) -> list[str]:
    """Raise ContentionError if a lock is not free."""
    with query.atomic() as transaction:
        if transaction.session.info.server_version < OLDEST_SERVER:
            raise ConfigurationError("PostgreSQL 15 or newer is required")
        query(f"SET LOCAL lock_timeout = {LOCK_WAIT_MS};{_registry(query.database)}", transaction)
        names = pending(query, transaction)
        query("SAVEPOINT steps", transaction)
        try:
            for name in names:
                query(_step(name), transaction)
        except ContentionError:
            # The pause keeps the advisory lock, so that other processes do not ask for the table's lock meanwhile.
            transaction.session.rows("ROLLBACK TO SAVEPOINT steps")
            _clock.sleep(PAUSE_S)
            raise
        return names


def _registry(database: Database) -> str:
    return _REGISTRY.format(name=database.schema, quoted=quoted(database.schema))


def _step(name: str) -> str:
    return _STEP.format(name=name, body=indent(MIGRATIONS[name].read_text("utf-8"), "    "))
