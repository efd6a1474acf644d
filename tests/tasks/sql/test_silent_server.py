"""The outbox's own connections stop waiting for a PostgreSQL that is frozen, with either driver."""

import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import closing, contextmanager
from datetime import timedelta

import pytest

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.limits import Limits
from outbox_core.errors import TransientError, UnclearCommitError, UnreachableError
from outbox_core.postgres.database import Database, Queries

pytestmark = pytest.mark.long

TIMEOUT_S = 2


@contextmanager
def queries(url):
    with closing(Database(url, "outbox", Limits(op_timeout=timedelta(seconds=TIMEOUT_S)))) as database:
        yield Queries(database, ALL_TENANTS)


@contextmanager
def failing_in_time(query, error, text="has not answered"):
    """Yield a function that freezes the backend of the only connection."""
    (backend,) = query("SELECT pg_backend_pid() AS pid")
    started = time.monotonic()
    try:
        with pytest.raises(error, match=text):
            yield lambda: os.kill(backend["pid"], signal.SIGSTOP)
        assert time.monotonic() - started < 2 * TIMEOUT_S
    finally:
        os.kill(backend["pid"], signal.SIGCONT)
    assert query("SELECT 1 AS one") == [{"one": 1}]


def statement(query):
    with failing_in_time(query, TransientError) as freeze:
        freeze()
        query("SELECT")


def begin(query):
    with failing_in_time(query, TransientError) as freeze:
        freeze()
        with query.atomic():
            pass


def in_transaction(query):
    with failing_in_time(query, TransientError) as freeze, query.begin() as transaction:
        freeze()
        query("SELECT", transaction)


def observers_statement(query):
    with failing_in_time(query, TransientError) as freeze, query.begin() as transaction:
        freeze()
        transaction.session.cursor().execute("SELECT")


def commit(query):
    with failing_in_time(query, UnclearCommitError) as freeze, query.atomic():
        freeze()


def rollback(query):
    with failing_in_time(query, KeyError, "the block's own") as freeze, query.begin():
        freeze()
        raise KeyError("the block's own")


WAITS = [statement, begin, in_transaction, observers_statement, commit, rollback]


@pytest.mark.parametrize("wait", WAITS)
def test_a_wait_for_a_frozen_server_ends_within_twice_the_timeout(server, wait):
    with queries(server.url) as query:
        wait(query)


ON_PSYCOPG2 = """
import sys
sys.modules["psycopg"] = None
from tests.tasks.sql.test_silent_server import WAITS, queries
with queries(sys.argv[1]) as query:
    for wait in WAITS:
        wait(query)
"""


UNDER_GEVENT = "from gevent import monkey; monkey.patch_all()"


@pytest.mark.parametrize("first", ["", UNDER_GEVENT], ids=["threads", "gevent"])
def test_the_same_holds_without_psycopg_3(server, first):
    subprocess.run([sys.executable, "-c", first + ON_PSYCOPG2, server.url], check=True, timeout=90)


def test_slow_name_resolution_ends_within_twice_the_timeout(server, monkeypatch):
    resolved = threading.Event()
    resolve = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda _, *args, **options: resolved.wait(30) and resolve("127.0.0.1", *args, **options)
    )
    with queries(server.url.replace("127.0.0.1", "database.test")) as query:
        started = time.monotonic()
        with pytest.raises(UnreachableError, match="has not answered"):
            query("SELECT")
        assert time.monotonic() - started < 2 * TIMEOUT_S
        resolved.set()


def test_a_slow_statement_and_a_long_transaction_keep_their_connection(server):
    with queries(server.url) as query:
        backend = query("SELECT pg_backend_pid()")
        with pytest.raises(TransientError, match="statement timeout"):
            query("SELECT pg_sleep(60)")
        with query.atomic():
            time.sleep(2 * TIMEOUT_S)
        assert query("SELECT pg_backend_pid()") == backend
