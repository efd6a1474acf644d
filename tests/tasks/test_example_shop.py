"""`examples/shop` fulfils an order on a real worker."""

import sys

import httpx
import pytest
from bson import ObjectId

from outbox_core.dev import EmbeddedMongo
from tests.acceptance.stack import ROOT
from tests.tasks.deployment import deployment, free_ports
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T12")]

EXAMPLE = ROOT / "examples/shop"
STALLING = '''
"""The example, with a stall after the writes of each function's first call."""
import functools, pathlib, time
import tasks
from tasks import app

def stalling(name, function):
    @functools.wraps(function)
    def call(*args):
        result = function(*args)
        calls = pathlib.Path(__file__).with_name(name)
        first = not calls.exists()
        with calls.open("a") as file:
            file.write("called\\n")
        if first:
            time.sleep(600)
        return result
    return call

tasks.charge_card = stalling("charge", tasks.charge_card)
tasks.reserve = stalling("reserve", tasks.reserve)
tasks.ship.run = stalling("ship", tasks.ship.run)
'''


@pytest.fixture
def shop(tmp_path):
    """A killed worker's transaction keeps its locks until MongoDB aborts it, by default after 60 to 90 s."""
    with EmbeddedMongo(tmp_path / "mongo") as mongo, deployment(tmp_path, mongo) as shop:
        shop.database.client.admin.command("setParameter", 1, transactionLifetimeLimitSeconds=10)
        shop.environment |= {"PYTHONPATH": f"{EXAMPLE}:{shop.folder}", "CELERY_BROKER_URL": shop.redis.url}
        yield shop


@pytest.fixture
def web(shop):
    (port,) = free_ports(1)
    shop.app.outbox.ensure_schema()
    shop.start([sys.executable, "-m", "uvicorn", "web:api", f"--port={port}"], "Uvicorn running", EXAMPLE)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=30) as client:
        yield client


def start_worker(shop, app):
    argv = [sys.executable, "-m", "celery", "-A", app, "worker", "-lINFO", "-c2", "--without-mingle"]
    return shop.start(argv, " ready.", EXAMPLE)


def place(web):
    return web.post("/orders", json={"email": "a@example.com", "total": 5}).json()["_id"]


def approve(web, order, by="support"):
    return web.post(f"/orders/{order}/approval", json={"by": by}).status_code


def fulfilment(shop, order):
    return shop.row(shop.app.AsyncResult(f"fulfil-{order}"))


def counts(shop):
    return [shop.database[name].count_documents({}) for name in ("gateway_charges", "reservations", "shipments")]


@pytest.mark.soak
def test_an_order_is_charged_reserved_and_shipped_once_although_its_worker_is_killed_at_each_step(shop, web):
    shop.environment["OUTBOX_TRANSACTIONAL_TIME_LIMIT"] = "5s"  # A transaction's lease outlasts this.
    (shop.folder / "stalling.py").write_text(STALLING)

    def kill_when(condition):
        worker = start_worker(shop, "stalling")
        wait_until(condition, 120)
        worker.kill()
        return counts(shop)

    order = place(web)
    assert kill_when((shop.folder / "charge").exists) == [1, 0, 0]
    assert "steps" not in fulfilment(shop, order)
    assert kill_when((shop.folder / "reserve").exists) == [1, 0, 0]
    assert kill_when(lambda: fulfilment(shop, order).get("waits_for")) == [1, 1, 0]
    assert approve(web, order) == 202
    assert kill_when((shop.folder / "ship").exists) == [1, 1, 0]
    assert kill_when(lambda: fulfilment(shop, order)["state"] == "done") == [1, 1, 1]
    assert shop.database["reservations"].find_one()["charge"] == shop.database["gateway_charges"].find_one()["_id"]
    assert (shop.folder / "charge").read_text() == "called\n" * 2
    assert web.get(f"/orders/{order}").json()["status"] == "shipped"


def test_the_first_approval_counts_even_if_it_precedes_the_charge(shop, web):
    order = place(web)
    assert [approve(web, order), approve(web, order, "sales"), approve(web, ObjectId())] == [202, 202, 404]
    start_worker(shop, "tasks")
    wait_until(lambda: fulfilment(shop, order)["state"] == "done")
    assert (counts(shop), shop.database["shipments"].find_one()["approved_by"]) == ([1, 1, 1], "support")


def test_the_day_is_closed_and_each_customer_has_a_report(shop, web):
    def order_report(customer, timezone):
        return web.put(f"/customers/{customer}/report", json={"email": "a@example.com", "timezone": timezone})

    outbox = shop.app.outbox
    assert [order_report(*one).status_code for one in enumerate(["Asia/Tokyo", "UTC", "Nowhere"])] == [200, 200, 422]
    web.delete("/customers/1/report")
    worker = start_worker(shop, "tasks")
    wait_until(lambda: len(outbox.task_schedules()) == 2)
    assert [(one.name, one.when) for one in outbox.task_schedules()] == [
        ("close the day", "at 03:00 every day (UTC)"),
        ("report-0", "at 07:00 on Monday (Asia/Tokyo)"),
    ]
    for name in ("close the day", "report-0"):
        outbox.run_schedule(name, by="ann", why="test")
    wait_until(lambda: shop.database["days"].count_documents({}) == 1 and "Report for" in worker.log.read_text())
