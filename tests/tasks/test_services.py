"""Which queue a call is stored in, how services are told apart, and what `doctor` says about them."""

from contextlib import ExitStack, closing

import pytest
from celery import Celery, chord

from outbox_core import Match, install
from outbox_core.engine.limits.quotas import Quota
from outbox_core.operations.health.doctor import Doctor
from outbox_core.settings import Settings
from outbox_core.subscriptions.versions import declared_by
from outbox_core.tasks.dependencies import dependencies
from outbox_core.tasks.periodic.syncing import EntrySync
from outbox_core.tasks.service import service_of
from tests.harness.workers import report

pytestmark = pytest.mark.promise("T28")


def stored_queues(kit):
    return [row["queue"] for row in kit.outbox.twin.storage.documents("trigger_effects").values()]


@pytest.mark.parametrize(
    ("options", "routes", "queue"),
    [
        ({}, None, None),
        ({}, {"other": {"queue": "mail"}, "remote": {"priority": 3}}, None),
        ({"queue": "celery"}, None, "celery"),
        ({}, {"remote": {"queue": "celery"}}, "celery"),
        ({}, {"remote": "celery"}, "celery"),
    ],
)
def test_a_call_by_name_has_no_queue_unless_something_names_one(app, kit, options, routes, queue):
    app.conf.task_routes = routes
    app.send_task("remote", durable=True, **options)
    assert stored_queues(kit) == [queue]


def test_a_chord_that_is_called_by_name_ends_in_the_service_of_its_members(app, kit):
    signature = app.signature("remote", options={"durable": True})
    result = chord([signature], signature.clone(), app=app).delay()
    assert set(stored_queues(kit)) == {None}
    app.task(name="remote")(lambda *args: len(args))
    kit.run_to_the_end()
    rows = kit.outbox.twin.storage.documents("trigger_effects").values()
    assert (result.get(1), [row["queue"] for row in rows if row["bot_id"] == "outbox.chord_end"]) == (1, ["celery"])


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        ("redis://:old@Cache:6379/0", "redis://user:n@w@cache?health_check_interval=5", True),
        ("amqp://a:b@one//;amqp://a:b@two//", "pyamqp://two:5672;amqp://one/%2F", True),
        ("redis://cache/0", "redis://cache/5", False),
        ("redis://cache/0", "redis://cache:6380/0", False),
        ("amqp://one/shop", "amqp://one/billing", False),
    ],
)
def test_a_broker_is_known_by_its_address_and_database(first, second, is_same):
    one, other = (service_of(Celery("shop", broker=url, set_as_current=False)) for url in (first, second))
    assert (one.is_same_as(other), one.differs_from(other)) == (is_same, not is_same)


@pytest.mark.parametrize(
    ("settings", "name"),
    [
        ({"mongo_url": "mongodb://a,b/staging?replicaSet=rs0"}, "staging"),
        ({"mongo_url": "mongodb://user:secret@a/admin"}, "outbox"),
        ({"mongo_url": "mongodb://a?replicaSet=rs0"}, "outbox"),
        ({"mongo_url": "mongodb://a/staging", "mongo_db": "outbox"}, ""),
    ],
)
def test_the_urls_database_is_reported_unless_the_database_was_chosen(settings, name):
    assert Settings(**settings).url_database == name


