"""A backfill gives a task the past events that it has never had, behind live work."""

import json
from datetime import datetime

import pytest
from click.testing import CliRunner

from outbox_core import Batch, InvalidInputError, SubscriptionNotFoundError
from outbox_core.cli import outbox as commands
from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from tests.subscriptions.backfilling import by_subject, publish

pytestmark = pytest.mark.promise("E67", "E68")


def test_a_new_task_gets_every_tenants_history_once(kit, add_task, seen):
    publish(kit, 1, 2)
    publish(kit, 3, tenant="acme")
    add_task()
    publish(kit, 4)
    assert kit.backfill("index", dry_run=True).given == 3
    assert kit.effects() == []
    report = kit.backfill("index", by="ann", why="new index")
    assert (report.given, report.already_had, report.warnings) == (3, 1, [])
    kit.drain_and_run_all()
    assert kit.backfill("index").given == 0
    assert sorted(seen) == [1, 2, 3, 4]
    (record,) = kit.outbox.tenant("acme").part(MongoAuditLog).rows()
    assert (record.code, record.subject, record.by, record.why) == (
        "subscription:backfilled",
        "index",
        "ann",
        "new index",
    )


def test_only_the_chosen_times_tenant_and_type_are_given(kit, add_task, seen):
    for n in (1, 2, 3):
        publish(kit, n)
        publish(kit, -n, tenant="acme")
        kit.publish("other", {"n": 0})
        kit.advance("1d")
    add_task()
    kit.backfill("index", since="60h", until="36h", tenant="test", type="job")
    kit.drain_and_run_all()
    assert seen == [2]


def test_a_stopped_backfill_continues(kit, add_task):
    publish(kit, 1)
    publish(kit, 2, tenant="acme")
    add_task()
    shown = []
    stopped = kit.backfill("index", progress=shown.append, stopping=lambda: True)
    assert (stopped.given, stopped.ended, shown[-1].given) == (1, False, 1)
    assert kit.backfill("index").given == 1


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("options", "order"),
    [
        ({"ordering_key": by_subject}, [1, 2, "live", 3, 4]),  # The second already holds the key.
        ({}, [1, "live", 2, 3, 4]),
        ({"ordering_key": by_subject, "unique_key": lambda event: str(event["seq"])}, [1, 2, "live", 3, 4]),
    ],
)
def test_a_live_event_passes_the_backfill(kit, add_task, seen, options, order):
    publish(kit, 1, 2, 3, 4)
    add_task(rate_limit="1/m", **options)
    kit.backfill("index")
    kit.drain_and_run_all()
    publish(kit, "live")
    kit.run_to_the_end()
    assert seen == order


def test_the_holder_of_a_live_events_key_passes_the_backfill(kit, add_task, seen):
    for n in range(5):
        publish(kit, n, subject=f"key-{n}")
    add_task(rate_limit="1/m", ordering_key=by_subject)
    kit.backfill("index")
    kit.drain_and_run_all()
    queue = str(StoredQueue("celery", key="index"))
    last = kit.outbox.effect(kit.outbox.tenant("test").effects.next_in_queue(queue, 5)[-1])["origin"]["seq"] - 1
    publish(kit, "live", subject=f"key-{last}")
    kit.run_to_the_end()
    assert seen[1:3] == [last, "live"]


def test_a_task_into_which_a_live_event_is_merged_passes_the_backfill(kit, add_task, seen):
    publish(kit, 1, 2, 3, 4)
    add_task(rate_limit="1/m", ordering_key=by_subject, unique_key=lambda event: str(event["data"]["n"]))
    kit.backfill("index")
    kit.drain_and_run_all()
    publish(kit, 4)
    kit.run_to_the_end()
    assert seen == [1, 2, 4, 3]


def test_a_limit_across_tenants_serves_live_work_first(kit, add_task):
    for tenant in "abcde":
        publish(kit, 1, tenant=tenant)
    add_task(concurrency=1)
    kit.backfill("index")
    publish(kit, "live", tenant="e")
    for tenant in "abcde":
        kit.outbox.drain_tenant(tenant)
        kit.outbox.run_slice(tenant)
    admission = Admission.of(kit.outbox.store, kit.outbox.runtime, str(StoredQueue("celery", key="index")))
    (claimed,) = admission.claim(["a"], 1).claim.effects
    assert (claimed.tenant_id, claimed.call.origin.seq) == ("e", 2)


def test_a_retry_stays_behind_live_work(kit, add_task, seen):
    def index(self, event):
        seen.append(event["data"]["n"])
        if len(seen) == 1:
            raise self.retry(countdown=1)

    publish(kit, 1)
    add_task(index, bind=True, rate_limit="1/m")
    kit.backfill("index")
    kit.run_for("10s")
    publish(kit, "live")
    kit.run_to_the_end()
    assert seen == [1, "live", 1]


