"""Select and count the calls that need a version or a patch of their task."""

import pytest

from outbox_core.engine.model.workers import WorkerReport
from outbox_core.engine.workflows.store.paths_codec import patch_field
from outbox_core.errors import InvalidInputError
from outbox_core.operations.metrics.prometheus import exported, families
from outbox_core.operations.tasks import versions
from tests.operations.rows import DONE, FAILED, USER, given, ids, row
from tests.workflows.releases import OPERATOR, Service

pytestmark = pytest.mark.promise("T13")
STEPS = {"steps": {"0": {"name": "charge", "kind": "run", "value": "1"}}}
ODD = "$a.b=<i>"


def answers(**by_name):
    stored = {patch_field(name).partition(".")[2]: {"name": name, "is_new": new} for name, new in by_name.items()}
    return {**STEPS, "patches": stored}


def report(outbox, worker_id, listed=None, **fields):
    idle = {"queues": ["celery"], "default_queue": "celery", "pool": "prefork", "concurrency": 1, "running": 0}
    code = {"tasks": ["shop.ship", "shop.plain"], "versions": {"shop.ship": listed} if listed else {}}
    outbox.store.workers.record(WorkerReport(worker_id=worker_id, name=worker_id, **idle, **code, **fields))


def samples(outbox):
    found = (sample for family in families(exported(outbox, 10)) for sample in family.samples)
    own = (one for one in found if one.name.startswith(("outbox_version_", "outbox_old_path_")))
    return {(one.name.removeprefix("outbox_"), *one.labels.values()): one.value for one in own}


@pytest.fixture
def calls(harness, put):
    claimed = {"state": "claimed", "claim_id": "c", "claimed_by": "new", "claimed_at": harness.now()}
    put("implied", **answers(fraud=False, **{ODD: True}))
    put("declared", task_version=1, **given(**USER))
    put("running", **claimed, **STEPS)
    put("failed-in-first-step", **FAILED, error_step="charge")
    put("revoked-but-retryable", **FAILED, **STEPS, revoked=True)
    put("second", task_version=2, tenant="other", **answers(fraud=True))
    put("other-task", name="shop.mail", **STEPS)
    put("new")
    put("all-steps-forgotten", steps={})
    put("failed-before-any-step", **FAILED)
    put("succeeded", **DONE, **answers(fraud=False))
    put("undone", **FAILED, **answers(fraud=False), undone_by="undo")
    put("revoked", **answers(fraud=False), revoked=True)


@pytest.mark.usefixtures("calls")
def test_filters_select_the_calls_that_have_started_and_can_run_again(outbox):
    def found(**terms):
        return ids(outbox.find_tasks(name="shop.ship", **terms))

    unasked = ["declared", "failed-in-first-step", "revoked-but-retryable", "running"]
    assert found(version=1) == sorted([*unasked, "implied"])
    assert found(version=2) == found(patch="fraud=true") == ["second"]
    assert found(patch="fraud=false") == found(patch=f"{ODD}=true") == ["implied"]
    assert found(patch="fraud=unasked") == unasked
    assert found(version=3) == found(version=2, patch="fraud=false") == found(version=2, tenant="default") == []
    assert [group.count for group in outbox.find_tasks(version=1).errors().groups] == [2]


@pytest.mark.parametrize(
    "terms",
    [{"version": bad} for bad in (0, -1, True, "1", 1.0, 2**63)]
    + [{"patch": bad} for bad in ("", "fraud", "=true", "fraud=", "fraud=no", "a\n=true", ("fraud", True))],
)
def test_bad_filter_is_refused(outbox, terms):
    with pytest.raises(InvalidInputError, match=f"^{next(iter(terms))}: "):
        outbox.find_tasks(**terms)
    with pytest.raises(InvalidInputError, match="either task ids or a filter"):
        outbox.find_tasks("one", **terms)


