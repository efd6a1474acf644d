"""The command line names the pause of a call, a subscription and a schedule, whatever selects their task."""

import re

import pytest

from outbox_core import DurableTask, Match
from outbox_core.engine.model.workers import WorkerReport
from outbox_core.tasks.full_names import FullNames
from outbox_core.worker.attaching import describe_tasks

LONG = "shop.billing.reconciliation.tasks.reconcile_outstanding_customer_invoices"
WHY = ("--why", "the ledger is down", "--yes")

pytestmark = pytest.mark.long


def subscriber(app, name, queue="celery"):
    app.conf.task_routes = {name: {"queue": queue}}
    task = app.task(name=name, base=DurableTask, on=Match(types=["a"]), shared=False)(lambda event: event)
    app.outbox.declare_subscriptions()
    app.outbox.schedule_task("nightly", task.s({}), every="1d")
    return task


@pytest.mark.parametrize("name", ["shop.confirm", LONG, "shop.confirm:v2"])
@pytest.mark.parametrize("words", [("shop.*",), ("--queue", "mail"), ("--tenant", "default"), ()], ids=str)
def test_each_command_gives_the_reason_and_says_task(app, kit, cli, name, words):
    task = subscriber(app, name, queue="mail")
    cli("tasks", "pause", *(words or [name]), *WHY)
    call = task.delay({})
    kit.run_for("1m")
    (subscription,) = cli("subscriptions", "list", "--tenant", "default", "--json")["subscriptions"]
    assert subscription["paused"]
    schedule = cli("schedules", "show", "nightly", "--json")["schedule"]
    assert (schedule["state"], schedule["is_skipping"]) == ("paused", False)
    for command in [
        ("tasks", "show", call.id),
        ("subscriptions", "list", "--tenant", "default"),
        ("explain", "subscription", "--tenant", "default", subscription["id"]),
        ("schedules", "list"),
        ("schedules", "show", "nightly"),
        ("paused",),
        ("stats", "--tenant", "default"),
    ]:
        text = cli(*command)
        assert "ledger" in text, command
        assert not re.search(r"(?i)\bbots?\b", text), command


@pytest.mark.usefixtures("kit")
def test_the_pause_of_another_queue_or_tenant_is_not_shown(app, cli):
    subscriber(app, "shop.confirm")
    cli("tasks", "pause", "--queue", "mail", *WHY)
    cli("tasks", "pause", "shop.*", "--tenant", "acme", *WHY)
    assert not cli("subscriptions", "list", "--json")["subscriptions"][0]["paused"]
    assert app.outbox.task_schedule("nightly").state == "active"
    cli("tasks", "pause", "--queue", "celery", *WHY)
    assert cli("subscriptions", "list", "--json")["subscriptions"][0]["paused"]
    assert app.outbox.task_schedule("nightly").state == "paused"


def test_a_process_without_the_task_has_its_full_name_from_the_workers(app, kit, cli):
    outbox = app.outbox
    task = subscriber(app, LONG)
    cli("tasks", "pause", "shop.*", *WHY)
    call = task.delay({})
    kit.run_for("1m")
    outbox.store.part(FullNames).tasks = {}
    assert "a paused pattern may match" in outbox.task(call.id).reasons[0]

    worker = {"worker_id": "w", "name": "w", "queues": (), "default_queue": "celery", "pool": "solo"}
    code = describe_tasks(outbox.tasks, "")
    outbox.store.workers.record(WorkerReport(**worker, tasks=outbox.tasks.keys(), concurrency=1, running=0, **code))
    kit.advance(10)
    assert "the ledger is down" in outbox.task(call.id).reasons[0]
    assert "no known durable task matches" not in cli("tasks", "pause", "shop.billing.*", *WHY)
