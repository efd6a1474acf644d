"""A step's `soft_time_limit` ends a slow call of a client library, and the next step can use the same client."""

import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import psycopg
import pytest

from tests.observers.postgres.deployment import postgres_server
from tests.waiting import wait_until
from tests.workflows import clients

pytestmark = [pytest.mark.long, pytest.mark.promise("T31")]


@pytest.fixture(scope="module")
def postgres():
    with postgres_server() as server:
        yield server


@pytest.fixture
def http_url():
    """A server that waits for as many seconds as the end of the path says."""
    stopped = threading.Event()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            stopped.wait(float(self.path.rpartition("/")[2]))
            with suppress(OSError):
                self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nConnection: close\r\n\r\n1")

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = False
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        stopped.set()
        server.shutdown()
        thread.join()


def sleeping_queries(postgres):
    with psycopg.connect(postgres.url) as connection:
        query = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'"
        return connection.execute(query).fetchone()[0]


@pytest.mark.parametrize("pool", ["prefork", "solo", "gevent", "threads"])
def test_the_step_ends_and_the_next_one_can_use_the_client(deploy, mongo_server, postgres, http_url, pool):
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.workflows import clients\nclients.register(app)\n")
        module.write(f"clients.configure_django({urlsplit(postgres.url).port})\n")
    clients.register(shop.app)
    shop.database["rows"].insert_one({"_id": 1})
    shop.worker("-P", pool, AWS_EC2_METADATA_DISABLED="true")
    urls = {"http": http_url, "redis": shop.redis.url, "mongo": mongo_server.url, "postgres": postgres.url}

    def outcomes(task, **options):
        return {name: task.delay(name, urls, **options).get(20, propagate=False) for name in clients.CLIENTS}

    assert outcomes(shop.use_client, looks=pool == "threads") == dict.fromkeys(clients.CLIENTS, 1)
    assert outcomes(shop.use_client_async) == dict.fromkeys(clients.CLIENTS, 1)
    if pool != "threads":
        for name in ("django", "psycopg"):
            with_tasks_limit = shop.use_client.apply_async((name, urls), {"limit_s": 600}, soft_time_limit=2)
            assert with_tasks_limit.get(20) == 1
    wait_until(lambda: sleeping_queries(postgres) == 0, 5)
    shop.database["rows"].drop()