def test_a_batch_task_gets_the_events_together(kit, add_task, seen):
    publish(kit, 1, 2, 3)
    add_task(lambda calls: seen.append(len(calls)), batch=Batch(size=3, wait="1m"))
    kit.backfill("index")
    kit.run_to_the_end()
    assert seen == [3]


def test_a_pause_holds_the_backfill(kit, add_task, seen):
    publish(kit, 1, 2)
    add_task(ordering_key=by_subject)
    kit.outbox.pause_subscription("test", "index", by="ann", why="test")
    kit.backfill("index")
    kit.drain_and_run_all()
    assert seen == []
    kit.outbox.resume_subscription("test", "index", by="ann", why="test")
    kit.run_to_the_end()
    assert seen == [1, 2]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("sub_id", "options", "message"),
    [
        ("indx", {}, "no subscription 'indx' in any tenant; did you mean 'index'"),
        ("index", {"since": "7"}, "since: '7' has no unit"),
        ("index", {"until": 7}, "until: 7 has no unit"),
        ("index", {"since": "yesterday"}, "not a valid time"),
        ("index", {"since": datetime.fromisoformat("2020-01-01")}, "has no time zone"),
        ("index", {"since": "1d", "until": "2d"}, "not earlier than until"),
        ("index", {"type": {"$ne": ""}}, "not an event type"),
        ("index", {"why": ""}, "why: give the reason"),
        ("once", {}, "is a one-shot"),
        ("off", {}, "enable it first"),
    ],
)
def test_bad_input_changes_nothing(kit, add_task, sub_id, options, message):
    publish(kit, 1)
    add_task()
    kit.subscribe("once", "index", args_var="event", sources=["board"], labels=["go"], consume_labels=["go"])
    kit.subscribe("off", "index", args_var="event")
    kit.outbox.tenant("test").part(MongoSubscriptions).set_enabled("off", enabled=False)
    with pytest.raises((InvalidInputError, SubscriptionNotFoundError), match=message):
        kit.backfill(sub_id, **options)
    assert kit.effects() == kit.outbox.tenant("test").part(MongoAuditLog).rows() == []


def test_the_command_needs_a_reason_and_a_confirmation(named_outbox):
    def run(*words):
        return CliRunner().invoke(commands, ["subscriptions", "backfill", "index", "--since", "1h", *words])

    named_outbox.append_many("acme", [{"type": "job"}] * 450)
    named_outbox.subscribe("acme", "index", "shop.index")
    assert run("--dry-run").stdout == "450 events would be given to index\n"
    for words, message in [
        (["--yes"], "--why is required"),
        (["--why", "new"], "450 events for index would be backfilled; add --yes"),
        (["--why", "new", "--yes", "--until", "5"], "has no unit"),
    ]:
        refused = run(*words)
        assert refused.exit_code == 2
        assert message in refused.stderr
    assert json.loads(run("--why", "new", "--yes", "--json").stdout)["given"] == 450
    assert run("--why", "new").stdout == "0 events given to index; it already had 450\n"


def test_running_again_follows_the_order_of_the_events(app, kit, add_task, seen):
    publish(kit, 1, 2)
    add_task(ordering_key=by_subject)
    publish(kit, 3)
    kit.run_to_the_end()
    app.tasks["index"].apply_async(({"subject": "a", "data": {"n": "direct"}},), tenant="test")
    kit.backfill("index")
    kit.run_to_the_end()
    publish(kit, 4)
    kit.run_to_the_end()
    for why in ("fixed", "fixed properly"):
        seen.clear()
        kit.outbox.find_tasks(name="index").change("again", by="ann", why=why)
        kit.run_to_the_end()
        assert seen == [1, 2, 3, "direct", 4]


@pytest.mark.parametrize("options", [{}, {"ordering_key": lambda _event: "all"}])
def test_a_unique_task_takes_the_live_event_that_is_merged_into_it(kit, add_task, seen, options):
    publish(kit, 1, subject="first")
    publish(kit, "old")
    add_task(rate_limit="1/m", unique_key=by_subject, **options)
    kit.backfill("index")
    kit.drain_and_run_all()
    publish(kit, 2, subject="other")  # With an ordering key, this raises the rank of the waiting task.
    kit.drain_and_run_all()
    publish(kit, "live", event_id="live")
    kit.run_to_the_end()
    assert sorted(map(str, seen)) == ["1", "2", "live"]
    assert [task.event_id for task in kit.outbox.find_tasks(search="n=live")] == ["live"]
