"""Kills, shutdowns and outages, with `install` and default settings."""

import os
import signal
import time
from contextlib import suppress

import psutil
import pytest

from outbox_core.dev import EmbeddedMongo
from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T09")]


@pytest.fixture
def shop(deploy):
    shop = deploy()
    shop.use_default_limits()
    return shop


def started(shop, result, times=1, timeout=30):
    wait_until(lambda: len(pids(shop, result)) >= times, timeout)
    return pids(shop, result)[-1]


def seconds_to_restart(shop, result, pid):
    killed_at = time.monotonic()
    os.kill(pid, signal.SIGKILL)
    started(shop, result, 2, 90)
    return time.monotonic() - killed_at


@pytest.mark.alone
def test_a_killed_process_costs_only_its_own_task_an_attempt(shop):
    shop.worker()
    killed, other = shop.sleep.delay(600), shop.sleep.delay(8)
    started(shop, other)
    pid = started(shop, killed)
    with shop.app.outbox.batch():
        for _ in range(20):
            shop.sleep.apply_async((5,), ignore_result=True)
    assert seconds_to_restart(shop, killed, pid) < 5
    assert other.get(30) == "slept"
    assert [shop.row(result)["attempts"] for result in (killed, other)] == [1, 0]


@pytest.mark.alone
def test_a_killed_workers_task_restarts_and_other_work_does_not_wait(shop):
    first = shop.worker("-nfirst")
    result = shop.sleep.delay(600)
    child = psutil.Process(started(shop, result))
    shop.worker("-nsecond")
    killed_at = time.monotonic()
    os.kill(first.pid, signal.SIGKILL)
    assert shop.add.delay(1, 2).get(3) == 3
    wait_until(lambda: not child.is_running() or child.status() == psutil.STATUS_ZOMBIE)
    started(shop, result, 2, 90)
    assert time.monotonic() - killed_at < 35
    assert shop.row(result)["attempts"] == 1


@pytest.mark.alone
def test_a_killed_workers_transaction_delays_only_its_own_task(shop):
    first = shop.worker("-nfirst")
    shop.worker("-nsecond", "-Qlater")
    other, in_transaction = shop.sleep.delay(600), shop.insert.delay(10)
    for result in (other, in_transaction):
        started(shop, result)
    killed_at = time.monotonic()
    os.kill(first.pid, signal.SIGKILL)
    shop.app.control.add_consumer("celery")
    started(shop, other, 2, 90)
    assert time.monotonic() - killed_at < 35
    started(shop, in_transaction, 2, 90)
    assert time.monotonic() - killed_at < 65
    in_transaction.get(60)
    assert shop.database["inserted"].count_documents({}) == 1


@pytest.mark.soak
def test_sigkill_after_sigterm_uses_no_attempt_even_in_a_transaction(deploy):
    shop = deploy()
    first = shop.worker("-nfirst")
    results = [shop.sleep.delay(600), shop.insert.apply_async((600,), time_limit=10)]
    for result in results:
        started(shop, result)
    os.kill(first.pid, signal.SIGTERM)
    wait_until(lambda: shop.database["tenant_slots"].find_one({"stopped_workers.0": {"$exists": True}}))
    os.kill(first.pid, signal.SIGKILL)
    shop.worker("-nsecond")
    for result in results:
        started(shop, result, 2, 90)
        assert shop.row(result)["attempts"] == 0


def test_a_cold_shutdown_releases_at_once(shop):
    worker = shop.worker()
    result = shop.sleep.delay(600)
    started(shop, result)
    os.kill(worker.pid, signal.SIGQUIT)
    wait_until(lambda: worker.poll() is not None)
    assert (shop.row(result)["state"], shop.row(result)["attempts"]) == ("pending", 0)


def test_sigterm_to_the_process_group_lets_tasks_finish(shop):
    worker = shop.worker()
    results = [shop.sleep.delay(3), shop.insert.delay(3)]
    children = [started(shop, result) for result in results]
    for pid in (worker.pid, *children):
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: worker.poll() is not None)
    assert [(shop.row(result)["state"], shop.row(result)["claims"]) for result in results] == [("done", 1)] * 2


def test_a_task_that_holds_the_gil_past_its_lease_runs_once(deploy):
    shop = deploy()
    shop.worker("-nfirst")
    shop.worker("-nsecond")
    result = shop.hold_gil.delay(22)
    assert result.get(60) == "held"
    wait_until(lambda: shop.row(result)["state"] == "done")
    assert (len(pids(shop, result)), shop.row(result)["claims"]) == (1, 1)


