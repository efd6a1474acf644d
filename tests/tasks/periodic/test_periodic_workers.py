"""Periodic tasks on real workers and beats."""

import json
import os
import signal
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from random import Random

import pytest
from pymongo.errors import PyMongoError

from tests.tasks.periodic.entries import prepared
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T21")

random = Random(os.environ.get("PYTHONHASHSEED"))  # noqa: S311 - not for secrets
CHAOS_S = int(os.environ.get("OUTBOX_TEST_CHAOS_SECONDS", "90"))


def start_beat(shop, number, **variables):
    return shop.celery("beat", "-lINFO", f"-sbeat{number}", ready="beat: Starting", **variables)


def calls(shop):
    """Return the times and first arguments of each schedule's calls. Those that beat has sent are under None."""
    found = defaultdict(list)
    for row in shop.database["trigger_effects"].find({"bot_id": {"$in": ["mark", "add"]}}):
        message = json.loads(row["message"])
        scheduled = message.get("scheduled_for")
        at = datetime.fromisoformat(scheduled["__value__"]) if scheduled else row["created_at"].replace(tzinfo=UTC)
        found[message.get("periodic_task_name") if scheduled else None].append((at, message["args"][0]))
    return defaultdict(list, {name: sorted(one) for name, one in found.items()})


def gaps(called):
    return {(later - earlier).total_seconds() for (earlier, _), (later, _) in pairwise(called)}


def test_two_workers_and_two_beats_store_each_occurrence_once(deploy):
    shop = prepared(deploy())
    for number in range(2):
        shop.worker(f"-nw{number}")
        start_beat(shop, number)
    shop.app.outbox.schedule_task("own", shop.add.s(1, 2), every=1)
    wait_until(lambda: len(calls(shop)["own"]) >= 4)
    called = calls(shop)
    assert (gaps(called["steady"]), gaps(called["own"]), called[None]) == ({1}, {1}, [])
    wait_until(lambda: shop.app.outbox.task_schedule("own").occurrences[-1].state == "succeeded")


@pytest.mark.long
def test_slow_computed_arguments_delay_no_other_schedule(deploy):
    shop = prepared(deploy())
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from celery.beat import BeatLazyFunc\n")
        module.write("app.add_periodic_task(1, mark.s(BeatLazyFunc(time.sleep, 600)), name='stuck')\n")
        module.write("app.add_periodic_task(1, mark.s('after'), name='after')\n")
    shop.worker()
    wait_until(lambda: len(calls(shop)["after"]) >= 4)


@pytest.mark.soak
def test_after_an_outage_of_every_worker_the_latest_occurrence_runs_once(deploy):
    shop = prepared(deploy())
    worker = shop.worker()
    wait_until(lambda: len(calls(shop)["steady"]) >= 2)
    os.kill(worker.pid, signal.SIGTERM)
    wait_until(lambda: not any(one.alive for one in shop.app.outbox.workers()))
    time.sleep(5)
    shop.worker()
    wait_until(lambda: shop.app.outbox.task_schedule("steady").missed)
    missed = shop.app.outbox.task_schedule("steady").missed
    assert gaps(calls(shop)["steady"]) == {1, missed + 1}


@pytest.mark.soak
@pytest.mark.timeout(CHAOS_S + 400)
def test_under_faults_and_a_rolling_deployment_no_occurrence_is_doubled_or_missed(deploy, replica_set, record_property):
    shop = prepared(deploy(replica_set))
    outbox = shop.app.outbox
    versions = ["1"] * 5

    def start(place):
        if place >= 3:
            for file in shop.folder.glob(f"beat{place}*"):  # A killed beat can leave its file damaged.
                file.unlink()
            return start_beat(shop, place, VERSION=versions[place])
        return shop.worker(f"-nw{place}", VERSION=versions[place])

    def restart(place, how):
        (os.killpg if how == signal.SIGKILL else os.kill)(processes[place].pid, how)
        assert processes[place].ended_within(timedelta(minutes=1))
        processes[place] = start(place)

    def freeze(place):
        os.killpg(processes[place].pid, signal.SIGSTOP)
        time.sleep(random.uniform(1, 5))
        os.killpg(processes[place].pid, signal.SIGCONT)

    def step_down(_place):
        with suppress(PyMongoError):
            shop.database.client.admin.command("replSetStepDown", 5, secondaryCatchUpPeriodSecs=3)

    processes = [start(place) for place in range(5)]
    for number in range(20):
        outbox.schedule_task(f"own-{number}", shop.add.s(number, 1), every=5, tenant=f"t{number % 4}")
    faults = [lambda place: restart(place, signal.SIGKILL)] * 4 + [freeze, freeze, step_down]
    faults += [lambda _: shop.app.backend.client.flushall(), lambda place: restart(place, signal.SIGTERM)]
    began = time.monotonic()
    deployed_at = None
    while time.monotonic() < began + CHAOS_S or deployed_at is None:
        random.choice(faults)(random.randrange(5))
        if deployed_at is None and time.monotonic() > began + CHAOS_S / 3:
            place = random.choice([place for place in range(5) if versions[place] == "1"])
            versions[place] = "2"
            restart(place, signal.SIGTERM)
            deployed_at = None if "1" in versions else datetime.now(UTC)
        time.sleep(random.uniform(0, 3))
    record_property("calls", check_occurrences(shop, deployed_at))


def check_occurrences(shop, deployed_at):
    outbox = shop.app.outbox
    ended_at = datetime.now(UTC)

    def has_caught_up():
        others = [one for one in outbox.task_schedules() if one.name != "removed"]
        return all(one.next_times[0] > ended_at for one in others) and outbox.task_schedule("removed").state == "ended"

    wait_until(has_caught_up, 150)
    outbox.pause_schedule("slow", by="test", why="its counts must stand still")
    schedules = {one.name: one for one in outbox.task_schedules()}
    called = calls(shop)
    assert [name for name, one in schedules.items() if one.missed] == []
    assert called[None] == []
    assert (gaps(called["steady"]), gaps(called["removed"]), gaps(called["minute"]) | {60}) == ({1}, {2}, {60})
    assert {gap for number in range(20) for gap in gaps(called[f"own-{number}"])} == {5}
    assert called["removed"][-1][0] < deployed_at
    old, new = ([one for one in called["changed"] if one[1] == version] for version in ("old", "new"))
    assert (called["changed"], gaps(old), gaps(new[-5:])) == (old + new, {2}, {3})
    (at_the_change,) = gaps(called["changed"]) - {2, 3} or {3}
    assert 3 <= at_the_change <= 5
    slow = schedules["slow"]
    occurrences = (slow.occurrences[0].at - called["slow"][0][0]) // timedelta(seconds=2) + 1
    assert slow.merged > 0
    assert len(set(called["slow"])) == len(called["slow"]) == occurrences - slow.merged
    return {"calls": sum(map(len, called.values())), "merged": slow.merged}
