"""`on=` subscribes a task for all tenants, and follows the code through deployments."""

from dataclasses import replace

import pytest
from celery import Celery, Task

from outbox_core import ConfigurationError, DurableTask, InvalidInputError, Match, install
from outbox_core.engine.model.workers import WorkerReport
from outbox_core.events.store.model import DeclarationState
from outbox_core.operations.handover import Handovers
from outbox_core.subscriptions.declaring import SubscriptionSync
from outbox_core.subscriptions.store.declarations import MongoDeclarations
from outbox_core.subscriptions.versions import declared_by
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.promise("E54")

OPERATOR = {"by": "ann", "why": "test"}
PLACED = Match(types=["placed"])


@pytest.fixture
def seen(app, kit):
    tenants = []
    kit.publish("placed", tenant="early")
    kit.drain_and_run_all()
    kit.advance(1)
    app.task(name="mail", bind=True, on=PLACED)(lambda self, _event: tenants.append(self.tenant))
    kit.advance(1)
    return tenants


def test_a_declared_subscription_matches_the_later_events_of_every_tenant_and_is_stored_once(kit, seen):
    for tenant in ("acme", "apex"):
        kit.publish("placed", tenant=tenant)
        kit.publish("paid", tenant=tenant)
    kit.run_to_the_end()
    assert sorted(seen) == ["acme", "apex"]
    assert all(kit.outbox.audit(tenant).proven for tenant in ("early", "acme"))
    for name in ("trigger_subscriptions", "rule_sets", "rule_versions"):
        assert len(kit.outbox.twin.storage.documents(name)) == 1


def test_the_kit_imports_and_stores_a_declared_subscription(app, monkeypatch):
    monkeypatch.setattr(app.loader, "import_default_modules", lambda: app.task(name="mail", on=PLACED)(lambda _: None))
    with OutboxTest(app=app) as kit:
        app.task(name="order")(lambda: app.outbox.publish("placed")).delay()
        kit.run_to_the_end()
        kit.assert_delivered("mail")


def test_a_new_subscriber_gets_an_undrained_event_unless_an_earlier_release_has_stored_it(app, kit):
    for event_id in ("released", "current"):
        kit.publish("placed", event_id=event_id)
    kit.outbox.twin.database["board_events"].update_one({"event_id": "released"}, {"$unset": {"awaits_subscriber": ""}})
    kit.advance(1)
    seen = []
    app.task(name="mail", on=PLACED)(lambda event: seen.append(event["event_id"]))
    kit.run_to_the_end()
    assert seen == ["current"]


def test_a_declared_subscription_is_paused_for_all_tenants_or_for_one(kit, cli, seen):
    cli("pause", "subscription", "mail", "--why", "test")
    kit.outbox.pause_subscription("acme", "mail", **OPERATOR)
    for tenant in ("acme", "apex"):
        kit.publish("placed", tenant=tenant)
    kit.run_to_the_end()
    assert seen == []
    assert cli("subscriptions", "list", "--json")["subscriptions"][0]["paused"]
    cli("resume", "subscription", "mail", "--why", "test")
    kit.run_to_the_end()
    assert seen == ["apex"]
    assert [kit.outbox.subscriptions(tenant)[0].paused for tenant in ("acme", "apex")] == [True, False]


def test_after_its_removal_only_its_stored_launches_run(kit, cli, seen):
    kit.publish("placed", tenant="acme")
    kit.outbox.drain_tenant("acme")
    cli("subscriptions", "remove", "mail")
    kit.publish("placed", tenant="apex")
    kit.run_to_the_end()
    assert seen == ["acme"]


def test_a_tenants_existing_subscription_of_that_id_replaces_it_and_a_new_one_is_refused(app, kit):
    kit.subscribe("mail", "mail", args_var="event")
    app.task(name="mail", on=PLACED)(lambda event: event)
    kit.outbox.declare_subscriptions()
    kit.subscribe("mail", "mail", args_var="event")
    with pytest.raises(InvalidInputError, match="for all tenants"):
        kit.outbox.subscribe("acme", "mail", "mail", args_var="event")
    kit.publish("placed")
    kit.run_to_the_end()
    kit.assert_delivered("mail", times=1)


