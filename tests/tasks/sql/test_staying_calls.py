"""A call stays with its task in a deployment if its successor would repeat its `run_once` writes."""

import warnings

import pytest

from outbox_core import OutboxWarning
from outbox_core.operations import handover
from tests.simulation.driving import change_pause
from tests.simulation.workers.services import simulated_site

pytestmark = [pytest.mark.promise("E74"), pytest.mark.long]

PLACED = {"placed"}
MERGED = {"other": set(), "mail": PLACED}
KEPT = {**MERGED, "send": set(), "text": set()}


@pytest.fixture
def site(ledger):
    """Each subscriber writes under its own name, and `mail` makes the writes of `send` and `text`."""

    def book(task):
        for name in ("send", "text") if task == "mail" else (task,):
            with ledger.connection.transaction():
                ledger.outbox.run_once(name, write, name, session=ledger.connection)

    def write(name):
        ledger.connection.execute("INSERT INTO bookings (name) VALUES (%s)", [name])

    ledger.admin.execute("ALTER TABLE bookings ADD name text")
    with simulated_site() as site:
        site.on_run = book
        yield site


@pytest.fixture
def booked(ledger):
    return lambda: [name for (name,) in ledger.admin.execute("SELECT name FROM bookings ORDER BY name")]


@pytest.fixture
def reported():
    """Return the tasks for which the check has failed."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", OutboxWarning)
        yield lambda: {str(one.message).rpartition("[subscribers-overlap:")[2].rstrip("]") for one in caught}


def start_in(site, queue, subscribers):
    """Start a worker for one queue. `text` has its own."""

    def route(release):
        release.app.conf.task_routes = {"text": {"queue": "texts"}}
        release.queue = queue

    return site.start(subscribers, prepare=route)


def start_apart(site):
    site.start({"invoice": {"paid"}}, "billing", "billing")
    old = {"celery": {"other": set(), "send": PLACED}, "texts": {"other": set(), "text": PLACED}}
    return [start_in(site, queue, subscribers) for queue, subscribers in old.items()]


def deploy(site, subscribers):
    workers = [start_in(site, queue, subscribers) for queue in ("celery", "texts")]
    site.run_for(200)
    return workers


def test_started_calls_stay_if_no_worker_had_both_of_the_merged_tasks(site, booked, reported):
    workers = start_apart(site)
    event_id = site.publish("placed", seconds=30)
    site.run_for(8)
    for worker in workers:
        worker.kill()
    workers = deploy(site, MERGED)
    assert (booked(), reported() - {"mail"}) == (["send", "text"], {"send", "text"})
    for worker in workers:
        site.stop(worker)
    deploy(site, KEPT)
    assert (booked(), site.tasks_of(event_id)) == (["send", "text"], ["send", "send", "text", "text"])


@pytest.mark.parametrize(("release", "is_stopped"), [(MERGED, True), (KEPT, True), (KEPT, False)])
def test_a_waiting_call_stays_if_a_merged_task_of_another_pool_has_run(site, booked, reported, release, is_stopped):
    send, text = start_apart(site)
    site.stop(send)
    site.publish("placed")
    site.run_for(10)
    if is_stopped:
        site.stop(text)
    start_in(site, "celery", release)
    site.run_for(200)
    assert (booked(), reported()) == (["send", "text"] if release is KEPT else ["text"], {"send"})


@pytest.mark.parametrize("release", [MERGED, KEPT], ids=["deleted", "kept"])
def test_waiting_calls_move_if_no_worker_had_both_of_the_merged_tasks(site, booked, release):
    for worker in start_apart(site):
        site.stop(worker)
    event_id = site.publish("placed")
    site.run_for(8)
    deploy(site, release)
    assert (booked(), site.tasks_of(event_id)) == (["send", "text"], ["mail"])
    assert {row["state"] for row in site.simulation.rows()} == {"done"}


@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_renamed_task_gets_its_events_beside_an_unchanged_pool(site, booked, is_stopped):
    send, text = start_apart(site)
    site.stop(send)
    event_id = site.publish("placed")
    site.run_for(10)
    if is_stopped:
        site.stop(text)
    start_in(site, "celery", {"other": set(), "confirm": PLACED})
    if is_stopped:
        start_in(site, "texts", {"other": set(), "text": PLACED})
    site.run_for(200)
    assert (booked(), site.tasks_of(event_id)) == (["confirm", "text"], ["confirm", "text"])


def test_the_calls_that_a_worker_has_claimed_but_not_started_move_to_several_tasks(site, booked, reported):
    old = site.start({"other": set(), "send": PLACED})
    for _ in range(6):
        site.publish("placed", seconds=0.01)
    site.run_for(3)
    backlog = [site.publish("placed", seconds=5) for _ in range(12)]
    site.run_for(1)
    site.start({"other": set(), "send": set(), "pack": PLACED, "ship": PLACED})
    site.run_for(1)
    site.stop(old)
    assert any(row.get("unused_claims") for row in site.simulation.rows() if row["kind"] == "task")
    site.run_for(200)
    assert {tuple(site.tasks_of(event_id)) for event_id in backlog} == {("send",), ("pack", "ship")}
    assert (len(booked()), reported()) == (len(site.runs), set())


def wait_for_both(site):
    site.start({"invoice": {"paid"}}, "billing", "billing")
    site.stop(site.start({"other": set(), "send": PLACED, "text": PLACED}))
    event_id = site.publish("placed")
    site.run_for(8)
    return event_id


def test_a_call_stays_if_that_of_a_merged_task_is_paused_and_may_start_later(site, booked, reported):
    event_id = wait_for_both(site)
    change_pause(site, site.outbox.pause_bot, "text")
    site.start(KEPT)
    site.run_for(200)
    change_pause(site, site.outbox.resume_bot, "text")
    site.run_for(30)
    assert (booked(), site.tasks_of(event_id), reported()) == (["send", "text"], ["send", "text"], {"send"})


def test_no_call_is_left_to_start_between_the_handovers_of_merged_tasks(site, booked, monkeypatch):
    carry_out = handover.Handovers.carry_out
    event_id = wait_for_both(site)
    with monkeypatch.context() as patch:
        patch.setattr(handover.Handovers, "carry_out", lambda self, one: one.sub_id == "send" and carry_out(self, one))
        site.start(MERGED)
    site.start({"other": set(), "text": PLACED})
    site.run_for(200)
    assert (booked(), site.tasks_of(event_id)) == (["send", "text"], ["mail"])