@pytest.mark.usefixtures("calls")
def test_counts_agree_with_the_filters_and_include_a_version_that_no_call_needs(outbox):
    report(outbox, "new", (2, 3))
    report(outbox, "gone", (1, 4), stopped=True)
    found = outbox.find_tasks().versions()
    assert found.versions == [
        ("shop.mail", 1, 1, 0),
        ("shop.ship", 1, 5, 0),
        ("shop.ship", 2, 1, 1),
        ("shop.ship", 3, 0, 1),
    ]
    assert found.patches == [("shop.ship", ODD, 1, 0, 5), ("shop.ship", "fraud", 1, 1, 4)]
    for terms, expected in [
        ({"tenant": "other"}, {2: 1, 3: 0}),
        ({"tags": USER}, {1: 1, 2: 0, 3: 0}),
        ({"error": "OSError"}, {1: 2, 2: 0, 3: 0}),
        ({"state": "succeeded", "tags": USER}, {2: 0, 3: 0}),
        ({"version": 3}, {3: 0}),
        ({"name": "shop.plain"}, {1: 0}),
    ]:
        assert {one.version: one.tasks for one in outbox.find_tasks(**terms).versions().versions} == expected
    with pytest.raises(InvalidInputError, match="ids or a search"):
        outbox.find_tasks(search="17").versions()


def test_a_first_step_that_runs_on_a_worker_without_versions_needs_version_1(outbox, put):
    report(outbox, "old")
    report(outbox, "new", (1, 2))
    for worker_id in ("old", "new"):
        put(f"on-{worker_id}", state="claimed", claim_id="c", claimed_by=worker_id)
    put("plain", name="shop.plain", state="claimed", claim_id="c", claimed_by="old")
    assert ids(outbox.find_tasks(version=1)) == ["on-old"]
    assert outbox.find_tasks().versions().versions == [("shop.ship", 1, 1, 2), ("shop.ship", 2, 0, 1)]


@pytest.mark.usefixtures("calls")
def test_metrics_are_bounded_and_have_no_zero_after_an_incomplete_count(outbox, monkeypatch):
    report(outbox, "new", (2, 3))
    counts = {("shop.mail", "1"): (1, 0), ("shop.ship", "1"): (5, 0), ("shop.ship", "2"): (1, 1)}
    counts["shop.ship", "3"] = (0, 1)
    assert samples(outbox) == {
        **{("version_tasks", *labels): tasks for labels, (tasks, _) in counts.items()},
        **{("version_workers", *labels): workers for labels, (_, workers) in counts.items()},
        ("old_path_tasks", "shop.ship", "fraud"): 1,
        ("old_path_tasks", "shop.ship", ODD): 0,
    }
    monkeypatch.setattr(versions, "EXPORT_BUDGET", 2)
    assert all(value for (name, *_), value in samples(outbox).items() if name != "version_workers")
    monkeypatch.setattr(versions, "MAX_SERIES", 1)
    assert len(samples(outbox)) == 3


def test_the_command_prints_both_tables_and_names_stay_text(app, cli):
    assert "no matching workflow" in cli("tasks", "versions")
    stored = row(app.outbox.store.maintenance.now(), "one", **answers(**{"\x1b[2Jfraud": False}))
    app.outbox.store.database["trigger_effects"].insert_one(stored)
    report(app.outbox, "new", (1, 2))
    text = cli("tasks", "versions", "--name", "shop.ship")
    assert "shop.ship 1 1 1 shop.ship 2 0 1 name patch true false unasked" in " ".join(text.split())
    assert "\x1b" not in text
    assert cli("tasks", "versions", "--version", "2", "--json") == {
        "versions": [{"name": "shop.ship", "version": 2, "tasks": 0, "workers": 1}],
        "patches": [],
    }
    assert "version 1" in " ".join(cli("tasks", "show", "one").split())
    assert "NAME=unasked" in cli("tasks", "list", "--patch", "fraud", code=2)


@pytest.mark.parametrize("stop", ["cancel", "revoke"])
def test_a_cancelled_call_counts_while_a_retry_of_its_caller_would_run_it_again(flows, stop):
    def counts(**terms):
        return {one.name: one.tasks for one in outbox.find_tasks(**terms).versions().versions}

    service = Service(flows)
    outbox = service.outbox
    service.release(lambda step: step.wait_for("go"))
    caller = flows._task("caller", lambda task: task.step.call("order", service.task.s().set(task_id="one")))
    caller.apply_async(task_id="caller")
    flows.work()
    service.change("cancel") if stop == "cancel" else outbox.revoke("one")
    flows.work()
    assert (service.state, counts()) == ("cancelled", {"caller": 1, "process": 1})
    assert (counts(name="process"), counts(name="caller"), counts(version=2)) == ({"process": 1}, {"caller": 1}, {})
    assert ids(outbox.find_tasks(version=1, state="cancelled")) == ["one"]
    outbox.find_tasks("caller").change("cancel", **OPERATOR)
    assert counts() == {}
