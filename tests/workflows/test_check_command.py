"""`outbox tasks check` says what a release would do to waiting tasks, and changes nothing."""

import threading
import tracemalloc
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest
from celery import chord, group, signals
from click.testing import CliRunner
from pymongo import MongoClient

from outbox_core import install
from outbox_core.cli import outbox as commands
from tests.tasks.deployment import published
from tests.tasks.flows import Flows
from tests.workflows.paths import pays, replaces, returns, reviewed, waits_elsewhere
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T30")


@pytest.fixture
def service(app):
    service = Service(Flows(app))
    service.start(partial(reviewed, service))
    return service


def documents(service):
    database = service.outbox.store.database
    return {name: list(database[name].find()) for name in database.list_collection_names()}


def places(cli, *words, code=1):
    return [group["place"] for group in cli("tasks", "check", "--yes", "--json", *words, code=code)["departures"]]


def reasons(cli):
    return [group["place"] for group in cli("tasks", "check", "--yes", "--json", code=1)["unchecked"]]


def retries(service, _step):
    service.task.retry()


def raises_anything(_service, _step):
    raise GeneratorExit


def pauses(service, _step):
    service.outbox.pause_tasks("process", by="task", why="a test")


@pytest.mark.parametrize(
    ("changed", "place"),
    [
        (pays, "step 'pay'"),
        (returns, "the end of the task"),
        (waits_elsewhere, "step 'approval'"),
        (replaces, "a call of replace"),
        (retries, "a call of retry"),
        (raises_anything, "the exception GeneratorExit in "),
        (lambda *_: {}["missing"], "the exception KeyError in "),
    ],
)
def test_a_task_that_leaves_its_path_is_named_and_nothing_changes(service, cli, changed, place):
    before = documents(service)
    service.release(partial(changed, service))
    (found,) = places(cli)
    assert found.startswith(place)
    assert (documents(service), service.done) == (before, ["ask"])


@pytest.mark.filterwarnings("ignore::outbox_core.OutboxWarning")
def test_what_a_replay_sends_is_discarded(service, cli):
    flows = service.flows
    install(flows.app, allow="call-outside-step")
    outbox = service.outbox
    received = []

    def code(step):
        print("progress")  # noqa: T201 - it must not reach the JSON
        flows.value.delay("mail")
        flows.plain.delay("mail")
        group(flows.value.s(1), flows.plain.s(2)).delay()
        chord([flows.plain.s(1)], flows.plain.s()).delay()
        outbox.publish("asked")
        outbox.append("default", type="asked")
        outbox.signal("one", "review")
        outbox.revoke("one")
        flows.app.control.revoke("one")
        flows.app.control.rate_limit("plain", "1/s")
        service.task.update_state(state="PROGRESS")
        service.task.send_event("task-progress")
        reviewed(service, step)

    def receive(**_):
        received.append(1)

    before = documents(service)
    service.release(code)
    watched = (signals.task_prerun, signals.before_task_publish, signals.task_postrun)
    for signal in watched:
        signal.connect(receive)
    assert cli("tasks", "check", "--yes", "--json") == {
        "checked": 1,
        "departures": [],
        "not_checked": 0,
        "unchecked": [],
        "other_services": {},
        "ended": True,
    }
    for signal in watched:
        signal.disconnect(receive)
    assert (documents(service), published(flows.app), received) == (before, [], [])
    assert flows.app.AsyncResult("one").state != "PROGRESS"


def test_a_change_to_the_outbox_ends_the_replay(service, cli):
    before = documents(service)
    service.release(partial(pauses, service))
    assert (reasons(cli), documents(service)) == (["a change to the outbox outside a step"], before)


def test_a_write_through_the_applications_own_client_ends_the_replay(service, cli, mongo_server):
    def code(_step):
        with MongoClient(mongo_server.url) as client, client.start_session() as session, session.start_transaction():
            service.outbox.schedule_task("daily", service.flows.value.s(1), every="1d", session=session)

    before = documents(service)
    service.release(code)
    assert (reasons(cli), documents(service)) == (["a change to the outbox outside a step"], before)


def test_a_thread_that_outlives_the_command_sends_nothing(service, cli):
    has_ended = threading.Event()
    thread = threading.Thread(target=lambda: (has_ended.wait(30), service.flows.value.delay("late")))
    before = documents(service)
    service.release(lambda step: (thread.start(), reviewed(service, step)))
    assert places(cli, code=0) == []
    has_ended.set()
    thread.join()
    assert documents(service) == before


