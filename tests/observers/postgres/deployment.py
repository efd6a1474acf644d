"""An application's table, and the outbox's tables as seen by a role that does not own them."""

import os
import re
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg

from outbox_core import Outbox
from outbox_core.dev import EmbeddedPostgres
from outbox_core.settings import Settings

ROOT = Path(__file__).parents[3]
(GRANTS,) = re.findall(r"```sql\n(GRANT.*?)```", (ROOT / "docs/events/lifecycle.md").read_text(), re.DOTALL)


@contextmanager
def postgres_server():
    """The defaults are ones that must not matter."""
    parameters = {"fsync": "off", "timezone": "Asia/Kolkata"}
    with (
        TemporaryDirectory(prefix="outbox-tests-") as folder,
        EmbeddedPostgres(Path(folder), extra_parameters=parameters) as server,
    ):
        with psycopg.connect(server.url) as connection:
            connection.execute("CREATE ROLE app LOGIN; ALTER ROLE app SET default_transaction_isolation = serializable")
            connection.execute("ALTER ROLE app SET DateStyle = SQL, DMY")
        yield server


class Deployment:
    def __init__(self, server, stack):
        self.server, self.stack = server, stack
        self.url = server.url.replace("postgres@", "app@")
        self.admin = self.connect(server.url, autocommit=True)
        self.sql("DROP SCHEMA IF EXISTS outbox, public, other CASCADE; CREATE SCHEMA public")
        self.sql(
            "GRANT USAGE ON SCHEMA public TO app; ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT ALL ON TABLES TO app"
        )
        self.sql("CREATE TABLE tasks (tenant_id text, id text, deleted_at timestamptz, PRIMARY KEY (tenant_id, id))")
        self.sql("CREATE TABLE seen (position serial, sequence bigint); GRANT ALL ON seen_position_seq TO app")
        self.owner, self.outbox = self.open(postgres_url=server.url), self.open()
        self.owner.ensure_schema()
        self.sql(GRANTS)
        self.environment = {**os.environ, "OUTBOX_POSTGRES_URL": self.url, "OUTBOX_POSTGRES_TABLE": "tasks"}

    def open(self, **settings):
        settings = Settings(**{"postgres_url": self.url, "postgres_table": "tasks", **settings})
        return self.stack.enter_context(closing(Outbox.from_settings(settings)))

    def connect(self, url=None, **options):
        connection = self.stack.enter_context(closing(psycopg.connect(url or self.url, **options)))
        connection.isolation_level = psycopg.IsolationLevel.READ_COMMITTED
        return connection

    def sql(self, statement, *values):
        """Run as the superuser, and return the first column."""
        cursor = self.admin.execute(statement, values or None)
        return [row[0] for row in cursor] if cursor.description else []

    def insert(self, *ids, tenant="acme"):
        self.sql("INSERT INTO tasks SELECT %s, unnest(%s::text[]) ON CONFLICT DO NOTHING", tenant, list(map(str, ids)))

    def delete(self, *ids, tenant="acme"):
        self.insert(*ids, tenant=tenant)
        with self.admin.transaction():
            return [self.outbox.rows(tenant).delete(one, connection=self.admin) for one in ids]

    def written(self):
        """Count the deleted rows, events and audit records."""
        tables = ("tasks WHERE deleted_at IS NOT NULL", "outbox.events", "outbox.audit")
        return [self.sql(f"SELECT count(*) FROM {table}")[0] for table in tables]

    def seen(self):
        return self.sql("SELECT sequence FROM seen ORDER BY position")
