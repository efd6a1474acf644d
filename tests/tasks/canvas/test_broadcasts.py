"""A task that `durable=` selects, but whose queue is a broadcast, is published from a canvas too."""

import json

import pytest
from celery import Celery, chord, group
from kombu import Queue
from kombu.common import Broadcast
from kombu.transport import memory

from outbox_core import DurableTask, InvalidInputError
from outbox_core.settings import Settings
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.testing import OutboxTest
from tests.harness.apps import installed
from tests.tasks.flows import Flows

SETTINGS = Settings(mongo_url="mongodb://127.0.0.1:1", hints=False)
pytestmark = pytest.mark.filterwarnings("ignore:.*task-stays-ordinary")


@pytest.fixture
def shop(request, monkeypatch):
    """Its tasks `reload` and `routed` go to the broadcast queue, by an option and by `task_routes`."""
    broadcasts = []
    publish = memory.Channel.basic_publish

    def note(channel, message, exchange, *args, **options):
        if exchange != "everyone":
            return publish(channel, message, exchange, *args, **options)
        return broadcasts.append((message["headers"]["task"], json.loads(message["body"])[0]))

    monkeypatch.setattr(memory.Channel, "basic_publish", note)
    monkeypatch.setattr(memory.Channel, "queues", {})
    app = Celery("shop", broker=getattr(request, "param", "memory://"), backend="outbox", set_as_current=False)
    app.conf.task_queues = [Queue("celery"), Broadcast("everyone")]
    app.conf.task_routes = {"routed": "everyone", "by_value": "celery"}
    durable = ["value", "total", "become", "reload", "routed", "by_value"]
    with installed(app, SETTINGS, durable=durable), OutboxTest(app=app):
        flows = Flows(app)
        flows.broadcasts = broadcasts
        flows.reload = flows._task("reload", flows._value, queue="everyone")
        flows.routed = flows._task("routed", flows._value)
        yield flows


CANVASES = {
    "chain": lambda shop, reload: shop.value.si(1) | reload,
    "link": lambda shop, reload: shop.value.si(1).set(link=reload),
    "group": lambda shop, reload: group(reload, shop.value.si(1)),
    "body": lambda shop, reload: chord([shop.value.si(1)], reload),
    "header": lambda shop, reload: chord([reload, shop.value.si(1)], shop.total.s()),
    "replacement": lambda shop, reload: shop.value.si(1) | shop.become.si(reload),
    "after an ordinary task": lambda shop, reload: shop.value.si(1) | shop.plain.si(1) | reload,
}


@pytest.mark.long_variants
@pytest.mark.parametrize("canvas", CANVASES.values(), ids=CANVASES)
@pytest.mark.parametrize(("name", "tenant"), [("reload", "default"), ("routed", "acme")])
def test_it_is_published_once(shop, canvas, name, tenant):
    canvas(shop, getattr(shop, name).si("prices")).apply_async(tenant=tenant)
    shop.work(tenant)
    assert shop.broadcasts == [(name, ["prices"])]
    assert set(shop.ran("value")) == {1}
    assert all(
        state.startswith("done") for state in shop.app.outbox.tenant(tenant).part(MongoAdministeredEffects).counts()
    )


@pytest.mark.filterwarnings("ignore::celery.exceptions.CDeprecationWarning")  # For the decorator's queue.
def test_a_task_that_must_be_stored_is_refused_before_its_chain_starts(shop):
    stored = shop._task("stored", shop._value, base=DurableTask, queue="everyone")
    for call in (shop.value.si(1) | stored.si(2), shop.value.si(1).set(link=stored.si(2))):
        with pytest.raises(InvalidInputError, match="task stored: queue 'everyone' is a broadcast queue"):
            call.delay()


def test_it_cannot_replace_a_task_with_an_ordering_key(shop):
    result = shop.become.apply_async([shop.reload.si(1)], ordering_key="order")
    shop.work()
    assert "its replacement reload cannot keep" in str(result.result)


@pytest.mark.parametrize("shop", ["outbox://"], indirect=True)
def test_without_a_broker_the_error_names_the_broadcast(shop):
    for call in (shop.reload.si(1), shop.value.si(1) | shop.reload.si(1), group(shop.reload.si(1), shop.value.si(1))):
        with pytest.raises(InvalidInputError, match="'everyone' is a broadcast queue, which needs a broker") as refused:
            call.delay()
        assert "durable=" not in str(refused.value)


@pytest.mark.parametrize("shop", ["outbox://"], indirect=True)
def test_without_a_broker_a_route_that_changes_later_does_not_fail_the_task_before(shop):
    later = shop._task("by_value", shop._value)
    result = (shop.value.si(1) | later.s()).delay()
    shop.app.amqp.router.routes = [lambda name, *_, **__: {"queue": "everyone"} if name == "by_value" else None]
    while shop.app.outbox.run_slice("default").claimed:
        pass
    assert (result.parent.state, sum(shop.unfinished().values())) == ("SUCCESS", 1)
