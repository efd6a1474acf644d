"""An erasure follows calls and batches, and lists what it leaves."""

import json
from contextlib import closing

import pytest
from celery import Celery, Task, chord
from pydantic import SecretStr

from outbox_core import Batch, InvalidInputError, Outbox, TransientError, install
from outbox_core.operations.erasing.tenant import TenantErasure
from tests.harness.examples import said
from tests.harness.workers import report as worker_report
from tests.tasks.deployment import free_ports
from tests.tasks.sql.erasing import WHO, YES, erase, ids_in, returns
from tests.tasks.sql.erasing_events import ERASED, KEPT, EventSite

pytestmark = pytest.mark.promise("T25")


@pytest.fixture
def site(app, admin):
    return EventSite(app, admin)


def family(site):
    """`root` calls `ada` and `bob`, and each of those a task of another tenant."""
    parent = site.task("parent", lambda name, text: site.echo.apply_async([text], task_id=f"{name}s", tenant="b").id)
    people = {"ada": ERASED, "bob": KEPT}
    root = site.task("root", lambda: [parent.apply_async(one, task_id=one[0]).id for one in people.items()])
    root.apply_async(task_id="root")
    site.work()


@pytest.mark.quick
def test_related_tasks_are_listed_and_can_be_erased_afterwards(site):
    family(site)
    kept = site.kept()
    for dry_run in (True, False):
        assert ids_in(erase(site, "ada", dry_run=dry_run).remains.tasks) == {"root", "adas"}
    printed = site.cli("tasks", "erase", "ada", *YES, code=1)
    assert "task adas of tenant b: echo was called by an erased task" in printed
    report = json.loads(site.cli("tasks", "erase", "ada", "--with-calls", "--json", *YES))
    assert (report["changed"], ids_in(report["remains"]["tasks"])) == (1, {"root"})
    assert (site.holding(ERASED), site.kept()) == ({}, kept)


@pytest.mark.parametrize("with_calls", [False, True])
def test_a_dry_run_counts_each_task_once_and_lists_no_selected_one(site, with_calls):
    family(site)
    for dry_run in (True, False):
        report = site.outbox.find_tasks(state="succeeded").change(
            "erase", **WHO, with_calls=with_calls, dry_run=dry_run
        )
        assert (report.settled, report.warnings) == (5, ())


@pytest.mark.parametrize("options", [{}, {"batch": Batch(size=1)}])
@pytest.mark.parametrize("is_ignored", [False, True])
def test_the_results_of_ordinary_tasks_are_said_to_remain(site, app, options, is_ignored):
    plain = app.task(name="plain", base=Task, shared=False, ignore_result=is_ignored)(returns)
    caller = site.task("caller", lambda _argument: plain.delay(ERASED) and None, **options)
    caller.apply_async([ERASED], task_id="caller")
    site.work()
    expected = ("caller has called ordinary tasks, whose results stay until result_expires has passed",)
    assert erase(site, "caller").remains.notes == (() if is_ignored else expected)


@pytest.mark.parametrize(("expires", "expected"), [(3_600, ()), (86_400, ("brief",)), (None, ("brief", "usual"))])
def test_results_that_outlast_their_calls_are_said_to_remain(site, expires, expected):
    other = Celery("other", backend="cache+memory://", set_as_current=False)
    other.conf.result_expires = expires
    with closing(install(other, site.outbox.settings, durable=["brief", "usual"])) as outbox:
        other.task(name="brief", keep_for="1h", shared=False)(returns)
        other.task(name="usual", shared=False)(returns)
        assert outbox.tasks.with_lasting_results == expected
    site.outbox.store.workers.record(worker_report("worker", with_lasting_results=expected))
    assert bool(TenantErasure(site.outbox, "default").remains()) == bool(expected)


def test_a_search_says_that_an_expired_tasks_large_argument_remains(site):
    site.echo.apply_async([ERASED + "x" * 300_000], task_id="large")
    site.work()
    site.outbox.store.database["trigger_effects"].delete_one({"event_id": "large"})
    (note,) = site.outbox.find_tasks(search=ERASED).change("erase", **WHO).remains.notes
    assert "large values of expired or changed calls" in note


def test_a_task_whose_caller_has_expired_is_listed(site):
    middle = site.task("middle", lambda: site.echo.apply_async([ERASED], task_id="last").id)
    first = site.task("first", lambda: middle.delay().id)
    site.task("root", lambda: first.apply_async(task_id="ada").id).apply_async(task_id="root")
    site.work()
    site.outbox.store.database["trigger_effects"].delete_many({"bot_id": "middle"})
    assert ids_in(erase(site, "ada", with_calls=True).remains.tasks) == {"root", "last"}


def test_a_member_leads_to_the_body_but_not_to_the_other_members(site):
    members = [site.echo.s(text).set(task_id=name) for name, text in (("ada", ERASED), ("bob", KEPT))]
    chord(members, site.echo.s().set(task_id="body"), app=site.app).delay()
    site.work()
    assert ids_in(erase(site, "body", dry_run=True).remains.tasks) == {"ada", "bob"}
    assert erase(site, "ada", with_calls=True).settled == 2
    assert (site.holding(ERASED), site.app.AsyncResult("bob").result) == ({}, [KEPT])


def test_a_replaced_task_inside_a_workflow_leads_to_its_replacements(site):
    replaced = site.task(
        "replaced", lambda task: task.replace(site.echo.s(ERASED) | site.echo.s() | site.echo.s()), bind=True
    )
    site.task("root", lambda: (site.echo.s(KEPT) | replaced.si().set(task_id="ada")).delay().id).delay()
    site.work()
    kept = site.kept()
    erase(site, "ada", with_calls=True)
    assert (site.holding(ERASED), site.kept()) == ({}, kept)


