"""The outbox leaves the application's driver, commits and settings as they are."""

import json
import subprocess
import sys
from contextlib import closing

import pytest

from outbox_core import Outbox
from outbox_core.common.ids import ALL_TENANTS
from outbox_core.postgres.database import Queries
from outbox_core.settings import Settings

pytestmark = pytest.mark.promise("T15")

ON_PSYCOPG2 = """
import json, sys
sys.modules["psycopg"] = None
import psycopg2
from celery import Celery
from outbox_core import TransientError, install
from outbox_core.settings import Settings
from outbox_core.tasks.sql.relay import Relay

postgres_url, mongo_url, name = sys.argv[1:]
app = Celery(broker="memory://")
outbox = install(app, Settings(postgres_url=postgres_url, mongo_url=mongo_url, mongo_db=name), durable="*")
outbox.require_postgres_schema()
ran = []

@app.task(ordering_key=lambda _: "k")
def ship(number):
    ran.append(number)

with psycopg2.connect(postgres_url) as connection:
    ship.apply_async((0,), session=connection)
    connection.rollback()
    ship.apply_async((1,), session=connection)
ship.delay(2)
calls = outbox.postgres.calls
waiting = calls.backlog().rows
try:
    with calls.taken(10), connection, connection.cursor() as cursor:
        cursor.execute("SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE state ^@ 'idle in'")
except TransientError:
    Relay(calls, outbox.store, outbox.runtime).move()
outbox.tenant("default").effects.unblock()
while outbox.run_slice("default").claimed:
    pass
print(json.dumps([waiting, ran, calls.has_rows(), outbox.postgres.maintenance.pending_migrations()]))
"""


@pytest.mark.usefixtures("admin")
def test_calls_are_made_and_relayed_without_psycopg_3(server, mongo_server, mongo_harness):
    command = [sys.executable, "-c", ON_PSYCOPG2, server.url, mongo_server.url, mongo_harness.database.name]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.stderr, json.loads(done.stdout)) == ("", [2, [1, 2], False, []])


def test_a_transaction_with_a_call_does_not_notify(flows, connection):
    flows.value.apply_async((1,), session=connection)
    with pytest.raises(Exception, match="prepared transactions are disabled"):  # After NOTIFY, it has another error.
        connection.execute("PREPARE TRANSACTION 'order'")


@pytest.mark.parametrize(("timeout", "expected"), [("0", "10s"), ("2s", "2s"), ("1h", "10s")])
def test_a_shorter_statement_timeout_and_any_interval_style_apply(flows, connection, server, timeout, expected):
    flows.value.apply_async((1,), session=connection)
    connection.commit()
    options = f"options=-c%20statement_timeout%3D{timeout}%20-c%20IntervalStyle%3Diso_8601"
    url = server.url + ("&" if "?" in server.url else "?") + options
    with closing(Outbox.from_settings(Settings(postgres_url=url))) as outbox:
        postgres = outbox.postgres
        assert Queries(postgres.database, ALL_TENANTS)("SHOW statement_timeout") == [{"statement_timeout": expected}]
        assert postgres.calls.backlog().rows == 1
        with postgres.calls.taken(1) as (row,):
            assert 0 < row.age.total_seconds() < 100
