"""Apply the outbox's SQL migrations through Django's connection."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from django.db import connections, transaction
from django.db.migrations.operations.base import Operation

from outbox_core.django.conf import database_alias, has_table_of_calls
from outbox_core.errors import ConfigurationError
from outbox_core.settings import load_settings

with suppress(ImportError):  # Django loads the migrations even in a project that has no PostgreSQL driver.
    from outbox_core.postgres.database import Database
    from outbox_core.postgres.schema import MIGRATIONS, OLDEST_SERVER, steps_sql


class ApplySql(Operation):
    """Apply the SQL migrations up to one. Reversing it keeps the tables, which may hold calls."""

    def __init__(self, through: str) -> None:
        self.through = through

    def describe(self) -> str:
        """Return the text for `migrate --plan`."""
        return f"Apply the outbox's SQL migrations through {self.through}"

    def state_forwards(self, *_: Any) -> None:
        """Change no models."""

    def database_forwards(self, _app_label: str, schema_editor: Any, *_: Any) -> None:
        """Run or collect the statements, on the outbox's database only."""
        if schema_editor.connection.alias != database_alias() or not has_table_of_calls(database_alias()):
            return
        names = [name for name in MIGRATIONS if name <= self.through]
        if schema_editor.collect_sql:
            schema_editor.execute(steps_sql(_database(), names).rstrip(), params=None)
        else:
            _apply(schema_editor.connection, names)

    def database_backwards(self, *_: Any) -> None:
        """Do nothing."""


def apply_all(alias: str) -> None:
    """Apply every pending migration, for a test database that was created without Django's migrations."""
    with transaction.atomic(alias):
        _apply(connections[alias], list(MIGRATIONS))


def apply_if_missing(alias: str) -> None:
    """Apply the migrations if the database has no table of calls."""
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT FROM pg_tables WHERE schemaname = %s AND tablename = 'calls'", [_database().schema])
        is_missing = not cursor.rowcount
    if is_missing:
        apply_all(alias)


def _database() -> Database:
    settings = load_settings()
    return Database("", settings.postgres_schema, settings.limits)


def _apply(connection: Any, names: list[str]) -> None:
    """Need no privilege to create anything if nothing is pending."""
    database = _database()
    if connection.pg_version < OLDEST_SERVER:
        raise ConfigurationError("PostgreSQL 15 or newer is required")
    with connection.cursor() as cursor:
        cursor.execute("SELECT FROM pg_tables WHERE schemaname = %s AND tablename = 'migrations'", [database.schema])
        if cursor.rowcount:
            cursor.execute(database.qualified("SELECT name FROM OUTBOX.migrations"))
            if {name for (name,) in cursor.fetchall()}.issuperset(names):
                return
        cursor.execute(steps_sql(database, names))