class Services:
    """Apps on one MongoDB, each with the report of one worker."""

    def __init__(self, settings, stack):
        self._settings = settings
        self._stack = stack

    def add(self, name, queue, tasks, *, entries=(), **fields):
        """`tasks` has the options of each task."""

        def function(_event=None):
            pass

        app = Celery(name, broker="memory://", set_as_current=False)
        app.conf.task_default_queue = queue
        app.conf.beat_schedule = {task: {"task": task, "schedule": 60} for task in entries}
        outbox = self._stack.enter_context(closing(install(app, self._settings, durable="*", periodic=True)))
        for task, options in tasks.items():
            app.task(function, name=task, shared=False, **options)
        outbox.ensure_schema()
        outbox.declare_subscriptions()
        EntrySync(outbox.store, outbox.runtime, app.outbox_installation.entries).sync()
        service = service_of(app)
        own = {"app": service.app, "app_name": name, "broker": service.broker, "default_queue": queue}
        code = {"tasks": tuple(tasks), "declared": [one.version for one in declared_by(outbox.tasks).values()]}
        outbox.store.workers.record(report(name, periodic=True, **{"queues": (queue,), **own, **code, **fields}))
        return app

    def findings(self, app, consumed=None):
        """The app's broker knows only of the workers of the queues `consumed`, or else of its default queue."""
        own = {app.conf.task_default_queue}

        def without_workers(queues):
            return sorted(own.union(queues) - (own if consumed is None else consumed))

        results = Doctor(app.outbox, "worker", without_workers, code=dependencies(app)).results()
        ignored = {"replica set", "privileges", "ticks"}
        return {name: result for name, result in results if result.status != "ok" and name not in ignored}


@pytest.fixture
def services(mongo_server, mongo_harness):
    with ExitStack() as stack:
        yield Services(Settings(mongo_url=mongo_server.url, mongo_db=mongo_harness.database.name), stack)


@pytest.mark.quick
def test_doctor_accepts_services_with_their_own_queues_and_a_common_plain_task(services):
    shop = services.add("shop", "shop", {"common": {}, "send": {"on": Match(types=["placed"])}}, entries=["send"])
    billing = services.add("billing", "billing", {"common": {}, "invoice": {"on": Match(types=["placed"])}})
    billing.tasks["invoice"].delay()
    assert services.findings(shop) == services.findings(billing) == {}


@pytest.mark.parametrize(("sender", "is_reported"), [(None, True), ("web", True), ("shop", False)])
def test_doctor_reports_a_waiting_call_that_either_service_could_run(services, sender, is_reported):
    shop = services.add("shop", "shop", {"common": {}})
    services.add("billing", "billing", {"common": {}})
    task_id = shop.tasks["common"].apply_async(countdown=600).id
    unnamed = {"queue": None, "default_queue": sender}
    shop.outbox.store.database["trigger_effects"].update_one({"event_id": task_id}, {"$set": unnamed})
    assert list(services.findings(shop)) == ["calls without a queue"] * is_reported
    assert shop.outbox.find_tasks(name="common").change("move", to="shop", by="ada", why="test").settled == 1
    assert services.findings(shop) == {}


def test_doctor_reports_a_task_that_two_services_have_in_one_queue(services):
    shop = services.add("shop", "celery", {"common": {}, "send": {}})
    services.add("billing", "celery", {"invoice": {}})
    assert services.findings(shop) == {}
    services.add("search", "celery", {"common": {}})
    ((name, result),) = services.findings(shop).items()
    assert (name, result.status) == ("shared queues", "error")
    assert result.text.endswith("common in the queue celery")


@pytest.mark.parametrize(
    ("feature", "options", "fields"),
    [
        ("unique key", {}, {"unique": ["common"]}),
        ("limit", {}, {"limits": {"common": Quota("common", concurrency=1)}}),
        ("subscription", {"on": Match(types=["placed"])}, {}),
        ("schedule", {}, {"entries": ["common"]}),
    ],
)
def test_doctor_reports_a_common_name_under_which_something_is_stored(services, feature, options, fields):
    shop = services.add("shop", "shop", {"common": {}})
    services.add("billing", "billing", {"common": options}, **fields)
    ((name, result),) = services.findings(shop).items()
    assert (name, result.status) == ("task names", "error")
    assert result.text.endswith(f"common ({feature})")


