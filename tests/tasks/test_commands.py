"""`outbox tasks`, on tasks that really ran."""

import pytest
from celery import chord
from celery.exceptions import ChordError, TaskRevokedError

from outbox_core.engine.model.workers import WorkerReport
from outbox_core.engine.store.audit import MongoAuditLog
from tests.operations.flows import start

pytestmark = pytest.mark.promise("O12")
WHY = ("--why", "test")


def listed(cli, *words):
    return {task["task_id"]: task["state"] for task in cli("tasks", "list", *words, "--json")["tasks"]}


def test_a_failed_task_is_counted_found_by_its_argument_explained_and_retried(flows, cli):
    flows.broken.add(17)
    failed = flows.value.delay(17)
    flows.value.delay(170)
    flows.work()
    (figures,) = cli("tasks", "--name", "value", "--json")["by_name"]
    assert figures["failed"] == 1
    assert listed(cli, "--search", "17") == {failed.id: "failed"}
    assert all(text in cli("tasks", "list", "--state", "failed") for text in (failed.id, "value(17)", "17 is down"))
    assert "Traceback" in cli("tasks", "show", failed.id)
    assert cli("tasks", "show", failed.id, "--json")["detail"]["task"]["error"] == "OSError: 17 is down"
    flows.broken.clear()
    assert "1 task would be retried; add --yes" in cli("tasks", "retry", "--since", "1h", *WHY, code=2)
    assert cli("tasks", "retry", "--since", "1h", *WHY, "--yes", "--json")["changed"] == 1
    flows.work()
    assert flows.result(failed) == 17
    assert "its state is succeeded" in cli("tasks", "retry", failed.id, *WHY, code=1)


def test_a_cancelled_tasks_result_says_so_in_another_result_backend(flows, cli):
    later = flows.value.apply_async((1,), countdown=600)
    sooner = flows.value.apply_async((2,), countdown=600)
    cli("tasks", "cancel", later.id, *WHY)
    cli("tasks", "run", "--all", *WHY, "--yes")
    flows.work()
    with pytest.raises(TaskRevokedError, match="cancelled"):
        flows.result(later)
    assert listed(cli) == {later.id: "cancelled", sooner.id: "succeeded"}


def test_a_chord_names_the_queue_without_a_worker_and_ends_when_that_member_is_cancelled(flows, cli, app):
    own = {"worker_id": "w", "name": "one@here", "tasks": ["value"], "pool": "prefork", "concurrency": 1, "running": 0}
    app.outbox.store.workers.record(WorkerReport(queues=["celery"], default_queue="celery", **own))
    body = chord([flows.value.s(1), flows.value.s(2).set(queue="nobody")])(flows.total.s())
    flows.work()
    assert "no live worker consumes its queue nobody" in " ".join(cli("tasks", "show", body.id).split())
    cli("tasks", "cancel", "--queue", "nobody", *WHY, "--yes")
    flows.work()
    with pytest.raises(ChordError, match="cancelled"):
        flows.result(body)


def test_a_step_that_is_not_stored_yet_shows_its_chain(flows, cli):
    flows.broken.add("second")
    last = (flows.value.si("first") | flows.value.si("second") | flows.value.si("third")).delay()
    flows.work()
    shown = cli("tasks", "show", last.id)
    assert all(result.id in shown for result in (last, last.parent, last.parent.parent))
    assert cli("tasks", "show", last.id, "--json")["detail"] is None
    assert "no task 'absent'" in cli("tasks", "show", "absent", code=1)


@pytest.mark.parametrize("words", [(), ("list",), ("cancel", "--dry-run")])
def test_a_misspelt_name_gets_a_suggestion(flows, cli, words):
    flows._task("shop.send_receipt", lambda _: None).delay()
    for name in ("shop.send_reciept", "send_receipt"):
        assert "did you mean shop.send_receipt?" in cli("tasks", *words, "--name", name)


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "words",
    [
        ("cancel", *WHY, "--yes"),
        ("cancel", "--all", "--yes"),
        ("cancel", "--name", "", *WHY, "--yes"),
        ("cancel", "--state", "succeeded", *WHY, "--yes"),
        ("cancel", "--all", "--name", "other", *WHY, "--yes"),
        ("--name", "other", "cancel", "--all", *WHY, "--yes"),
        ("list", "--after", "nonsense"),
        ("--since", "3d"),
    ],
)
def test_an_unclear_command_changes_nothing(flows, cli, words):
    result = flows.value.delay(1)
    assert cli("tasks", *words, code=2).count("\n") == 1
    assert listed(cli) == {result.id: "waiting"}


def test_a_signal_is_checked_for_spelling_and_audited(flows, cli, app):
    result = start(flows, lambda self: self.step.wait_for("approved"))
    assert "waits for 'approved'" in cli("tasks", "signal", result.id, "aproved", code=2)
    cli("tasks", "signal", result.id, "approved", '"yes"', *WHY, "--by", "ann")
    flows.work()
    assert flows.result(result) == "yes"
    (record,) = app.outbox.tenant("default").part(MongoAuditLog).rows(subject=flows.effect_id(result.id))
    assert (record.code, record.by, record.why) == ("effect:signalled", "ann", "test")


def test_removing_a_schedule_needs_the_tenant_if_both_kinds_have_its_id(app, flows, cli):
    app.outbox.schedule_task("nightly", flows.value.s(1), every=600, tenant="acme")
    cli("schedules", "set", "nightly", "0 3 * * *")
    assert "give --tenant" in cli("schedules", "remove", "nightly", code=2)
    cli("schedules", "remove", "nightly", "--tenant", "default")
    assert app.outbox.task_schedule("nightly").tenant_id == "acme"
    cli("schedules", "remove", "nightly")
    assert not app.outbox.task_schedules()


def test_a_capacity_of_one_task_is_in_the_singular(app, flows, cli):
    own = {"worker_id": "w", "name": "one@here", "tasks": ["value"], "pool": "prefork", "concurrency": 1, "running": 0}
    app.outbox.store.workers.record(WorkerReport(queues=["celery"], default_queue="celery", **own))
    flows.value.delay(1)
    assert "1 live worker, running up to 1 task." in cli("tasks")