def test_tasks_are_grouped_and_those_that_have_not_started_do_not_run(service, cli):
    service.start(partial(reviewed, service), task_id="two")
    service.start(lambda step: step.sleep("cool-off", 60), task_id="three")
    service.task.apply_async(task_id="new")
    service.release(lambda step: (service.flows.do("outside"), pays(service, step)))
    report = cli("tasks", "check", "--yes", "--json", code=1)
    assert [(one["wait"], one["task_ids"]) for one in report["departures"]] == [
        ("review", ["one", "two"]),
        ("cool-off", ["three"]),
    ]
    assert service.done.count("outside") == 3
    assert "3 tasks checked; 3 would be stopped" in cli("tasks", "check", "--yes", code=1)
    assert places(cli, "new", code=0) == places(cli, "--tenant", "acme", code=0) == []


def test_a_failed_task_with_an_open_wait_is_checked(service, cli):
    service.release(lambda _: 1 / 0)
    service.signal("review")
    service.release(partial(pays, service))
    assert places(cli) == ["step 'pay'"]


def test_calls_without_a_wait_are_listed_if_their_version_is_deleted(service, cli, monkeypatch):
    service.start(lambda step: step.run("first", lambda: 1 / 0), task_id="failed-at-once")
    service.start(lambda step: (service.do(step, "ask"), 1 / 0), task_id="failed-later")
    service.start(lambda _: 1 / 0, task_id="without-steps")
    monkeypatch.setattr(service.task, "outbox_versions", (2,))
    report = cli("tasks", "check", "--yes", "--json", code=1)
    assert [(one["wait"], one["place"], one["task_ids"]) for one in report["departures"]] == [
        ("", "code without version 1", ["failed-at-once", "failed-later"]),
        ("review", "code without version 1", ["one"]),
    ]
    assert places(cli, "failed-later") == ["code without version 1"]


@pytest.mark.parametrize(
    ("fields", "place", "reason", "code"),
    [
        ({"state": "claimed"}, "", "it is running", 0),
        ({"attempts": "damaged"}, "", "the stored task cannot be read", 1),
        ({"attempts": 0}, "not checked: a call of retry", "a call of retry", 1),
    ],
)
def test_a_call_that_cannot_be_checked_is_counted_apart(service, cli, monkeypatch, fields, place, reason, code):
    monkeypatch.setattr("outbox_core.operations.tasks.checking.replay", lambda *_: place)
    service.edit({"$set": fields})
    report = cli("tasks", "check", "--yes", "--json", code=code)
    (group,) = report["unchecked"]
    assert (report["checked"], report["not_checked"], report["departures"], group["task_ids"]) == (0, 1, [], ["one"])
    text = cli("tasks", "check", "--yes", "one", code=1)
    assert (reason in text, "0 tasks checked; 1 could not be checked" in text) == (True, True)


def test_a_new_call_before_the_wait_is_named_even_if_the_task_catches_errors(service, cli):
    def code(step):
        with suppress(Exception):
            service.flows.value.delay("mail")
        reviewed(service, step)

    service.release(code)
    assert places(cli) == ["a call of value outside a step"]


def test_a_failed_check_and_a_removed_task_are_named(service, cli):
    def code(step):
        service.do(step, "ask")
        step.add_undo("ask", service.flows.value.s())
        with suppress(Exception):
            step.wait_for("review")

    service.release(code)
    assert places(cli) == ["the check [undo-after-step:process]"]
    service.edit({"$set": {"bot_id": "former"}})
    assert places(cli) == ["a task that the app does not have"]


def test_a_replay_that_does_not_end_is_stopped(service, cli, monkeypatch):
    monkeypatch.setattr("outbox_core.running.replay.TIME_LIMIT", timedelta(seconds=0.2))
    service.release(lambda _: service.flows.app.AsyncResult("never").get(5, disable_sync_subtasks=False))
    assert reasons(cli) == ["code that took longer than 0.2 s"]


@pytest.mark.long
def test_many_tasks_are_checked_a_page_at_a_time(service, cli):
    effects = service.outbox.store.database["trigger_effects"]
    row = effects.find_one({"event_id": "one"})
    row["steps"]["0"]["value"] = row["steps"]["0"]["value"].replace("ask", "a" * 20_000)
    ids = [f"copy-{number}" for number in range(2_000)]
    effects.insert_many({**row, "_id": service.flows.effect_id(one), "event_id": one} for one in ids)
    tracemalloc.start()
    try:
        assert cli("tasks", "check", "--yes", "--json")["checked"] == 2_001
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < len(ids) * 20_000 / 3


def test_the_command_asks_first_and_needs_the_app(service, cli):
    service.release(lambda _: service.flows.do("outside"))
    assert "the code outside the steps of 1 task would be run; add --yes" in cli("tasks", "check", code=2)
    assert "celery -A APP outbox tasks check" in CliRunner().invoke(commands, ["tasks", "check", "--yes"]).output
    assert service.done == ["ask"]
