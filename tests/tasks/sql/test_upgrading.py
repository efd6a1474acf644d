"""PostgreSQL's migrations beside an application's open transaction."""

import logging
from contextlib import closing

import psycopg
import pytest

from outbox_core import Outbox
from outbox_core.postgres import schema
from outbox_core.settings import Settings
from tests.harness.upgrading import in_background
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("O18")]

INSERT = "INSERT INTO outbox.calls (payload) VALUES ('')"
LATEST = ["0004_call_keys", "0005_django_results", "0006_waiting_events", "0007_receipts"]


@pytest.fixture
def outbox(server, admin, monkeypatch):
    """An outbox whose table of calls lacks its index."""
    monkeypatch.setattr(schema, "PAUSE_S", 0.3)
    with closing(Outbox.from_settings(Settings(postgres_url=server.url))) as opened:
        opened.ensure_schema()
        admin.execute("DROP INDEX outbox.calls_by_key; DELETE FROM outbox.migrations WHERE name >= '0004'")
        yield opened


def is_waiting(admin):
    return admin.execute("SELECT FROM pg_locks WHERE relation = 'outbox.calls'::regclass AND NOT granted").rowcount


@pytest.mark.parametrize("way", ["command", "script"])
def test_a_migration_waits_for_an_open_transaction_and_calls_do_not(outbox, server, admin, connection, caplog, way):
    def run_script():
        with psycopg.connect(server.url, autocommit=True) as owner:
            owner.execute(outbox.postgres.schema_sql())

    caplog.set_level(logging.INFO, "outbox.schema")
    admin.execute("SET statement_timeout = '3s'")
    connection.execute(INSERT)
    with in_background(outbox.ensure_schema if way == "command" else run_script) as migrated:
        try:
            for _attempt in range(2):
                wait_until(lambda: is_waiting(admin), 20, "a request for the lock")
                admin.execute(INSERT)
            assert not migrated.done()
        finally:
            connection.commit()
    migrated.result()
    assert not outbox.pending_schema()
    assert ("0004_call_keys is waiting for an open transaction" in caplog.text) == (way == "command")


def test_a_worker_does_not_wait_for_the_index_of_calls(outbox, connection):
    connection.execute(INSERT)
    with in_background(lambda: outbox.ensure_schema(needed_only=True)) as applied:
        try:
            assert applied.result(10) == []
        finally:
            connection.rollback()
    assert outbox.pending_schema() == LATEST
