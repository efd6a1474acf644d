"""The MongoDB transactions of a worker that has lost its connection are aborted by another worker."""

import time
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from outbox_core.common.limits import DEFAULT_LEASE
from tests.cluster.proxy import Proxy, ProxyThread, Side
from tests.tasks.deployment import deployment
from tests.tasks.limited import CONCURRENCY, ledger, prepared
from tests.waiting import wait_until
from tests.worker.silent_broker import append

pytestmark = pytest.mark.long

LEASE_S = DEFAULT_LEASE.total_seconds()


@pytest.fixture
def proxy(mongo_server):
    with ProxyThread() as thread, closing(Proxy(thread, lambda: urlsplit(mongo_server.url).port)) as opened:
        yield opened


@pytest.fixture
def shop(tmp_path, mongo_server, proxy):
    """Its first worker reaches MongoDB through the proxy."""
    with deployment(tmp_path, mongo_server) as shop:
        shop.use_default_limits()
        shop.app.outbox.ensure_schema()
        shop.worker(OUTBOX_MONGO_URL=f"mongodb://{proxy.address}/?directConnection=true")
        yield shop


def open_transactions(shop):
    label = {"clientMetadata.platform": {"$regex": f"of {shop.database.name}$"}, "type": "idleSession"}
    stages = [{"$currentOp": {"allUsers": True, "idleSessions": True}}, {"$match": label}]
    return {one["lsid"]["id"] for one in shop.database.client.admin.aggregate(stages)}


def test_a_call_whose_outcome_was_being_committed_runs_again_after_its_lease(shop, proxy, record_property):
    with proxy.cutting("commitTransaction", Side.REQUEST, times=10_000) as cut:
        result = (shop.add.s(1, 1) | shop.add.s(1)).delay()
        wait_until(lambda: cut.struck)
        with proxy.hanging():
            cut_at = time.monotonic()
            shop.worker()
            assert open_transactions(shop)
            assert shop.add.delay(2, 2).get(10) == 4
            assert result.get(100) == 3
            delay_s = time.monotonic() - cut_at
    record_property("delay_s", delay_s)
    assert delay_s < LEASE_S + 5


def test_a_tasks_transaction_is_aborted_and_a_live_workers_is_not(shop, proxy, record_property):
    shop.insert.delay(40)
    wait_until(lambda: open_transactions(shop))
    (abandoned,) = open_transactions(shop)
    with proxy.hanging():
        cut_at = time.monotonic()
        shop.worker()
        live = shop.insert.delay(20)
        wait_until(lambda: abandoned not in open_transactions(shop), LEASE_S)
        record_property("delay_s", time.monotonic() - cut_at)
        live.get(40)
    assert len([note for note in shop.notes(live) if isinstance(note, int)]) == 1


@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_transaction_in_the_main_process_is_aborted_within_a_lease(tmp_path, mongo_server, proxy, pool):
    with deployment(tmp_path, mongo_server) as shop:
        shop.use_default_limits()
        shop.app.outbox.ensure_schema()
        shop.worker("-P", pool, OUTBOX_MONGO_URL=f"mongodb://{proxy.address}/?directConnection=true")
        shop.insert.delay(60)
        wait_until(lambda: open_transactions(shop))
        (abandoned,) = open_transactions(shop)
        with proxy.hanging():
            cut_at = time.monotonic()
            shop.worker()
            wait_until(lambda: abandoned not in open_transactions(shop), LEASE_S + 5)
            assert 15 < time.monotonic() - cut_at < LEASE_S + 5


ORDERED = """
@app.task(name="ordered", bind=True, ignore_result=True, ordering_key=lambda key, seconds: key)
def ordered(self, key, seconds):
    limited.note(self, "start")
    time.sleep(seconds)
    limited.note(self, "end")
"""


@pytest.mark.alone
def test_its_permits_and_ordering_keys_are_taken_over_within_a_lease(deploy, proxy, record_property):
    shop = prepared(deploy())
    append(shop, f"import time\n{ORDERED}")

    @shop.app.task(name="ordered", shared=False, ignore_result=True, ordering_key=lambda key, _: key)
    def ordered(key, seconds): ...

    shop.worker("-c5", OUTBOX_MONGO_URL=f"mongodb://{proxy.address}/?directConnection=true")
    holders = [*(shop.narrow_a.delay(3) for _ in range(CONCURRENCY)), ordered.delay("held", 3)]
    wait_until(lambda: len(ledger(shop, "start")) == len(holders))
    with proxy.hanging():
        cut_at = time.time()
        waiting = [shop.narrow_b.delay(), ordered.delay("held", 0)]
        shop.worker("-c6")
        while time.time() < cut_at + 20:
            unrelated = [shop.free.delay(), shop.api_a.delay(), ordered.delay("other", 0)]
            wait_until(lambda calls=unrelated: all(ledger(shop, "end", id=one.id) for one in calls), 3)
            time.sleep(1)
        assert not any(ledger(shop, id=one.id) for one in waiting)
        wait_until(lambda: all(shop.row(one)["state"] == "done" for one in holders + waiting), 60)
    delay_s = max(ledger(shop, "start", id=one.id)[-1]["at"] for one in holders) - cut_at
    record_property("delay_s", delay_s)
    assert delay_s < LEASE_S + 5
    assert ledger(shop, "end", id=holders[-1].id)[-1]["at"] <= ledger(shop, "start", id=waiting[-1].id)[0]["at"]