def test_a_run_whose_claim_was_lost_is_ended_and_not_revoked(deploy):
    shop = deploy()
    shop.worker("-c1")
    result = shop.sleep.delay(600)
    first = started(shop, result)
    shop.database["trigger_effects"].update_one({}, {"$set": {"state": "pending", "claim_id": None}})
    assert started(shop, result, 2, 60) != first
    assert (result.state, shop.row(result)["attempts"]) == ("PENDING", 0)


@pytest.fixture
def server(tmp_path):
    with EmbeddedMongo(tmp_path / "mongo") as server:
        yield server


@pytest.mark.soak
def test_nothing_runs_again_after_a_two_minute_outage_of_mongodb(server, deploy):
    shop = deploy(server)
    shop.use_default_limits()
    shop.worker("-nfirst", "-c3")
    chain = (shop.sleep.s(5) | shop.exclaim.s()).delay()
    results = [shop.sleep.delay(5), chain.parent, shop.sleep.delay(150)]
    for result in results:
        started(shop, result)
    server.kill()
    time.sleep(120)
    server.start()
    shop.worker("-nsecond")
    assert chain.get(60) == "slept!"
    wait_until(lambda: all(shop.row(result)["state"] == "done" for result in results), 90)
    assert [len(pids(shop, result)) for result in results] == [1, 1, 1]


@pytest.mark.soak_variants
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo", "gevent"])
def test_work_continues_while_the_broker_is_down(deploy, pool):
    shop = deploy(backend=None)
    worker = shop.worker("-P", pool)
    for _ in range(2):
        shop.redis.kill()
        wait_until(lambda: "Connection to broker lost" in worker.log.read_text())
        results = [shop.sleep.delay(0.1), shop.add.apply_async((1, 2), countdown=1)]
        wait_until(lambda results=results: all(shop.row(result)["state"] == "done" for result in results))
        if pool == "prefork":
            stuck = shop.hold_gil.apply_async((600,), time_limit=1)
            wait_until(lambda stuck=stuck: shop.row(stuck)["state"] == "failed")
        shop.redis.start()
        ordinary = shop.ordinary.delay(0)
        wait_until(lambda ordinary=ordinary: "ordinary" in shop.notes(ordinary), 60)
    assert worker.poll() is None


def test_a_task_that_is_running_when_the_broker_stops_is_settled(deploy):
    shop = deploy(backend=None)
    worker = shop.worker("-c1")
    result = shop.sleep.delay(3)
    started(shop, result)
    shop.redis.kill()
    wait_until(lambda: shop.row(result)["state"] == "done")
    assert "Connection to broker lost" in worker.log.read_text()
    assert len(pids(shop, result)) == 1


@pytest.mark.soak
def test_the_pool_survives_kills_while_it_is_registered_again(deploy):
    shop = deploy(backend=None)
    worker = shop.worker("-c4", OUTBOX_MAX_EFFECT_ATTEMPTS="100")
    with shop.app.outbox.batch():
        results = [shop.sleep.delay(0.2) for _ in range(150)]
    for _ in range(4):
        shop.redis.kill()
        shop.redis.start()
        for _ in range(10):
            for child in psutil.Process(worker.pid).children()[:1]:
                with suppress(psutil.NoSuchProcess):  # The previous kill's process, collected meanwhile.
                    child.kill()
            time.sleep(0.3)
    wait_until(lambda: all(shop.row(result)["state"] == "done" for result in results), 120)
    assert worker.poll() is None


def test_the_pool_is_registered_again_between_the_exit_of_a_process_and_its_collection(deploy):
    shop = deploy(backend=None)
    with (shop.folder / "tasks.py").open("a") as source:
        source.write(
            "\nfrom celery import signals\n"
            "@signals.worker_ready.connect\n"
            "def notice_an_exit(sender, **_):\n"
            "    pool = sender.pool._pool\n"
            "    pool._untrack_child_process(pool._pool[0], sender.hub)\n"
        )
    worker = shop.worker()
    shop.redis.kill()
    wait_until(lambda: "Cannot connect" in (shop.folder / "0.log").read_text())
    result = shop.sleep.delay(0)
    wait_until(lambda: shop.row(result)["state"] == "done")
    assert worker.poll() is None
