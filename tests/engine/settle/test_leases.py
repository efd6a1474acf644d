"""Leases under a slow, stalled or unreachable MongoDB, with real workers and a replica set of three."""

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from itertools import groupby

import pytest

from tests.cluster.failpoints import failing, refused
from tests.cluster.proxy import Side
from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = pytest.mark.long

LEASE_S = 14.5
"""The lease of a test deployment."""

HEARTBEAT_TASKS = ("limited", "ordered", "plain")
HEARTBEATS = """
import os, time

def beat(self):
    while True:
        with open(self.name, "a") as file:
            file.write(f"{os.getpid()} ")
        time.sleep(0.1)

limited = app.task(beat, bind=True, name="limited", concurrency=1)
ordered = app.task(beat, bind=True, name="ordered", ordering_key=lambda: "key")
plain = app.task(beat, bind=True, name="plain")
"""


@pytest.fixture
def shop(replica_set, deploy):
    return deploy(replica_set, backend=None)


def started(shop, results, times=1, timeout=60):
    wait_until(lambda: all(len(pids(shop, result)) >= times for result in results), timeout)


def run_in_project(shop, code):
    subprocess.run([sys.executable, "-c", f"import tasks; {code}"], cwd=shop.folder, env=shop.environment, check=True)


def assert_undisturbed(shop, results):
    rows = [shop.row(result) for result in results]
    assert {(row["state"], row["claims"], row["attempts"]) for row in rows} == {("claimed", 1, 0)}
    assert {len(pids(shop, result)) for result in results} == {1}


@contextmanager
def at_every_member(replica_set, fault, *args):
    with ExitStack() as stack:
        for member in replica_set.members:
            stack.enter_context(getattr(member.proxy, fault)(*args))
        yield


def without_majority(replica_set):
    return replica_set.unreplicated()


@contextmanager
def locked_for_a_snapshot(replica_set):
    admin = replica_set.primary().client.admin
    admin.command("fsync", lock=True)
    try:
        yield
    finally:
        admin.command("fsyncUnlock")


def refusing_writes(replica_set):
    return failing(replica_set.primary().client, ["update"], refused(14031), times=None)


@pytest.mark.soak_variants
@pytest.mark.promise("E32", "T09")
@pytest.mark.parametrize("stall", [without_majority, locked_for_a_snapshot, refusing_writes])
def test_running_tasks_survive_a_time_in_which_only_reads_succeed(replica_set, shop, stall):
    shop.worker("-nfirst")
    shop.worker("-nsecond")
    results = []
    for _ in range(4):
        results.append(shop.sleep.delay(600))
        started(shop, results)
    with stall(replica_set):
        time.sleep(1.5 * LEASE_S)
    time.sleep(LEASE_S)
    assert_undisturbed(shop, results)


@pytest.mark.soak
@pytest.mark.promise("E32")
@pytest.mark.parametrize(("delay_s", "locks"), [(0.15, False), (0.025, True)])
def test_many_claims_keep_their_leases_while_mongodb_is_slow_or_one_is_locked(replica_set, shop, delay_s, locks):
    shop.worker("-nfirst", "-P", "gevent", "-c60")
    shop.worker("-nsecond", "-Qother")
    results = []
    for _ in range(60):
        results.append(shop.sleep.delay(600))
        started(shop, results[-1:])
    with shop.database.client.start_session() as session, at_every_member(replica_set, "delaying", delay_s):
        if locks:
            session.start_transaction()
            first = {"event_id": results[0].id}
            shop.database["trigger_effects"].update_one(first, {"$set": {"x": 1}}, session=session)
        time.sleep(2 * LEASE_S)
        assert_undisturbed(shop, results[1:])


@pytest.mark.promise("E43")
def test_a_claim_that_could_not_be_read_back_is_released_by_its_own_worker(replica_set, shop):
    first = shop.worker("-nfirst", OUTBOX_HINTS="false")  # It would claim an announced call with another command.
    shop.worker("-nsecond", "-Qother")
    primary = replica_set.primary()
    with primary.proxy.cutting("findAndModify", Side.REPLY, times=1_000) as cut:
        result = shop.sleep.delay(0)
        wait_until(lambda: shop.database["trigger_effects"].find_one({"state": "claimed"}), 30)
        with at_every_member(replica_set, "hanging"):
            time.sleep(1.5 * LEASE_S)
    assert cut.struck
    wait_until(lambda: shop.row(result)["state"] == "done", 60)
    assert (shop.row(result)["attempts"], len(pids(shop, result))) == (0, 1)
    assert "never reached it" in first.log.read_text()


@pytest.mark.soak_variants
@pytest.mark.promise("F01", "F03")
@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_worker_that_is_cut_off_ends_its_limited_and_ordered_runs_before_they_are_repeated(replica_set, shop, pool):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(HEARTBEATS)
    region = {"VERCEL": "1", "VERCEL_REGION": "cut-off"}  # The proxies see it in the driver's handshake.
    shop.worker("-nfirst", "-c3", "-P", pool, OUTBOX_END_UNRENEWED_RUNS="on", **region)
    run_in_project(shop, "tasks.limited.delay(); tasks.ordered.delay(); tasks.plain.delay()")

    def beats(name):
        return (shop.folder / name).read_text().split() if (shop.folder / name).exists() else []

    wait_until(lambda: all(map(beats, HEARTBEAT_TASKS)), 60)
    shop.worker("-nsecond", "-c3")
    with at_every_member(replica_set, "hanging", b"cut-off"):
        wait_until(lambda: all(len(set(beats(name))) == 2 for name in HEARTBEAT_TASKS), 90)
        time.sleep(2)
        overlaps = {name: len(list(groupby(beats(name)))) > 2 for name in HEARTBEAT_TASKS}
    assert overlaps == {"limited": False, "ordered": False, "plain": True}
    attempts = {row["bot_id"]: row["attempts"] for row in shop.database["trigger_effects"].find()}
    assert attempts == {"limited": 0, "ordered": 0, "plain": 1}


@pytest.mark.soak
@pytest.mark.promise("F02")
def test_a_backlog_of_expired_calls_uses_no_rate(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("hourly = app.task(shop.note, bind=True, name='hourly', rate_limit='1/h')\n")
    send = "[tasks.hourly.apply_async(['stale'], expires=0.01) for _ in range(300)]; tasks.hourly.delay('fresh')"
    run_in_project(shop, f"{send}; tasks.hourly.delay('later')")
    shop.worker("-nfirst")
    shop.worker("-nsecond")
    wait_until(lambda: shop.database["trigger_effects"].count_documents({"state": "done"}) >= 301, 60)
    time.sleep(2)
    assert shop.database["trigger_effects"].count_documents({"outcome": "expired"}) == 300
    assert [note for note in shop.notes() if note in {"stale", "fresh", "later"}] == ["fresh"]


@pytest.mark.promise("T09")
def test_several_workers_reclaim_a_killed_workers_tasks_once(shop):
    first = shop.worker("-nfirst")
    results = [shop.sleep.delay(600) for _ in range(2)]
    started(shop, results)
    for name in ("second", "third"):
        shop.worker(f"-n{name}")
    os.kill(first.pid, signal.SIGKILL)
    started(shop, results, 2)
    assert [(shop.row(result)["claims"], shop.row(result)["attempts"]) for result in results] == [(2, 1)] * 2
