"""Signals do what they mean, with two workers on a replica set."""

import os
import signal

import pytest

from tests.tasks import pool_faults
from tests.tasks.deployment import pids
from tests.tasks.processes import has_ended
from tests.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.promise("T09")]

REMAP = {"REMAP_SIGTERM": "SIGQUIT"}


@pytest.fixture
def shop(deploy, replica_set):
    return pool_faults.add_to(deploy(replica_set))


def started(shop, result, times=1):
    wait_until(lambda: len(pids(shop, result)) >= times, 60)
    return pids(shop, result)[times - 1]


def terminate(shop, result):
    assert shop.app.outbox.find_tasks(result.id).change("terminate", by="operator", why="it hangs").settled


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    ("stop", "variables"), [(signal.SIGTERM, {}), (signal.SIGQUIT, {}), (signal.SIGTERM, REMAP)], ids=str
)
def test_a_crash_uses_an_attempt_although_a_shutdown_follows(shop, stop, variables):
    first = shop.worker("-nfirst", **variables)
    crashing, other = shop.sleep.delay(600), shop.sleep.delay(8)
    pid = started(shop, crashing)
    started(shop, other)
    shop.worker("-nsecond")
    os.kill(first.pid, signal.SIGSTOP)  # It learns of both at once.
    os.kill(pid, signal.SIGKILL)
    os.kill(first.pid, stop)
    os.kill(first.pid, signal.SIGCONT)
    started(shop, crashing, 2)
    wait_until(lambda: shop.row(other)["state"] == "done", 60)
    assert [shop.row(result)["attempts"] for result in (crashing, other)] == [1, 0]


def test_a_crash_during_a_warm_shutdown_uses_an_attempt(shop):
    first = shop.worker("-nfirst")
    result = shop.sleep.delay(600)
    pid = started(shop, result)
    shop.worker("-nsecond")
    os.kill(first.pid, signal.SIGTERM)
    wait_until(lambda: shop.database["tenant_slots"].find_one({"stopped_workers.0": {"$exists": True}}))
    os.kill(pid, signal.SIGKILL)
    started(shop, result, 2)
    assert shop.row(result)["attempts"] == 1


@pytest.mark.parametrize(
    ("send", "stop", "variables"),
    [(os.kill, signal.SIGTERM, REMAP), (os.killpg, signal.SIGTERM, REMAP), (os.kill, signal.SIGQUIT, {})],
    ids=["remapped", "remapped for the group", "SIGQUIT"],
)
def test_a_cold_shutdown_ends_every_run_without_using_an_attempt(shop, send, stop, variables):
    first = shop.worker("-nfirst", "-c3", **variables)
    results = [shop.clean_up.delay(), shop.sleep.delay(600, "all"), shop.deadlock.delay()]
    for result in results:
        started(shop, result)
    shop.worker("-nsecond", "-c3")
    send(first.pid, stop)
    wait_until(lambda: first.poll() is not None)
    for result in results:
        started(shop, result, 2)
    assert [shop.row(result)["attempts"] for result in results] == [0, 0, 0]
    assert all(shop.row(result)["interrupted"] for result in results)
    assert "cleaned up" in shop.notes(results[0])


@pytest.mark.parametrize("variables", [{}, REMAP], ids=str)
@pytest.mark.parametrize("how", ["operator", "revoke"])
def test_terminate_ends_every_run_and_lets_it_clean_up(shop, how, variables):
    for name in ("first", "second"):
        shop.worker(f"-n{name}", **variables)
    willing = [shop.clean_up.delay(), shop.miss_signal.delay()]
    results = [*willing, shop.sleep.delay(600, "all"), shop.deadlock.delay()]
    processes = [started(shop, result) for result in results]
    for result in results:
        if how == "operator":
            terminate(shop, result)
        else:
            result.revoke(terminate=True)
    wait_until(lambda: all(shop.row(result).get("outcome") == "revoked" for result in results))
    wait_until(lambda: all(map(has_ended, processes)))
    assert [result.state for result in results] == ["REVOKED"] * 4
    assert all(shop.row(result)["interrupted"] for result in results)
    assert ["cleaned up" in shop.notes(result) for result in willing] == [True, True]
    assert shop.add.delay(1, 2).get(30) == 3


def test_revoke_terminates_a_run_that_delays_a_warm_shutdown(shop):
    first = shop.worker("-nfirst")
    result = shop.clean_up.delay()
    started(shop, result)
    shop.worker("-nsecond")
    os.kill(first.pid, signal.SIGTERM)
    wait_until(lambda: shop.database["tenant_slots"].find_one({"stopped_workers.0": {"$exists": True}}))
    result.revoke(terminate=True)
    wait_until(lambda: first.poll() == 0)
    assert shop.row(result)["outcome"] == "revoked"
    assert "cleaned up" in shop.notes(result)


def test_a_process_that_a_task_forks_obeys_sigterm(shop):
    shop.worker()
    assert shop.stop_child.delay().get(30) == "ended"


def test_another_signal_is_sent_once_and_kills_nothing(shop):
    workers = [shop.worker(f"-n{name}") for name in ("first", "second")]
    result = shop.sleep.delay(8, "all")
    pid = started(shop, result)
    result.revoke(terminate=True, signal="SIGUSR1")
    wait_until(lambda: "on_success" in shop.notes(result))
    assert not has_ended(pid)
    assert any("Terminating" in worker.log.read_text() for worker in workers)


def test_a_run_that_resists_is_ended_when_its_claim_is_lost(shop):
    for name in ("first", "second"):
        shop.worker(f"-n{name}")
    results = [shop.sleep.delay(600, "all"), shop.deadlock.delay()]
    processes = [started(shop, result) for result in results]
    shop.database["trigger_effects"].update_many({}, {"$set": {"state": "pending", "claim_id": None}})
    wait_until(lambda: all(map(has_ended, processes)))
    for result in results:
        started(shop, result, 2)
    assert [shop.row(result)["attempts"] for result in results] == [0, 0]


@pytest.mark.soak
def test_a_greenlet_that_catches_one_interruption_is_still_ended(shop):
    for name in ("first", "second"):
        shop.worker(f"-n{name}", "-P", "gevent")
    terminated, limited = shop.catch_once.delay(), shop.catch_once.apply_async(time_limit=1)
    started(shop, terminated)
    terminate(shop, terminated)
    wait_until(lambda: shop.row(terminated).get("outcome") == "revoked")
    wait_until(lambda: shop.row(limited).get("error_class") == "TimeLimitExceeded")
