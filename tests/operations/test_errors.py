"""Failures by cause, searches, and which claimed tasks count as running, on both stores."""

import json
from datetime import timedelta

import pytest

from outbox_core import InvalidInputError
from outbox_core.engine.model.workers import WorkerReport
from tests.operations.rows import DAY, OPERATOR, ids, outbox_on, row
from tests.stores.profiling import profiled

pytestmark = pytest.mark.promise("O12")


@pytest.fixture
def failures(harness, put):
    start = harness.now() - DAY
    down = {"error_class": "OSError", "error_at": "shop.py:5", "last_error": "OSError: down"}
    for number in range(3):
        put(f"down-{number}", number, state="failed", updated_at=start + timedelta(minutes=number), **down)
    put("down-retrying", retries=1, updated_at=start + timedelta(hours=1), tenant="acme", queue="mail", **down)
    put("elsewhere", state="failed", **{**down, "error_at": "shop.py:9"})
    put("other-name", state="failed", name="shop.pack", **down)
    put("old", state="failed", error_class="KeyError", last_error="KeyError: 1")
    put("retried-by-an-operator", **down)
    put("waits-after-a-retry", retries=1, waits_for="sleep:nap", **down)
    put("succeeded-after-a-retry", state="done", outcome="delivered", retries=1, **down)
    return start


def causes(query, **options):
    return [(one.name, one.error, one.error_at, one.failed, one.retrying) for one in query.errors(**options).groups]


def test_failed_and_retrying_tasks_are_grouped_by_name_class_and_place(outbox, failures):
    assert causes(outbox.find_tasks()) == [
        ("shop.ship", "OSError", "shop.py:5", 3, 1),
        ("shop.pack", "OSError", "shop.py:5", 1, 0),
        ("shop.ship", "KeyError", "unknown", 1, 0),
        ("shop.ship", "OSError", "shop.py:9", 1, 0),
    ]
    found = outbox.find_tasks().errors(limit=1)
    (largest,) = found.groups
    assert (largest.first_at, largest.last_at, found.more) == (failures, failures + timedelta(hours=1), 3)
    assert (largest.example.task_id[:5], largest.example.error) == ("down-", "OSError: down")
    for terms in ({"tenant": "acme"}, {"queue": "mail"}, {"state": "retrying"}):
        assert causes(outbox.find_tasks(**terms)) == [("shop.ship", "OSError", "shop.py:5", 0, 1)]


@pytest.mark.usefixtures("failures")
def test_each_group_selects_exactly_its_tasks(outbox):
    for group in outbox.find_tasks().errors().groups:
        query = outbox.find_tasks(name=group.name, error=group.error, error_at=group.error_at)
        assert len(ids(query)) == group.count
        assert query.change("retry", **OPERATOR).settled == group.failed
    assert causes(outbox.find_tasks()) == [("shop.ship", "OSError", "shop.py:5", 0, 1)]


@pytest.mark.parametrize(
    "terms", [{"error": ""}, {"error": "a\nb"}, {"error_at": 5}, {"error": "E", "state": "running"}]
)
def test_an_invalid_error_filter_is_refused(outbox, terms):
    with pytest.raises(InvalidInputError):
        outbox.find_tasks(**terms)


def test_grouping_reads_only_the_latest_messages_and_a_rare_error_only_its_own(mongo_harness):
    now = mongo_harness.now()
    rows = [
        row(now, n, state="failed", error_class="OSError" if n else "KeyError", error_at="a.py:1") for n in range(1500)
    ]
    mongo_harness.database["trigger_effects"].insert_many([*rows, row(now, "flow", steps={})])
    found = outbox_on(mongo_harness)
    reads = {found.find_tasks().errors: 1_000, found.find_tasks(error="KeyError").page: 0, found.find_workflows: 0}
    for read, messages in reads.items():
        commands = []
        with profiled(mongo_harness.database, commands):
            read()
        assert 0 < sum(command.get("docsExamined", 0) for command in commands) - messages < 10


