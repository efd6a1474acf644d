"""Broker messages, threads, computed arguments and beat's own entries, on real workers."""

import pytest
from celery import Celery
from celery.exceptions import TimeLimitExceeded

from outbox_core import StrictModeError
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T24")

OPERATOR = {"by": "test", "why": "test"}
TASKS = """
import asyncio, os, time
from celery.beat import BeatLazyFunc
from outbox_core import Batch, Limit, install

install(app, durable=["tasks.*"], periodic=True)

@app.task(bind=True, limit=Limit("erp", concurrency=1), ordering_key=lambda number: 1 // (number + 1) * 0)
def sync(self, number):
    shop.note(self, ["sync", number, self.request.get("schema")])
    return number

@app.task(bind=True, batch=Batch(size=3), concurrency=1)
def index(self, calls):
    shop.note(self, ["index", len(calls)])
    time.sleep(calls[0].args[0])

@app.task(time_limit=1)
async def export():
    await asyncio.to_thread(time.sleep, 600)

@app.task(bind=True)
def report(self, *values):
    shop.note(self, values)

app.conf.beat_schedule = {"lazy": {"task": report.name, "schedule": 1, "args": ("lazy", BeatLazyFunc(os.getppid))}}
if os.environ.get("OUTBOX_TEST_BACKUPS"):
    app.conf.beat_schedule["backup"] = {"task": report.name, "schedule": 1, "args": ("backup",)}
"""


@pytest.fixture
def shop(deploy):
    shop = deploy()
    shop.use_default_limits()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(TASKS)
    return shop


def noted(shop, kind):
    return [note[1:] for note in shop.notes() if isinstance(note, list) and note[0] == kind]


@pytest.mark.parametrize(("pool", "protocol"), [("prefork", 2), ("threads", 1)])
def test_messages_obey_a_hold_and_keep_their_order(shop, pool, protocol):
    declaring = shop.worker()
    outbox = shop.app.outbox
    wait_until(outbox.workers)
    outbox.hold_limit("erp", "1h", **OPERATOR)
    declaring.stop()
    shop.worker("-P", pool)  # A new worker reads the hold before its first claim.
    with Celery(broker=shop.redis.url, set_as_current=False) as sender:
        sender.conf.task_protocol = protocol
        sent = [sender.send_task("tasks.sync", (number,), headers={"schema": "acme"}) for number in (*range(20), -1)]
        wait_until(lambda: all(map(shop.row, sent)))
        assert noted(shop, "sync") == []
        outbox.release_limit("erp", **OPERATOR)
        assert [shop.app.AsyncResult(one.id).get(30) for one in sent[:-1]] == list(range(20))
        with pytest.raises(StrictModeError, match="its key function raised ZeroDivisionError"):
            shop.app.AsyncResult(sent[-1].id).get(30)
        assert noted(shop, "sync") == [[number, "acme"] for number in range(20)]


def test_a_batch_ends_when_all_its_calls_are_terminated_and_a_thread_at_its_hard_limit(shop):
    sent = [shop.app.send_task("tasks.index", (600,), durable=True) for _ in range(3)]
    shop.worker()
    wait_until(lambda: sum(size for (size,) in noted(shop, "index")) > 1)
    with pytest.raises(TimeLimitExceeded):
        shop.app.send_task("tasks.export", durable=True).get(25)
    shop.app.outbox.revoke(*(one.id for one in sent), terminate=True)
    shop.app.send_task("tasks.index", (0,), durable=True).get(30)
    wait_until(lambda: {one.state for one in sent} == {"REVOKED"})


def test_the_pool_computes_arguments_and_beat_fires_what_no_worker_has(shop):
    worker = shop.worker()
    wait_until(lambda: noted(shop, "lazy"))
    shop.celery("beat", "-lINFO", ready="beat: Starting", OUTBOX_TEST_BACKUPS="1")
    wait_until(lambda: len(noted(shop, "backup")) > 1)
    assert {parent for (parent,) in noted(shop, "lazy")} == {worker.pid}
    shop.celery("outbox", "doctor", ready="'backup' (no worker has it)")
