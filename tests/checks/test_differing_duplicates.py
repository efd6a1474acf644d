"""A call, event, signal or broker message that has the id and the name of a stored one, but other content."""

import asyncio
from contextlib import closing

import pytest
from celery import chain, group
from pymongo import MongoClient

from outbox_core import OutboxWarning
from outbox_core.events.store.log import MongoEventLog
from outbox_core.tasks.sending.received import Received, store_received
from outbox_core.tasks.serialization import encode_message
from tests.checks.named import services

LARGE = "x" * 300_000


@pytest.fixture
def shop(app_settings):
    with services(app_settings) as start:
        yield start()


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
    assert shop.outbox.tenant("default").part(MongoEventLog).get(["order-17"])["order-17"].data == {"total": 1}


def test_duplicate_differs_passes_for_a_repeated_event(publish, recwarn):
    for _ in range(2):
        publish({"total": 1})
    assert not recwarn.list


def message(*args, origin="web", **kwargs):
    fields = {"id": "order-17", "args": args, "kwargs": kwargs, "origin": origin, "delivery_info": {"priority": None}}
    text = encode_message(fields, "json", 1_000_000)
    return Received("shop.book", "order-17", "celery", "json", text)


def receive(shop, *messages):
    assert store_received(shop.app, messages) == [""] * len(messages)


@pytest.mark.parametrize("other", [message("a", 2), message("a", number=2), message("a", LARGE)])
@pytest.mark.parametrize("first_is", ["waiting", "done", "in the same group"])
def test_duplicate_differs_fires_for_a_message(shop, first_is, other):
    shop.task(concurrency=1)
    together = [message("a", 1), other]
    if first_is != "in the same group":
        receive(shop, together.pop(0))
    if first_is == "done":
        shop.work()
    with pytest.warns(OutboxWarning, match=r"\[duplicate-differs:shop.book\]"):
        receive(shop, *together)
    shop.work()
    assert shop.runs == [("a", 1)]


@pytest.mark.parametrize("value", [1, float("nan"), LARGE], ids=["small", "nan", "large"])
def test_duplicate_differs_passes_for_a_repeated_message(shop, value, recwarn):
    shop.task(concurrency=1)
    receive(shop, message("a", value), message("a", value))
    shop.work()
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
    receive(shop, message(1))
    assert not recwarn.list


def test_a_message_with_the_id_of_another_task_is_left_to_celery(shop):
    shop.task(concurrency=1)
    shop.task("refund").apply_async(("b",), task_id="order-17")
    assert store_received(shop.app, [message("a")]) == ["a call of another task or Django schema has its id"]


ROUTES = ["direct", "batch", "group", "transaction", "session"]


@pytest.fixture(params=ROUTES)
def call(request, shop, mongo_server):
    """Call `shop.book` with a fixed id."""

    def call(*args, options=None, **kwargs):
        signature = shop.app.tasks["shop.book"].s(*args, **kwargs).set(task_id="order-17", **(options or {}))
        if request.param == "batch":
            with shop.outbox.batch():
                signature.delay()
        elif request.param == "transaction":
            shop.outbox.run_in_transaction("default", lambda _: signature.delay())
        elif request.param == "session":
            with closing(MongoClient(mongo_server.url)) as client, client.start_session() as session:
                session.with_transaction(lambda _: signature.apply_async(session=session))
        else:
            (group(signature) if request.param == "group" else signature).delay()

    return call


@pytest.mark.parametrize("prefix", ["", LARGE], ids=["small", "large"])
@pytest.mark.parametrize("is_done", [False, True])
def test_duplicate_differs_fires_for_a_call_and_shows_no_argument(shop, call, prefix, is_done):
    shop.task()
    call(f"{prefix}january")
    if is_done:
        shop.work()
    with pytest.warns(OutboxWarning, match=r"\[duplicate-differs:shop.book\]") as caught:
        call(f"{prefix}february")
    shop.work()
    assert ("uary" in str(caught[0].message), shop.runs) == (False, [(f"{prefix}january", 0)])


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize("value", [1, float("nan"), LARGE], ids=["small", "nan", "large"])
def test_duplicate_differs_passes_for_a_repeated_call(shop, call, value, serializer, recwarn):
    shop.app.conf.accept_content = ["json", "pickle"]
    shop.task(serializer=serializer)
    call({"a": value, "b": 2}, 1)
    call({"b": 2, "a": value}, number=1, options={"countdown": 5, "headers": {"traceparent": "other"}})
    shop.work()
    call({"a": value, "b": 2}, 1)
    assert (len(shop.runs), recwarn.list) == (1, [])
    with pytest.warns(OutboxWarning, match="duplicate-differs"):
        call({"a": value, "b": 3}, 1)


