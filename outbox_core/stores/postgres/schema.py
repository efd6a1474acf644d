"""Apply or print the files in `migrations/`. Never edit a released one; add the next number."""

from __future__ import annotations

from pathlib import Path
from textwrap import indent
from typing import TYPE_CHECKING

from outbox_core.errors import ConfigurationError
from outbox_core.stores.postgres.database import quoted

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.common.transactions import Transaction
    from outbox_core.stores.postgres.database import Database, Queries

MIGRATIONS = {path.stem: path for path in sorted(Path(__file__).with_name("migrations").glob("*.sql"))}
OLDEST_SERVER = 150_000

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


def schema_sql(database: Database) -> str:
    """Return a script that applies whichever migrations a database lacks."""
    return f"BEGIN;\n{steps_sql(database, MIGRATIONS)}COMMIT;"


def steps_sql(database: Database, names: Iterable[str]) -> str:
    """Return statements, for one transaction, that apply whichever of these migrations a database lacks."""
    return database.qualified(_registry(database) + "".join(map(_step, names)))


def pending(query: Queries, transaction: Transaction | None = None) -> list[str]:
    """Return the names of the migrations that are not registered."""
    exists = "SELECT 1 FROM pg_tables WHERE schemaname = %(schema)s AND tablename = 'migrations'"
    if not query(exists, transaction, schema=query.database.schema):
        return list(MIGRATIONS)
    applied = {row["name"] for row in query("SELECT name FROM OUTBOX.migrations", transaction)}
    return [name for name in MIGRATIONS if name not in applied]


def migrate(query: Queries) -> list[str]:
    """Apply the pending migrations in one transaction and return their names. Concurrent callers wait."""
    if not pending(query):
        return []
    with query.atomic() as transaction:
        if transaction.session.info.server_version < OLDEST_SERVER:
            raise ConfigurationError("PostgreSQL 15 or newer is required")
        query(_registry(query.database), transaction)
        names = pending(query, transaction)
        for name in names:
            query(_step(name), transaction)
        return names


def _registry(database: Database) -> str:
    return _REGISTRY.format(name=database.schema, quoted=quoted(database.schema))


def _step(name: str) -> str:
    return _STEP.format(name=name, body=indent(MIGRATIONS[name].read_text("utf-8"), "    "))
