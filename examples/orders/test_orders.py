"""Run these tests with `pytest` and the extras `embedded` and `testing`. They start MongoDB, and need no worker."""

from collections.abc import Iterator
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from orders import api, app

from outbox_core.testing import OutboxTest

pytest_plugins = ["outbox_core.pytest_plugin"]

ORDER = {"id": "17", "email": "customer@example.com"}


@pytest.fixture(autouse=True)
def kit() -> Iterator[OutboxTest]:
    with OutboxTest(app=app) as kit:
        yield kit


@pytest.fixture
def web(outbox_mongo_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[TestClient]:
    monkeypatch.setenv("OUTBOX_MONGO_URL", outbox_mongo_url)
    monkeypatch.setenv("SHOP_DB", f"test_{uuid4().hex}")
    with TestClient(api) as web:
        yield web


def test_a_repeated_order_is_confirmed_once(kit: OutboxTest, web: TestClient) -> None:
    assert web.post("/orders", json=ORDER).status_code == 201
    assert web.post("/orders", json=ORDER).status_code == 409  # This transaction aborts.
    assert [event.data for event in kit.events("order.placed")] == [ORDER]
    kit.drain_and_run_all()
    kit.assert_delivered("orders.confirm", times=1)


def test_a_payment_ships_the_order_and_updates_the_cache(kit: OutboxTest, web: TestClient) -> None:
    web.post("/orders", json=ORDER)
    kit.run_for("1d")
    assert web.get("/orders/17").json() == {"status": "placed"}
    web.post("/orders/17/payment")
    kit.run_to_the_end()
    assert web.get("/orders/17").json() == {"status": "shipped"}
    assert web.post("/orders/17/payment").status_code == 202  # It is safe to repeat.