def test_a_debounced_task_is_erased_with_the_caller_whose_arguments_it_has(site):
    child = site.task("child", lambda _text: None, unique_key=lambda _: "all", debounce=60)
    parent = site.task("parent", lambda text: child.delay(text).id)
    for text in (KEPT, ERASED):
        last = parent.delay(text)
        site.work()
    assert "is unfinished" in site.cli("tasks", "erase", last.id, "--with-calls", *YES, code=1)
    assert len(site.holding(ERASED)["trigger_effects"]) == 2
    site.outbox.find_tasks(name="child").change("run", **WHO)
    site.work()
    erase(site, last.id, with_calls=True)
    assert site.holding(ERASED) == {}


def test_what_a_search_cannot_read_is_counted(site):
    login = site.task("login", lambda password: len(password))  # noqa: PLW0108 - the name hides the value
    unsearchable = [
        site.echo.delay(ERASED * 30_000),
        site.echo.apply_async([ERASED], argsrepr="(hidden)"),
        site.echo.apply_async([ERASED], serializer="pickle"),
        login.delay(ERASED),
        (site.fail.s("first") | site.echo.si(ERASED)).delay().parent,
    ]
    site.echo.delay(ERASED)
    site.echo.delay("https://example.com/token")
    site.outbox.publish("other", {"password": ERASED}, event_id="hidden")
    site.work()
    for dry_run in (True, False):
        report = site.outbox.find_tasks(search=ERASED).change("erase", **WHO, dry_run=dry_run)
        assert ids_in(report.remains.unsearchable_ids) == {result.id for result in unsearchable}
        assert (report.settled, report.remains.unsearchable) == (1, 5)
    report = site.outbox.find_events(search=ERASED).erase(**WHO)
    assert ids_in(report.remains.unsearchable_ids) == {"hidden", *(result.id for result in unsearchable)}


def test_a_reason_is_reported_because_it_stays(site):
    site.publish(ERASED, reason="asked by Ada")
    site.work()
    assert "`reason`, which is not erased" in site.erase()


def test_the_event_of_an_erased_subscriber_is_listed(site):
    site.subscriber(lambda _, event: event)
    site.publish(ERASED, event_id="ada")
    site.work()
    assert ids_in(site.outbox.find_tasks(name="subscriber").change("erase", **WHO).remains.events) == {"ada"}


@pytest.mark.promise("E63")
@pytest.mark.parametrize("transactional", [False, True])
def test_the_calls_and_events_of_batches_are_found_after_the_batches_have_expired(site, transactional):
    def last(calls):
        site.echo.delay([call.args for call in calls])
        site.outbox.publish("summed", event_id="sum")

    options = {"batch": Batch(size=3, wait=60), "transactional": transactional}
    second = site.task("second", last, **options)
    site.subscriber(lambda _, calls: [second.delay(call.args) for call in calls] and None, **options)
    site.publish(KEPT, ERASED, KEPT)
    site.work()
    site.outbox.store.database["trigger_effects"].delete_many({"bot_id": {"$ne": "echo"}})
    assert "trigger_effects" in site.holding(ERASED)
    assert "event sum of tenant default" in site.erase()
    assert site.holding(ERASED) == {}


def test_results_wait_for_a_worker_and_outlast_their_tenant(app):
    result = app.task(name="echo", shared=False)(returns).delay(ERASED)
    app.outbox.run_slice("default")
    app.outbox.store.workers.record(
        worker_report("shop", tasks=["echo"], backends=app.outbox.tasks.backends, stopped=True)
    )
    with closing(Outbox.from_settings(app.outbox.settings)) as without_app:
        erasure = TenantErasure(without_app, "default")
        list(erasure.erase(said()))
        assert "waits for a worker" in erasure.remains().results[result.id]
        assert app.AsyncResult(result.id).result == ERASED
        app.outbox.run_slice("default")
        assert (app.AsyncResult(result.id).state, bool(erasure.remains())) == ("PENDING", False)


def test_a_result_whose_id_another_tenant_uses_is_kept_and_listed(app):
    echo = app.task(name="echo", shared=False)(returns)
    for tenant in ("beta", "acme"):
        echo.apply_async([tenant], task_id="same", tenant=tenant)
        app.outbox.run_slice(tenant)
    assert list(app.outbox.find_tasks(tenant="acme").change("erase", **WHO).remains.results) == ["same"]
    stored = app.backend.get(app.backend.get_key_for_task("same"))  # No reader gets the result of a shared id.
    assert app.backend.decode(stored)["result"] == "beta"
    assert not app.outbox.find_tasks(tenant="beta").change("erase", **WHO).remains
    assert app.AsyncResult("same").state == "PENDING"


@pytest.mark.parametrize("error", [TransientError, InvalidInputError])
def test_a_postgres_that_is_down_or_another_one_is_refused(site, error):
    result = site.echo.delay(ERASED)
    site.work()
    url = SecretStr(f"postgresql://127.0.0.1:{free_ports(1)[0]}/shop")
    down = site.outbox.settings.model_copy(update={"postgres_url": url})
    site.outbox.store.workers.record(worker_report("shop", postgres=down.postgres_location))
    with closing(Outbox.from_settings(down if error is TransientError else site.outbox.settings)) as outbox:
        with pytest.raises(error, match="--without-postgres"):
            outbox.find_tasks(result.id).change("erase", **WHO)
        report = outbox.find_tasks(result.id).change("erase", **WHO, without_postgres=True)
    assert (report.settled, len(report.remains.notes)) == (1, 1)
