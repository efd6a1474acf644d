"""Both databases, for processes that connect with a role of their own."""

import json
from contextlib import ExitStack, closing

import pytest
from click.testing import CliRunner

from outbox_core import Outbox
from outbox_core.cli import outbox as commands
from outbox_core.operations.health.doctor import Doctor
from outbox_core.settings import Settings
from tests.tasks.deployment import free_ports


class Site:
    """Both databases with their schemas. Processes connect as the role `app`, which has no privilege yet."""

    def __init__(self, stack, server, admin, mongo):
        self.stack = stack
        self.sql = admin.execute
        self.owner = server.url
        self.down = f"postgresql://app@127.0.0.1:{free_ports(1)[0]}/x"
        self.settings = {**mongo, "postgres_url": server.url.replace("postgres@", "app@")}
        self.open(postgres_url=self.owner).ensure_schema()

    def open(self, **settings):
        return self.stack.enter_context(closing(Outbox.from_settings(Settings(**self.settings | settings))))

    def cli(self, line, code=0, **settings):
        variables = {f"OUTBOX_{name.upper()}": value for name, value in (self.settings | settings).items()}
        result = CliRunner().invoke(commands, line, env=variables, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return json.loads(result.stdout) if "--json" in line else " ".join(result.output.split())

    def doctor(self, role="worker", **settings):
        return dict(Doctor(self.open(**settings), role, lambda _: []).results())

    def add_rows(self, count, age="0"):
        insert = (
            "INSERT INTO outbox.calls (created_at, payload) SELECT now() - %s::interval, '' FROM generate_series(1, %s)"
        )
        self.sql(insert, (age, count))

    def observe(self):
        self.sql("DROP TABLE IF EXISTS tasks; CREATE TABLE tasks (tenant_id text, id text, deleted_at timestamptz)")
        self.stack.callback(self.sql, "DROP TABLE tasks")
        self.open(postgres_url=self.owner, postgres_table="tasks").ensure_schema()


@pytest.fixture
def site(server, admin, mongo_server, mongo_harness):
    with ExitStack() as stack:
        yield Site(stack, server, admin, {"mongo_url": mongo_server.url, "mongo_db": mongo_harness.database.name})