def test_a_search_matches_a_name_and_value_exactly_and_finds_ids(outbox, put):
    order = "3f2b8c1e-7a4d-4e9b-b6c5-0d1e2f3a4b5c"
    values = {"17": 17, "text": "17", "170": 170, "17.5": 17.5, "17a": "17a", "city": "New York"}
    values["uuid"] = {"__type__": "uuid", "__value__": {"hex": order.replace("-", "")}}
    for task_id, value in values.items():
        message = {"args": [value, "pw-123456"], "kwargs": {}, "outbox_parameters": ["order_id", "password"]}
        put(f"t{task_id}", message=json.dumps(message))
    put("longer-name", kwargs={"parent_order_id": 17})
    put("nested", {"order_id": 17})
    for text, expected in {
        "order_id=17": ["nested", "t17", "ttext"],
        "ORDER_ID=17a": ["t17a"],
        "order_id=New": [],
        'order_id="new york"': ["tcity"],
        f"order_id={order}": ["tuuid"],
        order.replace("-", ""): ["tuuid"],
        "pw-123456": [],
        "longer-name": ["longer-name"],
    }.items():
        assert ids(outbox.find_tasks(search=text)) == expected, text
    assert ids(outbox.find_tasks(search="longer-name", state="failed")) == []
    assert outbox.find_tasks(search="longer-name").change("cancel", **OPERATOR).settled == 1


@pytest.mark.parametrize(("ordinary", "running"), [(0, ["a0", "a1", "old"]), (1, ["a0", "old"])])
def test_only_as_many_claims_as_a_worker_has_processes_are_running(harness, outbox, put, ordinary, running):
    own = {"name": "w", "queues": ["celery"], "default_queue": "celery", "tasks": [], "pool": "prefork"}
    harness.store.workers.record(WorkerReport(worker_id="w", concurrency=2, running=2, ordinary=ordinary, **own))
    now = harness.now()
    claim = {"state": "claimed", "claim_id": "c", "claimed_at": now, "not_before": now + DAY}
    for number in range(5):
        put(f"a{number}", claimed_by="w", due_at=now + timedelta(milliseconds=number - 9), **claim)
    put("old", claimed_by="a worker that does not report", **claim)
    assert ids(outbox.find_tasks(state="running")) == running
    assert len(ids(outbox.find_tasks(state="waiting"))) == 6 - len(running)
    total = outbox.task_summary().total
    assert (total.running, total.waiting) == (len(running), 6 - len(running))
    detail = outbox.task("a4")
    assert (detail.task.state, detail.task.started_at, detail.explanation.row.tries) == ("waiting", None, ())
    assert "reserved" in detail.reasons[0]
    report = outbox.find_tasks(state="waiting").change("cancel", **OPERATOR)
    assert (report.settled, report.taken) == (6 - len(running), 0)


def test_groups_and_lists_of_workflows_read_no_more_than_they_need(mongo_harness):
    now = mongo_harness.now()
    failed = {"state": "failed", "error_class": "OSError", "steps": {}}
    rows = [row(now - timedelta(seconds=number), number, **failed) for number in range(3_000)]
    mongo_harness.database["trigger_effects"].insert_many(rows)
    found = outbox_on(mongo_harness)
    grouping, listing = [], []
    with profiled(mongo_harness.database, grouping):
        assert found.find_tasks(queue="").errors().groups[0].failed == 3_000
    with profiled(mongo_harness.database, listing):
        assert found.find_workflows(limit=5).workflows
    messages = [one for one in grouping if one.get("command", {}).get("projection") == {"last_error": 1}]
    counting = [one for one in grouping if one not in messages]
    assert sum(one.get("docsExamined", 0) for one in messages) <= 1_000
    assert sum(one.get("keysExamined", 0) for one in counting) < 3_050
    assert sum(one.get("docsExamined", 0) for one in counting) < 50
    assert max(one.get("keysExamined", 0) for one in listing) < 1_050


def test_the_messages_of_many_causes_with_one_class_are_read_in_one_pass(mongo_harness):
    now = mongo_harness.now()
    failed = {"state": "failed", "error_class": "OSError"}
    rows = [row(now, n, **failed, error_at=f"a.py:{n % 30}", last_error=f"OSError: {n // 150}") for n in range(300)]
    mongo_harness.database["trigger_effects"].insert_many(rows)
    find_errors = outbox_on(mongo_harness).find_tasks().errors
    commands = []
    with profiled(mongo_harness.database, commands):
        groups = find_errors().groups
    assert [sorted((one.error, one.tasks) for one in group.messages) for group in groups] == [
        [("OSError: 0", 5), ("OSError: 1", 5)]
    ] * 30
    assert sum(one.get("keysExamined", 0) for one in commands) < 5 * len(rows)
