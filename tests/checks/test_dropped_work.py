"""Calls and events that have the id of an earlier one, but are no repetition of it."""

from contextlib import closing

import pytest
from celery import Celery

from outbox_core import ConfigurationError, Outbox, StrictModeError
from outbox_core.common.django_schemas import SCHEMA_HEADER
from outbox_core.events import append
from outbox_core.events.store.log import MongoEventLog
from outbox_core.tasks.sending.received import Received, store_received
from outbox_core.tasks.serialization import encode_message
from outbox_core.testing import OutboxTest
from tests.checks.named import services
from tests.tasks.conftest import deploy  # noqa: F401 - a fixture
from tests.tasks.kit_apps import installed_app
from tests.waiting import wait_until

TASKS = """
from outbox_core import install

install(app, durable=["tasks.*"], allow=["reused-id:tasks.once"])

@app.task(bind=True, rate_limit="100/s")
def charge(self):
    shop.note(self, "charged")

@app.task(bind=True, rate_limit="100/s")
def ship(self):
    shop.note(self, "shipped")

@app.task(bind=True)
def once(self):
    shop.note(self, "once")

app.conf.beat_schedule = {
    name: {"task": f"tasks.{name}", "schedule": 0.5, "options": {"task_id": name}} for name in ("charge", "once")
}
"""


@pytest.fixture
def shop(deploy):  # noqa: F811 - the fixture
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(TASKS)
    return shop


@pytest.mark.long
def test_beat_sends_every_occurrence_of_an_entry_with_a_task_id_unless_the_reuse_is_allowed(shop):
    shop.worker()
    shop.beat()
    wait_until(lambda: shop.notes().count("charged") >= 4)
    assert shop.notes().count("once") == 1
    assert shop.database["trigger_effects"].find_one({"event_id": "charge"})


@pytest.mark.long
def test_a_message_runs_although_a_call_of_another_task_has_its_id(shop):
    shop.worker()
    with Celery("plain", broker=shop.redis.url, set_as_current=False) as plain:
        for name in ("charge", "ship"):
            plain.send_task(f"tasks.{name}", task_id="order-17")
    wait_until(lambda: {"charged", "shipped"} <= set(shop.notes()))
    assert (shop.notes().count("charged"), shop.notes().count("shipped")) == (1, 1)


@pytest.mark.parametrize(("allow", "is_left"), [([], True), (["reused-id:shop.ship"], False)])
def test_only_the_message_of_the_other_task_is_left_to_celery(app_settings, allow, is_left):
    fields = {"id": "order-17", "args": ["a"], "kwargs": {}, "delivery_info": {"priority": None}}
    text = encode_message(fields, "json", 1_000)
    names = ("book", "ship", "book")
    with services(app_settings) as start:
        shop = start(allow=allow)
        for name in set(names):
            shop.task(name, concurrency=1)
        messages = [Received(f"shop.{name}", "order-17", "celery", "json", text) for name in names]
        assert [bool(problem) for problem in store_received(shop.app, messages)] == [False, is_left, False]


@pytest.fixture
def app():
    with installed_app() as app:

        @app.task(name="shop.invoice")
        def invoice(text): ...

        with OutboxTest(app=app):
            yield app


@pytest.mark.parametrize("argument", ["", "x" * 300_000], ids=["small", "large"])
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_call_with_the_id_of_one_in_another_schema_is_refused(app, serializer, argument):
    def call(schema, **options):
        options |= {"task_id": "invoice-17", "headers": {SCHEMA_HEADER: schema}, "serializer": serializer}
        return app.tasks["shop.invoice"].apply_async([argument], **options)

    assert [call("acme").duplicate for _ in range(2)] == [False, True]
    with pytest.raises(StrictModeError, match=r"another Django schema.*\[reused-id:shop.invoice\]"):
        call("globex")
    assert not call("globex", tenant="globex").duplicate


def test_an_event_with_the_id_of_one_in_another_schema_is_refused(app, monkeypatch):
    def publish(schema):
        monkeypatch.setattr(append, "schema_headers", lambda: {SCHEMA_HEADER: schema})
        app.outbox.publish("order.placed", event_id="placed-17")

    publish("acme")
    publish("acme")
    with pytest.raises(StrictModeError, match=r"another Django schema.*\[reused-id:order.placed\]"):
        publish("globex")


def publish_under_one_id(outbox):
    """Return the type of the event that has the id afterwards."""
    for name in ("order.placed", "order.paid"):
        outbox.publish(name, event_id="order-17")
    return outbox.tenant("default").part(MongoEventLog).get(["order-17"])["order-17"].attributes.type


def test_an_outbox_without_an_app_can_allow_a_check(app_settings):
    with closing(Outbox.from_settings(app_settings)) as outbox:
        outbox.ensure_schema()
        with pytest.raises(StrictModeError, match=r"\[reused-id:order.paid\]"):
            publish_under_one_id(outbox)
    with closing(Outbox.from_settings(app_settings, allow=["reused-id:order.paid"])) as outbox:
        assert publish_under_one_id(outbox) == "order.placed"


def test_a_kit_without_an_app_can_allow_a_check():
    with pytest.raises(StrictModeError):
        publish_under_one_id(OutboxTest(bots={}).outbox)
    assert publish_under_one_id(OutboxTest(bots={}, allow="reused-id").outbox) == "order.placed"
    with installed_app() as app, pytest.raises(ConfigurationError, match="to install"):
        OutboxTest(app=app, allow="reused-id")
