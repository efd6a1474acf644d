"""The application and the workers both behind PgBouncer, with its default settings."""

import asyncio
import os
import shutil
import subprocess
import threading
import time
from contextlib import closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import psycopg
import psycopg2
import pytest
from psycopg.conninfo import conninfo_to_dict

from outbox_core import Outbox
from outbox_core.common.limits import RELAY_LEASE
from outbox_core.errors import TransientError
from outbox_core.settings import Settings
from outbox_core.tasks.sql.relay import Relay
from tests.tasks.deployment import deployment, free_ports
from tests.tasks.sql.relaying import left_open, send
from tests.tasks.sql.sessions import sender, stored
from tests.waiting import wait_until

PROGRAM = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")

pytestmark = [pytest.mark.long, pytest.mark.skipif(PROGRAM is None, reason="needs pgbouncer")]


@contextmanager
def pgbouncer(server, mode):
    """Yield its URL and a function that reads its log. It refuses to run as root."""
    target = conninfo_to_dict(server.url)
    (port,) = free_ports(1)
    url = f"postgresql://postgres@127.0.0.1:{port}/pooled"
    with TemporaryDirectory(prefix="outbox-tests-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        (folder / "users").write_text('"postgres" ""\n')
        (folder / "ini").write_text(
            f"[databases]\npooled = host={target['host']} port={target['port']} dbname={target['dbname']}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = trust\nauth_file = {folder}/users\npool_mode = {mode}\n"
        )
        log = folder / "log"
        user = ["-u", "nobody"] if os.getuid() == 0 else []
        with log.open("w") as output, subprocess.Popen([PROGRAM, *user, folder / "ini"], stderr=output) as process:
            try:
                wait_until(lambda: "process up" in log.read_text(), 10)
                yield url, log.read_text
            finally:
                process.terminate()


def test_one_relay_takes_over_from_another(flows, connection, server, mongo_server, mongo_harness):
    with pgbouncer(server, "transaction") as (url, _):
        settings = Settings(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name, postgres_url=url)
        with closing(Outbox.from_settings(settings)) as outbox:
            flows.relay = Relay(outbox.postgres.calls, outbox.store, outbox.runtime)
            send(flows, connection, 3)
            with (
                left_open(flows),
                pytest.raises(TransientError, match="PostgreSQL"),
                outbox.postgres.calls.taken(1),
            ):
                wait_until(lambda: flows.work() or flows.ran("value"), 6 * RELAY_LEASE.total_seconds())
    assert flows.ran("value") == [0, 1, 2]


@pytest.mark.usefixtures("admin")
@pytest.mark.alone
def test_workers_migrate_and_relay_without_listening(tmp_path, mongo_server, server):
    with (
        pgbouncer(server, "transaction") as (url, log),
        deployment(tmp_path, mongo_server, postgres_url=url) as shop,
        psycopg.connect(url, autocommit=True) as connection,
    ):
        shop.use_default_limits()
        shop.worker()
        wait_until(lambda: connection.execute("SELECT to_regclass('outbox.calls')", prepare=False).fetchone()[0])
        received = []
        connection.add_notify_handler(received.append)
        for number in range(4):
            with connection.transaction():
                result = shop.add.apply_async([number, 1], session=connection)
            committed = time.monotonic()
            wait_until(lambda result=result: shop.row(result))
            assert time.monotonic() - committed < 2
            assert result.get(30) == number + 1
        assert connection.execute("SELECT pg_listening_channels()").fetchall() == []
        assert connection.execute("SHOW TimeZone").fetchone() == ("Asia/Kolkata",)
        assert received == []
        assert "WARNING" not in log()


def test_callers_prepare_no_statement(server, admin):
    async def send():
        async with await psycopg.AsyncConnection.connect(url) as connection:
            for number in range(10):
                await add.aapply_async([number], session=connection)
                await connection.commit()

    with pgbouncer(server, "transaction") as (url, _), sender(server.url) as add:
        for connect in (psycopg.connect, psycopg.connect, psycopg2.connect):
            with closing(connect(url)) as connection:
                for number in range(10):
                    add.apply_async([number], session=connection)
                    connection.commit()
        asyncio.run(send())
    assert stored(admin) == list(range(10)) * 4


@pytest.mark.usefixtures("admin")
@pytest.mark.parametrize("mode", ["session", "transaction"])
def test_the_listener_listens_only_behind_a_session_pooler(server, mode, caplog):
    caplog.set_level("INFO")
    woken = threading.Event()
    with pgbouncer(server, mode) as (url, _), sender(url) as add:
        stop = add.app.outbox.postgres.watch_tenants(lambda _: woken.set())
        wait_until(lambda: woken.is_set() or "transaction pooler" in caplog.text)
        stop()
        wait_until(lambda: not add.app.outbox.postgres.listener._running)
    assert woken.is_set() == (mode == "session")
    assert [record for record in caplog.records if record.levelname != "INFO"] == []
