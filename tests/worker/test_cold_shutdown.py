"""A worker that is shutting down leaves its work to another at once, however long its soft timeout is."""

import json

import pytest

from tests.parity.shutdowns import FINISHED, INTERRUPTED, POOLS, REMAPPED, REMOTE, SOFT, STARTED, add_to
from tests.waiting import wait_until
from tests.worker.silent_broker import append

pytestmark = [pytest.mark.long, pytest.mark.promise("T09")]

LEAVING = "celery@leaving"
STAYING = "celery@staying"
SIGNAL_UNDER_LOCK = """
import signal
from outbox_core.engine.settle.held import HeldJobs

start = HeldJobs.start

def start_with_signal(self, job):
    with self._lock:
        if job.effect.event_id == "signalled":
            signal.raise_signal(signal.SIGQUIT)
        return start(self, job)

HeldJobs.start = start_with_signal
"""


@pytest.fixture
def shop(deploy):
    return add_to(deploy(worker_soft_shutdown_timeout=600, worker_enable_soft_shutdown_on_idle=True))


def start(shop, task, *args, **options):
    result = shop.app.send_task(task, args, durable=True, **options)
    wait_until(lambda: STARTED in shop.notes(result), 30, f"{task} starts")
    return result


def is_marked(shop):
    """Return whether the shutdown is stored, so that a SIGKILL would not count as a crash."""
    return bool(shop.database["tenant_slots"].find_one({"stopped_workers.0": {"$exists": True}}))


def assert_leaves_new_calls(shop):
    wait_until(lambda: shop.database["workers"].find_one({"name": LEAVING, "queues": []}), 30, "the report")
    results = [shop.request.delay(names=["hostname"]) for _ in range(4)]
    assert [result.get(10) for result in results] == [[STAYING]] * 4


@pytest.mark.promise("T18")
@pytest.mark.parametrize(
    ("pool", "shutdown"),
    [*((pool, SOFT) for pool in POOLS), ("prefork", REMAPPED), ("prefork", REMOTE)],
    ids=str,
)
def test_another_worker_runs_the_next_step(shop, pool, shutdown):
    leaving = shop.worker("-nleaving", "-P", pool, **shutdown.variables)
    workflow = start(shop, "two_steps")
    shutdown.begin(shop, leaving)
    shop.worker("-nstaying")
    assert workflow.get(30) == [LEAVING, STAYING]
    assert_leaves_new_calls(shop)


@pytest.mark.parametrize("shutdown", [SOFT, INTERRUPTED], ids=str)
def test_a_worker_that_is_finishing_a_task_is_live_but_not_ready(shop, shutdown):
    health_file = shop.folder / "health"
    leaving = shop.worker("-nleaving", OUTBOX_HEALTH_FILE=str(health_file))
    result = start(shop, "hold", "gate")
    shutdown.begin(shop, leaving)
    wait_until(lambda: is_marked(shop))

    def health():
        return json.loads(health_file.read_text())

    wait_until(lambda: health()["problem"] == "it is shutting down")
    first = health()
    wait_until(lambda: health()["live"] > first["live"])
    assert health()["ready"] == first["ready"]
    (shop.folder / "gate").touch()
    assert result.get(30) == LEAVING
    wait_until(lambda: shop.row(result)["state"] == "done")


def test_an_idle_worker_claims_nothing(shop):
    leaving = shop.worker("-nleaving")
    shop.worker("-nstaying")
    SOFT.begin(shop, leaving)
    assert_leaves_new_calls(shop)


def test_a_signal_that_arrives_under_a_lock_does_not_stop_the_dispatcher(shop):
    append(shop, SIGNAL_UNDER_LOCK)
    shop.worker("-nleaving")
    result = start(shop, "hold", "gate", task_id="signalled")
    wait_until(lambda: is_marked(shop))
    (shop.folder / "gate").touch()
    wait_until(lambda: shop.row(result)["state"] == "done")


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_a_busy_worker_gives_up_the_permits_and_keys_of_its_claims(shop, pool):
    results = [shop.app.tasks["keyed"].delay(number % 6) for number in range(300)]
    leaving = shop.worker("-nleaving", "-P", pool)
    wait_until(lambda: shop.row(results[20])["state"] == "done")
    SOFT.begin(shop, leaving)
    shop.worker("-nstaying")
    wait_until(lambda: shop.notes().count(FINISHED) == len(results), 60, "the other worker runs the rest")
    assert {shop.row(result)["attempts"] for result in results} == {0}