@pytest.mark.parametrize("is_stopped", [False, True])
def test_doctor_reports_an_entry_that_runs_twice_while_an_app_is_renamed(services, is_stopped):
    services.add("tasks", "celery", {"clean": {}}, entries=["clean"], stopped=is_stopped)
    shop = services.add("shop", "celery", {"clean": {}}, entries=["clean"])
    result = services.findings(shop).get("periodic entries")
    assert (result and result.status) == (None if is_stopped else "error")


@pytest.mark.parametrize(("second", "is_reported"), [("staging", True), ("prod", False), ("", False)])
def test_doctor_reports_urls_that_name_different_databases(services, second, is_reported):
    shop = services.add("shop", "shop", {"send": {}}, url_database="prod")
    services.add("shop", "shop", {"send": {}}, url_database=second, worker_id="second")
    assert list(services.findings(shop)) == ["database name"] * is_reported


def test_doctor_asks_about_the_subscriber_of_a_stopped_service_instead_of_calling_it_unknown(services):
    shop = services.add("shop", "shop", {"send": {}})
    services.add("billing", "billing", {"invoice": {"on": Match(types=["placed"])}}, stopped=True)
    ((name, result),) = services.findings(shop).items()
    assert (name, result.status) == ("other services", "warning")
    assert "invoice of the app billing" in result.text


def test_doctor_names_the_command_that_moves_the_calls_of_a_former_default_queue(services):
    services.add("shop", "celery", {"send": {}}, stopped=True).tasks["send"].delay()
    shop = services.add("shop", "shop", {"send": {}}, worker_id="new")
    assert "`outbox tasks move --queue celery --to QUEUE`" in services.findings(shop)["queues"].fix
    assert shop.outbox.find_tasks(queue="celery").change("move", to="shop", by="ada", why="test").settled == 1
    assert services.findings(shop) == {}


def test_a_cancelled_call_gets_its_result_from_its_own_service(services):
    shop = services.add("shop", "shop", {"common": {}}, stopped=True, queues=())
    billing = services.add("billing", "billing", {"common": {}})
    for app in (shop, billing):
        app.tasks["common"].delay()
    assert shop.outbox.find_tasks().change("cancel", by="ada", why="test").settled == 2
    own_tasks = shop.outbox.store.database["trigger_effects"].find({"state": "pending"})
    assert sorted(task["queue"] for task in own_tasks) == ["billing", "shop"]


def test_doctor_only_warns_of_its_shells_default_queue_until_a_call_is_due_there(services):
    services.add("shop", "shop", {"send": {}})
    shell = services.add("shop", "celery", {"send": {}}, worker_id="former", stopped=True)
    ((name, result),) = services.findings(shell, consumed={"shop"}).items()
    assert (name, result.status) == ("queues", "warning")
    assert result.fix.endswith("task_default_queue of the workers: shop")

    shell.tasks["send"].apply_async(queue="reports")
    result = services.findings(shell, consumed={"shop"})["queues"]
    assert (result.status, result.text) == ("error", "no worker consumes reports")

    shell.tasks["send"].delay()
    result = services.findings(shell, consumed={"shop"})["queues"]
    assert (result.status, result.text) == ("error", "no worker consumes celery, reports")
    assert "`outbox tasks move --queue celery --to QUEUE`" in result.fix


def test_doctor_fails_if_its_shells_default_queue_has_a_call_that_is_not_due_yet(services):
    services.add("shop", "shop", {"send": {}})
    shell = services.add("shop", "celery", {"send": {}}, worker_id="former", stopped=True)
    shell.tasks["send"].apply_async(countdown=600)
    result = services.findings(shell, consumed={"shop"})["queues"]
    assert (result.status, result.fix) == ("error", "start a worker with --queues=celery")


def test_doctor_fails_for_a_service_without_workers_although_another_has_some(services):
    services.add("shop", "shop", {"send": {}})
    billing = services.add("billing", "billing", {"invoice": {}}, stopped=True)
    assert services.findings(billing, consumed={"shop"})["queues"].status == "error"
