"""How many commands lie between one piece of work and the next, on simulated workers far from the server."""

from collections import Counter
from functools import partial
from itertools import pairwise

import pytest
from celery import chain
from celery.signals import before_task_publish

from outbox_core import Match
from tests.simulation.round_trips import ROUND_TRIP_S

pytestmark = pytest.mark.promise("E57")


def in_sequence(since, until):
    return round((until - since) / ROUND_TRIP_S)


def test_the_next_task_of_a_chain_starts_after_two_commands(site):
    site.run(chain(site.note.si() for _ in range(5)).delay)
    assert [in_sequence(*pair) for pair in pairwise(site.starts)] == [2] * 4


def test_one_call_of_a_step_follows_another_after_six_commands_in_sequence_and_nine_in_all(site):
    site.run(site.define("flow", lambda task: [task.step.call(name, site.note.si()) for name in "abcde"]).delay)
    gaps = list(pairwise(site.starts))
    assert len(gaps) == 4
    assert max(in_sequence(*gap) for gap in gaps) <= 6
    assert sorted(len(site.commands(*gap)) for gap in gaps)[1] <= 9  # Polls are among the others.


def test_a_workflow_of_five_steps_ends_after_six_writes_and_no_read(site):
    def flow(task):
        site.note()
        for name in "abcde":
            task.step.run(name, int)

    site.run(site.define("flow", flow).delay)
    (started_at,) = site.starts
    assert [row["state"] for row in site.simulation.rows()] == ["done"]
    assert Counter(site.commands(started_at, started_at + 0.6)) == {("write", "trigger_effects"): 6}


def test_a_subscribed_task_starts_four_commands_after_its_event_is_published(site):
    outbox, now = site.simulation.outbox, site.simulation.scheduler.monotonic
    site.define("declared", lambda _task, _event: site.starts.append(now()), on=Match(types=["noted"]))
    outbox.declare_subscriptions()
    for _ in range(2):  # The first drain also records the subscriptions.
        began_at = site.run(partial(outbox.publish, "noted", tenant="declaring"))
    assert in_sequence(began_at, site.starts[1]) <= 4
    assert [(row["state"], row["claims"]) for row in site.simulation.rows()] == [("done", 1)] * 4


def test_a_tenants_own_subscription_needs_no_further_command(site):
    site.publish()
    began_at = site.run(partial(site.simulation.outbox.publish, "noted", tenant="acme"))
    assert in_sequence(began_at, site.starts[1]) <= 4


@pytest.mark.long_variants
@pytest.mark.parametrize("code", ["router", "key", "receiver", "override"])
def test_a_drain_runs_no_code_of_the_application(site, code):
    simulation = site.simulation
    works = []

    def note_work(*_args, **_kwargs):
        if process := simulation.scheduler.process:
            works.append(getattr(process, "work", None))

    def apply_async(task, *args, **options):
        note_work()
        return simulation.app.Task.apply_async(task, *args, **options)

    options = {"key": {"ordering_key": note_work}, "override": {"apply_async": apply_async}}.get(code, {})
    if code == "router":
        simulation.app.conf.task_routes = [note_work]
        simulation.app.amqp.flush_routes()
        simulation.app.amqp.router = simulation.app.amqp.Router()
    site.define("hooked", lambda _task: site.starts.append(0), **options)
    if code == "receiver":
        before_task_publish.connect(note_work)
    try:
        site.publish("hooked")
    finally:
        before_task_publish.disconnect(note_work)
    assert (len(site.starts), bool(works), None in works) == (1, True, False)


@pytest.mark.parametrize("tenant", ["acme", None])
def test_a_drain_starts_no_paused_task(site, tenant):
    site.simulation.outbox.pause_tasks("note", tenant=tenant, by="ann", why="test")
    site.publish()
    assert not site.starts
    site.run(partial(site.simulation.outbox.resume_tasks, "note", tenant=tenant, by="ann", why="test"), 15)
    assert len(site.starts) == 1


def test_a_group_of_announced_calls_is_claimed_without_a_read(site):
    def send():
        with site.simulation.app.outbox.batch():
            for _ in range(3):
                site.note.delay()

    site.simulation.server.random.uniform = lambda low, _high: low  # The announcements arrive together.
    site.run(lambda: None, 0.5)  # Between two polls.
    began_at = site.run(send)
    assert len(site.starts) == 3
    assert site.commands(began_at, site.starts[-1]) == [("write", "trigger_effects")] * 2


def test_a_call_that_changes_before_its_announcement_arrives_starts_promptly_with_the_change(site):
    server = site.simulation.server

    def change_once(collection, when):
        if (collection, when) == ("trigger_effects", "after"):
            server.on_write = lambda *_: None
            (row,) = site.simulation.rows()
            server.storage.tables[collection][row["_id"]] = {**row, "message": row["message"].replace("old", "new")}

    texts = []
    task = site.define("changed", lambda _task, text: texts.append(text))
    site.run(lambda: None, 0.1)
    server.on_write = change_once
    site.run(partial(task.delay, text="old"), 6 * ROUND_TRIP_S)
    assert texts == ["new"]


def test_a_shutdown_releases_the_call_that_the_streams_thread_is_claiming(site):
    simulation = site.simulation
    site.run(lambda: None, 0.1)
    (worker,) = simulation.workers

    def delay_the_response(collection, when):
        if (collection, when) == ("trigger_effects", "after") and simulation.scheduler.process.root is worker.process:
            simulation.server.on_write = lambda *_: None
            worker.shut_down()
            simulation.scheduler.sleep(3)

    simulation.server.on_write = delay_the_response
    site.run(site.note.delay, 6)
    assert worker.process.is_dead
    assert [(row["state"], row["claims"]) for row in simulation.rows()] == [("pending", 1)]
