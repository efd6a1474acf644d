"""`examples/orders` confirms and ships an order on a real worker."""

import sys

import httpx
import pytest

from tests.acceptance.stack import ROOT
from tests.tasks.deployment import free_ports
from tests.waiting import wait_until

pytestmark = pytest.mark.soak

EXAMPLE = ROOT / "examples/orders"


def test_a_paid_order_is_shipped_and_leaves_the_cache(deploy, database_name):
    shop = deploy()
    shop.environment.update(CELERY_BROKER_URL=shop.redis.url, SHOP_DB=database_name)
    (port,) = free_ports(1)
    shop.start([sys.executable, "-m", "celery", "-A", "orders", "worker", "-lINFO", "-c1"], " ready.", EXAMPLE)
    shop.start([sys.executable, "-m", "uvicorn", "orders:api", f"--port={port}"], "Uvicorn running", EXAMPLE)
    order = {"id": "17", "email": "customer@example.com"}
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30) as web:
        assert [web.post("/orders", json=order).status_code for _ in range(2)] == [201, 409]
        assert web.get("/orders/17").json() == {"status": "placed"}
        assert web.post("/orders/17/payment").status_code == 202
        wait_until(lambda: web.get("/orders/17").json() == {"status": "shipped"})
    assert not list(shop.app.outbox.find_tasks(state="failed"))
