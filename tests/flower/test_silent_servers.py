"""Flower's pages and the outbox's, while a server neither answers nor closes its connections."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from outbox_core.dev.servers import HOST, port_is_open
from tests.acceptance.processes import stopped
from tests.cluster.proxy import Proxy, ProxyThread
from tests.tasks.conftest import deploy  # noqa: F401 - a fixture
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = pytest.mark.long

ERROR_S = 25
PAGES = ["", "/tasks", "/task?id=one", "/errors", "/workflows", "/workers", "/schedules", "/limits", "/pauses"]
FLOWERS_PAGES = ["/", "/workers", "/tasks", "/healthcheck"]


def start_flower(shop, **variables):
    """Return a function that gets a page, and fails if that takes too long."""
    shop.use_default_limits()
    shop.app.outbox.ensure_schema()
    shop.add.apply_async((1, 2), task_id="one")
    (port,) = free_ports(1)
    shop.celery("flower", f"--address={HOST}", f"--port={port}", ready=lambda: port_is_open(port), **variables)

    def get(path, within_s=8):
        with closing(HTTPConnection(HOST, port, timeout=within_s)) as connection:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()

    return get


@pytest.mark.parametrize("connected", [False, True], ids=["first", "connected"])
def test_only_the_outboxs_pages_fail_while_mongodb_is_silent(deploy, mongo_server, connected):  # noqa: F811
    with ProxyThread() as thread, closing(Proxy(thread, lambda: urlsplit(mongo_server.url).port)) as proxy:
        get = start_flower(deploy(), OUTBOX_MONGO_URL=f"mongodb://{proxy.address}/?directConnection=true")
        if connected:
            assert get("/outbox/limits")[0] == 200

        def await_error(page):
            """A page of counts shows its last ones, or none, until their read has failed."""
            end = time.monotonic() + ERROR_S
            while (answer := get(f"/outbox{page}"))[0] == 200 and time.monotonic() < end:
                time.sleep(1)
            return answer

        with proxy.hanging(), ThreadPoolExecutor(len(PAGES)) as browsers:
            answers = browsers.map(await_error, PAGES)
            for path in FLOWERS_PAGES:
                time.sleep(1)
                assert get(path, 3)[0] == 200
            for status, text in answers:
                assert (status, "MongoDB is unavailable" in text) == (503, True)
        wait_until(lambda: get("/outbox/tasks")[0] == 200)


def test_the_pages_work_while_the_broker_is_silent(deploy):  # noqa: F811
    shop = deploy()
    get = start_flower(shop)
    with stopped(shop.redis.pid):
        for path in [*(f"/outbox{page}" for page in PAGES), *FLOWERS_PAGES]:
            time.sleep(0.5)
            assert get(path)[0] == 200


def test_the_overview_reports_a_silent_postgresql(deploy):  # noqa: F811
    with socket.create_server((HOST, 0)) as silent:
        get = start_flower(deploy(), OUTBOX_POSTGRES_URL=f"postgresql://app@{HOST}:{silent.getsockname()[1]}/x")
        end = time.monotonic() + 2 * ERROR_S
        while "backlog cannot be read" not in get("/outbox")[1]:
            assert time.monotonic() < end
            time.sleep(1)
        assert get("/outbox/tasks")[0] == 200
