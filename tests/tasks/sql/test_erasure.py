"""A marker passes through every feature, and is then erased."""

import json

import pytest
from celery import Task, chord

from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.telemetry.meters import Alarm, Target, TargetKind
from outbox_core.operations.erasing.tenant import TenantErasure
from outbox_core.tasks.sql.relay import Relay
from tests.tasks.sql.erasing import WHO, YES, Site

pytestmark = pytest.mark.promise("T25")


@pytest.fixture
def site(app, admin):
    return Site(app, admin)


def test_a_signal_that_could_not_be_relayed_is_erased_with_its_tenant(site, connection):
    outbox = site.outbox
    with connection.transaction():
        outbox.signal("task-of-erased", "go", "private", tenant="acme", session=connection)
        outbox.signal("task-of-other", "go", "private", tenant="acme2", session=connection)
    Relay(outbox.postgres.calls, outbox.store, outbox.runtime).move()
    for tenant in list(outbox.tenants()):
        site.work(tenant)
    assert site.holding("task-of-erased")
    assert json.loads(site.cli("erase-tenant", "acme", *YES, "--json"))["complete"]
    assert site.holding("task-of-erased") == {}
    assert site.holding("task-of-other")


def test_erasing_a_tenant_keeps_the_alarm_of_a_task_whose_id_is_its_name(site):
    for tenant, task_id in (("acme", "42"), ("42", "invoice")):
        target = Target(TargetKind.TASK, task_id, tenant)
        site.outbox.runtime.meters.alarm(Alarm.FAILED_CHECK, f"check-of-{tenant}", "it failed", target)
    site.outbox.flush_meters()
    site.cli("erase-tenant", "42", *YES)
    assert site.holding("check-of-42") == {}
    assert site.holding("check-of-acme")


@pytest.mark.parametrize("pages", [0, 3, 12])
def test_a_tenant_is_erased_even_after_an_interruption(site, pages):
    for tenant, marker in (("acme2", "other-marker"), ("acme", "erased-marker")):
        site.call_tasks(tenant, marker)
        site.use_the_rest(tenant, marker)
    before, others = site.holding("erased-marker"), site.holding("other-marker")
    assert before.keys() >= {
        "chunks",
        "chords",
        "results",
        "activity",
        "alarms",
        "lifecycle_outbox",
        "outbox.consumers",
    }
    assert json.loads(site.cli("erase-tenant", "acme", "--dry-run", "--json"))["records"]["chunks"]
    assert "add --yes" in site.cli("erase-tenant", "acme", "--why", "test", code=2)
    assert site.holding("erased-marker") == before
    erasing = TenantErasure(site.outbox, "acme").erase(operator_request("ada", "test", "first"))
    for _ in range(pages):
        next(erasing)
    erasing.close()
    for _ in range(2):
        site.cli("erase-tenant", "acme", *YES)
    assert site.holding("erased-marker") == {}
    assert {name: len(found) for text in ("acme|", "'acme'") for name, found in site.holding(text).items()} == {
        "run_audit": 1
    }
    after = site.holding("other-marker")
    assert after.pop("activity")
    assert after == {name: found for name, found in others.items() if name != "activity"}
    site.outbox.publish("placed", tenant="acme")
    site.work("acme")
    assert [task.state for task in site.outbox.find_tasks(tenant="acme")] == ["succeeded"]


def test_erased_tasks_keep_their_ids_and_cannot_be_retried(site):
    site.call_tasks("acme", "erased-marker")
    site.call_tasks("beta", "other-marker")
    ids = {task.task_id for task in site.outbox.find_tasks(tenant="acme")}
    others = site.holding("other-marker")["trigger_effects"]
    assert f"{len(ids)} tasks erased" in site.cli("tasks", "erase", "--tenant", "acme", *YES)
    assert "0 tasks erased" in site.cli("tasks", "erase", "--tenant", "acme", *YES)
    assert site.holding("erased-marker").keys() == set()
    assert site.holding("other-marker")["trigger_effects"] == others
    assert {task.task_id for task in site.outbox.find_tasks(tenant="acme")} == ids
    assert "0 tasks retried" in site.cli("tasks", "retry", "--tenant", "acme", *YES)
    assert "(erased)" in site.cli("tasks", "show", min(ids))
    assert [one.code for one in site.outbox.tenant("acme").part(MongoAuditLog).rows()] == ["tasks:erased"]


def test_unfinished_work_is_refused(site, connection):
    echo = site.tasks["echo"]
    result = chord([echo.s("kept"), echo.s().set(countdown=60)], echo.s(), app=site.app).apply_async(tenant="acme")
    site.work("acme")
    echo.apply_async(tenant="beta", session=connection)
    connection.commit()
    before = site.holding("kept")
    assert "outbox tasks terminate --tenant acme" in site.cli("erase-tenant", "acme", *YES, code=2)
    assert "in PostgreSQL (1)" in site.cli("erase-tenant", "beta", *YES, code=2)
    assert "outbox tasks cancel" in site.cli("tasks", "erase", "--tenant", "acme", *YES, code=2)
    assert "workflow needs it" in site.cli("tasks", "erase", result.parent[0].id, *YES, code=1)
    assert "needs task ids, or a filter" in site.cli("tasks", "erase", "--all", *YES, code=2)
    assert site.holding("kept") == before


def test_erasure_leaves_other_tasks_their_retries_and_results(site):
    echo, fail = site.tasks["echo"], site.tasks["fail"]
    members = [echo.s("ada").set(task_id="ada"), fail.s("bob").set(task_id="bob", ordering_key="bobs-key")]
    chord(members, echo.s(), app=site.app).delay()
    last = (echo.s().set(task_id="first") | fail.s() | echo.s()).delay()
    site.work("default")
    assert "workflow needs it" in site.cli("tasks", "erase", "ada", *YES, code=1)
    assert "3 tasks erased" in site.cli("tasks", "erase", "ada", "bob", "first", *YES)
    site.work("default")
    assert (last.state, site.holding("bobs-key")) == ("FAILURE", {})


def test_a_chord_that_waits_for_an_ordinary_task_is_unfinished_work(site):
    @site.app.task(name="ordinary", base=Task, shared=False)
    def ordinary(): ...

    echo = site.tasks["echo"]
    chord([echo.s(), ordinary.s()], echo.s(), app=site.app).delay()
    site.work("default")
    assert "--abandon-chords" in site.cli("erase-tenant", "default", *YES, code=2)
    site.cli("erase-tenant", "default", "--abandon-chords", *YES)


def test_a_failure_that_is_reported_after_its_erasure_is_not_kept(site):
    result = site.tasks["fail"].delay("erased-marker")
    site.outbox.run_slice("default")
    site.outbox.find_tasks(result.id).change("erase", **WHO)
    site.outbox.flush_meters()
    assert site.holding("erased-marker") == {}
