"""`make demo-postgres`: two processes cache a table while its rows are deleted, and one of them is killed.

Starts a private PostgreSQL server. Exits with 0 only if both caches end up matching the table.
"""

import os
import sqlite3
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg

from outbox_core import Outbox
from outbox_core.dev import EmbeddedPostgres, Process, Supervisor

NAMES = ("search-index", "dashboard")
TIMEOUT_S = 60


def run(folder: Path, supervisor: Supervisor, connection: psycopg.Connection[Any], outbox: Outbox) -> bool:
    def start(name: str) -> Process:
        argv = [sys.executable, "-m", "examples.postgres.cache", name, str(folder / name)]
        return supervisor.spawn(name, argv, log=folder / "observers.log")

    def change(method: Callable[..., object], ids: range) -> None:
        for row_id in ids:
            with connection.transaction():
                method(row_id, connection=connection, by="demo")

    def wait_for_both() -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while [one.cursor for one in consumers.all()] != [consumers.state().head] * len(NAMES):
            if time.monotonic() > deadline:
                sys.exit(f"The observers did not catch up:\n{(folder / 'observers.log').read_text()}")
            time.sleep(0.1)

    connection.execute("CREATE TABLE tasks (id bigint PRIMARY KEY, tenant_id text NOT NULL, deleted_at timestamptz)")
    connection.execute("INSERT INTO tasks SELECT generate_series(0, 999), 'acme'")
    outbox.ensure_schema()
    rows, consumers = outbox.rows("acme"), outbox.consumers("acme")
    _, dashboard = map(start, NAMES)
    wait_for_both()
    print("Two observers have cached 1,000 rows.")

    change(rows.delete, range(200))
    dashboard.kill()
    print("Deleted 200 rows, then killed the dashboard with SIGKILL.")
    change(rows.delete, range(200, 400))
    change(rows.restore, range(0, 400, 10))
    print(f"Deleted 200 more and restored 40. The dashboard is {consumers.state().lags['dashboard']} events behind.")
    start("dashboard")
    print("Restarted it. It continues once the killed process's lease has expired, within 20 seconds.")
    wait_for_both()

    live, matching = set(connection.execute("SELECT id FROM tasks WHERE deleted_at IS NULL")), []
    for name in NAMES:
        with closing(sqlite3.connect(folder / name)) as cache:
            cached = set(cache.execute("SELECT id FROM live"))
        matching.append(cached == live)
        print(f"{name}: {len(cached)} rows, {'matches' if cached == live else 'DIFFERS FROM'} the table")
    return all(matching)


def main() -> int:
    with tempfile.TemporaryDirectory() as folder, EmbeddedPostgres(Path(folder)) as server, Supervisor() as supervisor:
        for name in [name for name in os.environ if name.startswith("OUTBOX_")]:
            del os.environ[name]
        os.environ.update(OUTBOX_POSTGRES_URL=server.url, OUTBOX_POSTGRES_TABLE="tasks")
        with psycopg.connect(server.url, autocommit=True) as connection, closing(Outbox.from_settings()) as outbox:
            return 0 if run(Path(folder), supervisor, connection, outbox) else 1


if __name__ == "__main__":
    sys.exit(main())