def test_duplicate_differs_fires_within_one_group_and_for_a_later_task_of_a_chain(shop):
    book = shop.task()
    with pytest.warns(OutboxWarning, match="duplicate-differs:shop.book"):
        group(book.s(name).set(task_id="one") for name in "ab").delay()
    chain(book.si("c"), book.si("d").set(task_id="one")).delay()
    with pytest.warns(OutboxWarning, match="duplicate-differs:shop.book"):
        shop.work()
    assert sorted(shop.runs) == [("a", 0), ("c", 0)]


@pytest.mark.parametrize("change", ["retry", "operator's retry", "replace", "erase"])
def test_duplicate_differs_passes_for_a_call_whose_stored_arguments_have_changed(shop, change, recwarn):
    @shop.app.task(name="shop.book", bind=True, shared=False)
    def book(self, number):
        if number == 2:
            raise OSError
        if change == "replace":
            return self.replace(book.s(2))
        if change != "erase":
            raise self.retry(args=(2,), countdown=0)
        return None

    result = book.apply_async((1,), task_id="order-17")
    shop.work()
    if change == "operator's retry":
        shop.outbox.find_tasks(state="failed").change("retry", by="operator", why="repaired")
    elif change == "erase":
        shop.outbox.find_tasks(name="shop.book").change("erase", by="operator", why="requested")
    assert '"args":[1]' not in shop.row(result)["message"]
    assert book.apply_async((1,), task_id="order-17").duplicate
    assert not recwarn.list


def test_an_awaited_call_says_whether_it_is_a_duplicate(shop):
    book = shop.task()
    results = [asyncio.run(book.aapply_async(["a"], task_id="order-17")) for _ in range(2)]
    assert [result.duplicate for result in results] == [False, True]
    assert shop.effects.count_documents({"event_id": "order-17"}) == 1


def test_overlapping_batches_each_learn_whether_their_call_is_a_duplicate(shop):
    book = shop.task()
    with book.app.outbox.batch():
        last = book.apply_async(["a"], task_id="order-17")
        with book.app.outbox.batch():
            first = book.apply_async(["a"], task_id="order-17")
        assert (first.duplicate, last.duplicate) == (False, None)
    assert (first.duplicate, last.duplicate) == (False, True)


@pytest.mark.parametrize("first_is", ["direct", "undelivered", "delivered", "taken"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_duplicate_differs_passes_for_a_signal_whose_sender_learns_that_it_lost(
    shop, first_is, in_transaction, recwarn
):
    @shop.app.task(name="shop.review", bind=True, shared=False)
    def review(self):
        return self.step.wait_for("approved" if first_is == "taken" else "other")

    def signal(value, *, in_transaction):
        def send(_transaction=None):
            return shop.outbox.signal("review", "approved", value, signal_id="one")

        return shop.outbox.run_in_transaction("default", send) if in_transaction else send()

    review.apply_async(task_id="review")
    answer = signal({"by": "ann", "level": 1}, in_transaction=first_is != "direct")
    assert answer is (True if first_is == "direct" else None)
    if first_is != "undelivered":
        shop.work()
    assert signal({"level": 1, "by": "ann"}, in_transaction=in_transaction) is True
    assert signal({"by": "bob", "level": 1}, in_transaction=in_transaction) is False
    assert not recwarn.list


def test_duplicate_differs_fires_for_a_signal_that_is_overtaken_before_its_commit(shop, mongo_server):
    shop.task().apply_async(("a",), task_id="review", countdown=600)
    with closing(MongoClient(mongo_server.url)) as client, client.start_session() as session:
        session.start_transaction()
        shop.outbox.signal("review", "approved", "bob", signal_id="one", session=session)
        shop.outbox.signal("review", "approved", 2, signal_id="one")
        session.commit_transaction()
    with pytest.warns(OutboxWarning, match="duplicate-differs:approved") as caught:
        shop.work()
    assert "bob" not in str(caught[0].message)
