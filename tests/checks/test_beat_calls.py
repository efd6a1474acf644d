"""What a real worker reports: calls that beat should no longer send, and stale overrides."""

import pytest

from tests.tasks.deployment import deployment
from tests.waiting import wait_until

pytestmark = pytest.mark.long

ENTRIES = """
import os
from outbox_core import DurableTask, install
install(app, periodic=os.environ.get("PERIODIC") != "no")

@app.task(name="mark", base=DurableTask, rate_limit=os.environ.get("RATE"))
def mark(what): ...

app.conf.beat_schedule = {
    "of workers": {"task": "mark", "schedule": 1, "args": ("workers",)},
    "of beat": {"task": "mark", "schedule": 1, "args": ("beat",), "options": {"periodic": False}},
}
"""


@pytest.fixture
def shop(tmp_path, mongo_server):
    with deployment(tmp_path, mongo_server) as shop:
        with (shop.folder / "tasks.py").open("a") as module:
            module.write(ENTRIES)
        yield shop


def failed_checks(shop):
    return [one.subject for one in shop.app.outbox.overview().conditions if one.alarm == "failed_check"]


def start_beat(shop, **variables):
    shop.celery("beat", "-lINFO", ready="beat: Starting", **variables)


def test_entry_fired_twice_fires_for_a_stored_call(shop):
    shop.worker()
    start_beat(shop, PERIODIC="no")
    wait_until(lambda: failed_checks(shop) == ["entry-fired-twice:mark"])


def test_entry_fired_twice_fires_for_a_message(shop):
    shop.worker()
    message = shop.app.amqp.as_task_v2("from-beat", "mark", ["workers"], {})
    with shop.app.producer_or_acquire() as producer:
        shop.app.amqp.send_task_message(producer, "mark", message, headers={"celery_beat_task": True})
    wait_until(lambda: failed_checks(shop) == ["entry-fired-twice:mark"])


def test_stale_override_fires_in_a_worker(shop):
    worker = shop.worker(RATE="10/s")
    wait_until(shop.app.outbox.limits)
    shop.app.outbox.set_limit("mark", rate_limit="50/s", by="operator", why="incident")
    worker.stop()
    shop.worker(RATE="2/s")
    wait_until(lambda: failed_checks(shop) == ["stale-override:mark"])


def test_entry_fired_twice_passes_for_an_entry_that_is_left_to_beat(shop):
    start_beat(shop)
    worker = shop.worker()
    ended = {"bot_id": "mark", "state": "done", "message": {"$regex": '"beat"'}}
    wait_until(lambda: shop.database["trigger_effects"].count_documents(ended) >= 4)
    assert "entry-fired-twice" not in worker.log.read_text()
    assert failed_checks(shop) == []