@pytest.mark.usefixtures("kit")
@pytest.mark.parametrize(
    ("function", "options", "says"),
    [
        (lambda _event: None, {"base": Task}, "needs a durable task"),
        (lambda: None, {}, "its function must take the event"),
        (lambda _self: None, {"bind": True}, "its function must take the event"),
        (lambda _event, _more: None, {}, "its function must take the event"),
        (lambda _event: None, {"ordering_key": lambda: 1}, "its ordering_key must take the event"),
        (lambda _event: None, {"on": [PLACED]}, "takes one Match"),
    ],
)
def test_a_task_that_could_never_run_is_refused_at_its_definition(app, function, options, says):
    with pytest.raises(ConfigurationError, match=says):
        app.task(name="bad", **{"on": PLACED, **options})(function)


def test_an_applications_own_attribute_is_left_alone(app, kit):
    task = app.task(name="own", on=True)(lambda: None)
    kit.outbox.declare_subscriptions()
    assert (task.on, kit.outbox.subscriptions("*")) == (True, [])


class Fleet:
    """Workers with different versions of the task `mail`, on the kit's clock."""

    def __init__(self, kit, settings):
        self.kit = kit
        self.settings = settings
        self.live = {}

    def start(self, name, types=None, task="mail"):
        def function(_event):
            pass

        app = Celery("shop", task_cls=DurableTask, set_as_current=False)
        app.task(function, name=task, shared=False, on=types and Match(types=types))
        tasks = install(app, self.settings).tasks
        declared = [one.version for one in declared_by(tasks).values()]
        fields = {"queues": (), "default_queue": "", "tasks": [task], "pool": "", "concurrency": 1, "running": 0}
        report = WorkerReport(worker_id=name, name=name, declared=declared, **fields)
        store = self.kit.outbox.store
        runtime = replace(self.kit.outbox.runtime, tasks=tasks, worker=name)
        sync = SubscriptionSync(store, runtime, Handovers(store, runtime).carry_out)
        self.live[name] = (report, sync.sync)
        return self.run(0)

    def stop(self, name):
        self.kit.outbox.store.workers.record(replace(self.live.pop(name)[0], stopped=True))

    def run(self, seconds):
        """Return the types that are matched afterwards."""
        for step in range(seconds // 10 + 1):
            self.kit.advance(10 if step else 0)
            for report, sync in self.live.values():
                self.kit.outbox.store.workers.record(report)
                sync()
        return [kind for one in self.kit.outbox.subscriptions("acme") for match in one.matches for kind in match.types]


@pytest.fixture
def fleet(kit, app_settings):
    return Fleet(kit, app_settings)


def test_the_versions_of_all_live_workers_match_and_the_last_one_stays(fleet):
    assert fleet.start("old", ["a"]) == ["a"]
    assert fleet.start("new", ["b"]) == fleet.run(120) == ["b", "a"]
    fleet.stop("new")
    assert fleet.run(0) == ["a"]
    fleet.stop("old")
    assert fleet.start("other", task="other") == fleet.run(120) == ["a"]
    assert fleet.start("again", ["b"]) == ["b"]


def test_an_outage_of_the_database_drops_no_version(fleet, kit):
    fleet.start("old", ["a"])
    fleet.start("new", ["b"])
    late = fleet.live.pop("old")
    kit.advance(300)
    assert fleet.run(10) == ["b", "a"]
    fleet.live["old"] = late
    assert fleet.run(60) == ["b", "a"]
    del fleet.live["old"]
    assert fleet.run(60) == ["b"]


def test_a_declared_subscription_survives_a_missing_task_and_ends_when_the_task_drops_on(fleet):
    fleet.start("own", ["a"])
    fleet.start("other", task="other")
    fleet.stop("own")
    assert fleet.run(300) == ["a"]
    assert fleet.start("without") == fleet.run(50) == ["a"]
    assert fleet.run(10) == []
    assert fleet.start("own", ["a"]) == ["a"]


def test_a_removal_lasts_until_a_worker_starts(fleet, cli):
    fleet.start("own", ["a"])
    cli("subscriptions", "remove", "mail")
    assert fleet.run(120) == []
    assert fleet.start("next", ["a"]) == ["a"]


def test_a_subscription_that_an_earlier_release_has_left_waiting_becomes_active(fleet, kit):
    fleet.start("old", ["a"])
    fleet.stop("old")
    declarations = kit.outbox.store.part(MongoDeclarations)
    assert declarations.put(replace(declarations.all()["mail"], state=DeclarationState.WAITING))
    assert fleet.run(0) == []
    assert fleet.start("new", ["a"]) == ["a"]
