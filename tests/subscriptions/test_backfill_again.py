"""A backfill repeats events, and replaces the calls that a disabled subscription has dropped."""

import json

import pytest

from outbox_core import Match
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.operations.audit import audit_tenant, repair_tenant
from outbox_core.operations.handover import Handovers
from outbox_core.subscriptions.retiring import Handover
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.subscriptions.backfilling import by_subject, expire, publish

pytestmark = pytest.mark.promise("E67", "E68")

WHO = {"by": "ann", "why": "fixed"}


@pytest.mark.parametrize("options", [{}, {"ordering_key": by_subject}, {"concurrency": 1}])
def test_each_reason_repeats_each_event_once(kit, add_task, seen, options):
    publish(kit, 1)
    add_task(**options)
    publish(kit, 2)
    kit.run_to_the_end()
    report = kit.backfill("index", again=True)
    assert (report.given, report.repeated) == (2, 1)
    kit.run_to_the_end()
    assert not audit_tenant(kit.outbox.tenant("test"), kit.outbox.runtime).findings
    expire(kit)
    assert kit.backfill("index", again=True).already_had == 2
    assert kit.backfill("index").already_had == 2
    kit.backfill("index", again=True, why="another")
    kit.run_to_the_end()
    assert sorted(seen) == [1, 1, 2, 2, 2]


def test_a_successor_gets_a_waiting_repetition_of_an_event_that_it_has_had(app, kit, add_task, seen):
    add_task()
    app.task(name="former", on=Match(types=["job"]))(by_subject)
    publish(kit, 1)
    kit.run_to_the_end()
    kit.backfill("former", again=True)
    successors = [one for one in kit.outbox.tenant("test").part(MongoSubscriptions).enabled() if one.sub_id == "index"]
    for cancels in (False, True):
        handover = Handover(sub_id="former", token="", successors=successors, cancels=cancels)
        assert Handovers(kit.outbox.store, kit.outbox.runtime).carry_out(handover)
    kit.run_to_the_end()
    assert seen == [1, 1]


def test_unfinished_calls_are_skipped_until_they_have_ended(kit, add_task, seen):
    add_task(rate_limit="1/m", ordering_key=by_subject)
    publish(kit, 1, 2)
    kit.drain_and_run_all()
    publish(kit, 3)
    report = kit.backfill("index", again=True)
    assert (report.given, report.unfinished) == (1, 2)
    assert kit.backfill("index", again=True, why="another").unfinished == 3
    kit.run_to_the_end()
    kit.backfill("index", again=True)
    kit.run_to_the_end()
    assert seen == [1, 2, 3, 1, 2, 3]


def test_an_event_lists_its_latest_call_last(kit, add_task):
    add_task()
    event_id = kit.publish("job", {"n": 1})
    kit.run_to_the_end()
    for why in "abcde":
        earlier = kit.outbox.event(event_id).event.started
        kit.backfill("index", again=True, why=why)
        kit.run_to_the_end()
        assert kit.outbox.event(event_id).event.started[:-1] == earlier


def test_repeated_calls_are_shown_audited_and_erased(kit, add_task):
    add_task()
    event_id = kit.publish("job", {"n": "secret"}, subject="secret")
    kit.run_to_the_end()
    kit.backfill("index", again=True)
    outbox = kit.outbox
    effects = outbox.store.database["trigger_effects"]
    launch_id = effects.find_one({"state": "pending"})["_id"]
    effects.delete_many({"_id": launch_id})
    assert [one.effect_id for one in audit_tenant(outbox.tenant("test"), outbox.runtime).findings] == [launch_id]
    repair_tenant(outbox.tenant("test"), outbox.runtime, operator_request("ann", "lost", "repair"))
    assert outbox.find_events(subject="secret").erase(**WHO).failed == 1
    kit.run_to_the_end()
    assert outbox.event(event_id).event.status.count("index (succeeded)") == 2
    explanation = outbox.explain("test", event=event_id)
    assert [(rule.sub_id, rule.text) for rule in explanation.rules] == [("index", "matched again in a backfill")]
    assert {row.sub_id for row in explanation.rows} == {"index"}
    assert outbox.find_events(subject="secret").erase(**WHO).settled == 1
    assert "secret" not in str(list(effects.find({})))


