"""An event or a broker message that has the id and the name of a stored one, but other content."""

from contextlib import closing

import pytest
from pymongo import MongoClient

from outbox_core import OutboxWarning
from outbox_core.tasks.sending.received import Received, store_received
from outbox_core.tasks.serialization import encode_message
from tests.checks.named import services

LARGE = "x" * 300_000


@pytest.fixture
def shop(app_settings):
    with services(app_settings) as start:
        yield start(strict=True)


@pytest.fixture(params=["direct", "batch", "transaction", "staged"])
def publish(request, shop, mongo_server):
    outbox = shop.outbox

    def publish(data):
        def send(**options):
            outbox.publish("order.paid", data, event_id="order-17", **options)

        if request.param == "direct":
            send()
        elif request.param == "batch":
            with outbox.batch():
                send()
        elif request.param == "transaction":
            outbox.run_in_transaction("default", lambda _: send())
        else:
            with closing(MongoClient(mongo_server.url)) as client, client.start_session() as session:
                session.with_transaction(lambda _: send(session=session))
            shop.work()

    return publish


def test_duplicate_differs_fires_for_an_event_and_never_raises(shop, publish):
    publish({"total": 1})
    with pytest.warns(OutboxWarning, match=r"\[duplicate-differs:order.paid\]"):
        publish({"total": 2})
    assert shop.outbox.tenant("default").log.get(["order-17"])["order-17"].data == {"total": 1}


def test_duplicate_differs_passes_for_a_repeated_event(publish, recwarn):
    for _ in range(2):
        publish({"total": 1})
    assert not recwarn.list


def message(*args, is_redelivered=False, origin="web", **kwargs):
    fields = {"id": "order-17", "args": args, "kwargs": kwargs, "origin": origin, "delivery_info": {"priority": None}}
    text = encode_message(fields, "json", 1_000_000)
    return Received("shop.book", "order-17", "celery", "json", text, is_redelivered)


def receive(shop, *messages):
    assert store_received(shop.app, messages) == [""] * len(messages)


@pytest.mark.parametrize("other", [message("a", 2), message("a", number=2), message("a", LARGE)])
@pytest.mark.parametrize("first_is", ["waiting", "done", "in the same group"])
def test_duplicate_differs_fires_for_a_message(shop, first_is, other):
    shop.task(concurrency=1)
    group = [message("a", 1), other]
    if first_is != "in the same group":
        receive(shop, group.pop(0))
    if first_is == "done":
        shop.work()
    with pytest.warns(OutboxWarning, match=r"\[duplicate-differs:shop.book\]"):
        receive(shop, *group)
    shop.work()
    assert shop.runs == [("a", 1)]


@pytest.mark.parametrize("value", [1, float("nan"), LARGE], ids=["small", "nan", "large"])
def test_duplicate_differs_passes_for_a_repeated_message(shop, value, recwarn):
    shop.task(concurrency=1)
    receive(shop, message("a", value), message("a", value))
    shop.work()
    receive(shop, message("a", value, is_redelivered=True))
    receive(shop, message("a", value, origin="other"))
    assert (len(shop.runs), recwarn.list) == (1, [])


@pytest.mark.parametrize("change", ["retry", "replace", "debounce"])
def test_duplicate_differs_passes_for_a_redelivery_after_the_stored_arguments_have_changed(shop, change, recwarn):
    options = {"debounce": 600, "unique_key": "key"} if change == "debounce" else {"concurrency": 1}

    @shop.app.task(name="shop.book", bind=True, shared=False, **options)
    def book(self, number):
        if change == "retry":
            raise self.retry(args=(number + 1,), countdown=600)
        return self.replace(book.s(number + 1).set(countdown=600))

    receive(shop, message(1))
    if change == "debounce":
        book.delay(2)
    shop.work()
    receive(shop, message(1, is_redelivered=True))
    assert not recwarn.list


def test_reused_id_fires_for_a_message(shop):
    shop.task(concurrency=1)
    shop.task("refund").apply_async(("b",), task_id="order-17")
    with pytest.warns(OutboxWarning) as caught:
        receive(shop, message("a"))
    assert [str(one.message).rpartition(" ")[2] for one in caught] == ["[reused-id:shop.book]"]
