"""`examples/catalog` indexes and finds products on a real worker."""

import sys

import httpx
import pytest

from tests.acceptance.stack import ROOT
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.promise("T22", "T23")]

EXAMPLE = ROOT / "examples/catalog"


def test_products_are_indexed_in_one_batch_and_found_by_an_awaited_task(deploy):
    shop = deploy()
    shop.environment["CELERY_BROKER_URL"] = shop.redis.url
    (port,) = free_ports(1)
    shop.start([sys.executable, "-m", "celery", "-A", "catalog", "worker", "-lINFO", "-c2"], " ready.", EXAMPLE)
    shop.start([sys.executable, "-m", "uvicorn", "catalog:api", f"--port={port}"], "Uvicorn running", EXAMPLE)
    titles = ["Red kettle", " ", "Blue kettle", "Red chair"]
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30) as web:
        web.post("/products", json=[{"id": number, "title": title} for number, title in enumerate(titles)])
        wait_until(lambda: web.get("/products", params={"word": "RED"}).json() == [0, 3])
    wait_until(lambda: list(shop.app.outbox.find_tasks(state="failed")))
    (failed,) = shop.app.outbox.find_tasks(state="failed")
    assert (failed.error, failed.batch_size) == ("ValueError: product 1 has no title", 4)