@pytest.mark.long
def test_tasks_again_counts_repeats_as_one_and_lets_live_work_pass(kit, add_task, seen):
    add_task(rate_limit="1/m", ordering_key=by_subject)
    publish(kit, 1, 2, 3)
    kit.run_to_the_end()
    kit.backfill("index", again=True)
    kit.run_to_the_end()
    tasks = kit.outbox.find_tasks(name="index")
    assert tasks.change("again", **WHO).settled == 3
    kit.drain_and_run_all()
    publish(kit, "live")
    kit.run_to_the_end()
    assert seen[6:] == [1, "live", 2, 3]
    assert tasks.change("again", **WHO).settled == 1


def test_tasks_again_says_what_retention_leaves_out(add_task, command):
    add_task(keep_for="1h")
    assert "kept for" not in command("tasks again --subscription index --since 1h --dry-run").stderr
    warning = command("tasks again --subscription index --since 2h --dry-run").stderr
    suggested = warning.split("`")[1].removeprefix("outbox ")
    assert json.loads(command(f"{suggested} --dry-run --json").stdout)["again"]


@pytest.mark.long_variants
@pytest.mark.parametrize("is_direct", [False, True])
@pytest.mark.parametrize("is_retrying", [False, True])
def test_an_old_event_replaces_no_newer_debounced_call(app, kit, add_task, seen, is_direct, is_retrying):
    def index(self, event):
        if event["data"]["n"] == "new" and not self.request.retries:
            raise self.retry(countdown=30)
        seen.append(event["data"]["n"])

    publish(kit, "old")
    add_task(index, bind=True, unique_key=by_subject, debounce="5s")
    if is_direct:
        app.tasks["index"].apply_async([{"subject": "a", "data": {"n": "new"}}], tenant="test")
    else:
        publish(kit, "new")
    kit.run_for("10s" if is_retrying else "1s")
    kit.backfill("index", again=True)
    kit.run_to_the_end()
    assert seen == (["old", "new"] if is_retrying else ["new"])


def test_repeated_events_that_are_merged_run_with_the_newest(kit, add_task, seen):
    add_task(unique_key=by_subject, ordering_key=by_subject)
    for n in (1, 2):
        publish(kit, n, event_id=n)
        kit.run_to_the_end()
    kit.backfill("index", again=True)
    kit.run_to_the_end()
    assert seen == [1, 2, 2]
    assert len({work.effect_id for work in kit.outbox.event(2).event.started if work.state == "succeeded"}) == 2


@pytest.fixture
def drop(app, kit, seen, command):
    """Subscribe a task that needs a retry, and return a function that drops its waiting calls."""

    @app.task(name="notify", bind=True)
    def notify(self, event):
        if not self.request.retries:
            raise self.retry(countdown=60)
        seen.append(event["data"]["n"])

    def drop_waiting():
        kit.drain_and_run_all()
        assert "waiting calls (1)" in command("subscriptions disable s --tenant test").stderr
        kit.run_to_the_end()
        command("subscriptions enable s --tenant test")

    kit.outbox.subscribe("test", "s", notify, args_var="event")
    return drop_waiting


@pytest.mark.parametrize("has_expired", [False, True])
def test_a_dropped_call_is_replaced_once_and_a_cancelled_one_is_not(kit, seen, drop, has_expired):
    publish(kit, "cancelled")
    kit.drain_and_run_all()
    kit.outbox.find_tasks(name="notify").change("cancel", **WHO)
    publish(kit, "dropped")
    for _ in range(2):
        drop()
        if has_expired:
            expire(kit)
        report = kit.backfill("s")
        assert (report.given, report.dropped) == (1, 1)
    kit.run_to_the_end()
    expire(kit)
    assert kit.backfill("s", why="another").given == 0
    assert seen == ["dropped"]


def test_the_confirmation_names_the_former_subscriber_and_the_order(app, kit, add_task, command):
    publish(kit, 1)
    kit.run_for("1m")
    for name in ("former", "unrelated"):
        app.task(name=name, on=Match(types=["job"]))(by_subject)
    publish(kit, 2, 3)
    add_task(ordering_key=by_subject)
    assert command("subscriptions remove former").exit_code == 0
    said = command("subscriptions backfill index --since 1d --why renamed").stderr
    assert "former had 2 of these events" in said
    assert "unrelated" not in said
    assert "after newer ones" in said
