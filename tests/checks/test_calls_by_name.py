"""The keys of calls whose senders have not imported the task."""

import re
import time
from datetime import timedelta

import pytest
from celery import Celery, chain, group

from outbox_core import Batch, OutboxWarning, install
from outbox_core.engine.keys.store import named_mongo as named
from outbox_core.engine.model.workers import WorkerReport
from outbox_core.tasks.canvas.signatures import HELD_KEYS
from outbox_core.tasks.sending.received import Received, store_received
from outbox_core.tasks.serialization import encode_message
from outbox_core.tasks.sql.relay import store_rows
from outbox_core.tasks.sql.rows import SqlRow, encode_calls
from outbox_core.testing import OutboxTest
from tests.checks.named import services

pytestmark = pytest.mark.promise("F04")


def by_account(account, number=0):  # noqa: ARG001 - a key function takes the task's arguments
    return account


@pytest.fixture
def start(app_settings):
    with services(app_settings) as start:
        yield start


@pytest.fixture
def shop(start):
    return start()


@pytest.mark.quick
def test_call_without_key_passes_calls_that_wait_for_earlier_ones_of_any_task(shop):
    shop.task(ordering_key=by_account)
    shop.task("refund", ordering_key=by_account)
    shop.call("a", 0, countdown=600)
    waiting = shop.call("a", 1, name="refund")
    shop.call("b", 2)
    shop.work()
    assert shop.runs == [("b", 2)]
    assert shop.row(waiting)["state"] == "blocked"


@pytest.mark.parametrize("way", ["single", "group", "batch", "session", "sql"])
def test_calls_run_in_the_order_stored_whatever_their_priority(shop, way, monkeypatch):
    monkeypatch.setattr(named, "_BATCH", 3)
    shop.task(ordering_key=by_account, concurrency=2)
    outbox = shop.web.outbox
    calls = [shop.web.signature("shop.book", ("a", number), priority=number) for number in range(8)]

    def send():
        return [call.delay() for call in calls]

    if way == "group":
        group(calls, app=shop.web).delay()
    elif way == "batch":
        with outbox.batch():
            send()
    elif way == "session":
        client = outbox.store.database.client
        with client.start_session() as session, session.start_transaction(), outbox.using(session):
            send()
    elif way == "sql":
        built = []
        monkeypatch.setattr(type(outbox), "enqueue_many", lambda _, tasks, _session: built.extend(tasks))
        send()
        store_rows(outbox.store, outbox.runtime, [SqlRow(0, row, timedelta(0)) for row in encode_calls(built)])
    else:
        send()
    shop.work()
    assert shop.runs == [("a", number) for number in range(8)]


def test_the_first_task_of_a_chain_and_another_tenant_wait_for_their_keys(shop):
    shop.task(ordering_key=by_account)
    shop.call("a", "fail", tenant="acme")
    links = [shop.web.signature("shop.book", ("a", number), immutable=True) for number in (1, 2)]
    chain(*links, app=shop.web).apply_async(tenant="acme")
    shop.call("a", 3)
    shop.work("acme")
    shop.work()
    assert shop.runs == [("a", "fail"), ("a", 3)]


@pytest.mark.parametrize("keys", [{}, {"ordering_key": by_account}, {"concurrency": 1}])
def test_merged_calls_share_a_result(shop, keys):
    shop.task(unique_key=by_account, **keys)
    sent = [shop.call(account, number) for number, account in enumerate("aab")]
    own_id = shop.call("a", 3, task_id="own")
    shop.work()
    assert sorted(shop.runs) == [("a", 0), ("a", 3), ("b", 2)]
    assert [one.get(1) for one in (*sent, own_id)] == [0, 0, 2, 3]


def test_the_calls_of_a_batch_task_are_merged(shop):
    @shop.app.task(name="shop.book", shared=False, batch=Batch(size=2), unique_key=by_account)
    def book(calls):
        shop.runs.append(sorted(call.args[0] for call in calls))

    for account in "aab":
        shop.call(account)
    shop.work()
    assert shop.runs == [["a", "b"]]


def test_a_debounced_task_runs_once_with_the_last_arguments_in_the_test_kit(app_settings):
    app = Celery("shop", broker="memory://", set_as_current=False)
    outbox = install(app, app_settings, durable=["shop.*"])
    runs = []
    with OutboxTest(app=app, bots={}) as kit:
        for number in range(3):
            app.send_task("shop.book", ("a", number))

        @app.task(name="shop.book", shared=False, unique_key=by_account, debounce=30)
        def book(account, number):
            runs.append((account, number))

        kit.run_for(29)
        assert runs == []
        kit.run_for(2)
    outbox.close()
    assert runs == [("a", 2)]


def test_a_calls_own_ordering_key_wins_and_follows_on_dead_letter(shop):
    shop.task(ordering_key=by_account)
    shop.task("refund", on_dead_letter="continue")
    shop.call("a", "fail", name="refund", ordering_key="own")
    shop.call("a", 1, countdown=600)
    shop.call("a", 2, ordering_key="own")
    shop.call("a", 3, ordering_key="")
    shop.work()
    assert set(shop.runs) == {("a", "fail"), ("a", 2), ("a", 3)}


def test_a_task_without_keys_is_claimed_once(shop):
    shop.task()
    sent = shop.call("a")
    shop.work()
    assert (shop.row(sent)["state"], shop.row(sent)["claims"]) == ("done", 1)


@pytest.mark.parametrize(("keyed", "ran"), [(["shop.book"], [0, 1]), ([], [1])])
def test_a_claim_is_taken_only_from_a_worker_that_would_not_run_the_call(shop, keyed, ran):
    shop.task(ordering_key=by_account)
    report = {"name": "other", "queues": [], "default_queue": "celery", "pool": "solo", "concurrency": 1, "running": 0}
    shop.outbox.store.workers.record(WorkerReport(worker_id="other", tasks=["shop.book"], keyed=keyed, **report))
    shop.call("a", 0)
    shop.outbox.tenant("default").effects.claim_due(1, worker="other", lease=timedelta(minutes=1))
    shop.call("a", 1)
    shop.work()
    assert [number for _, number in shop.runs] == ran


def test_a_revoked_call_does_not_hold_its_key(shop):
    shop.task(ordering_key=by_account)
    shop.outbox.revoke(shop.call("a", 0, countdown=600).id)
    shop.call("a", 1)
    shop.work()
    assert shop.runs == [("a", 1)]


def send_message(shop, *args):
    fields = {"id": "message", "args": args, "kwargs": {}, "delivery_info": {"priority": None}}
    message = Received("shop.book", "message", "celery", "json", encode_message(fields, "json", 1_000))
    assert store_received(shop.app, [message]) == [""]
    return shop.app.AsyncResult("message")


WITHOUT_KEY = {
    "function": (lambda shop: shop.call(0), "its key function raised ZeroDivisionError"),
    "message": (lambda shop: send_message(shop, 0), "its key function raised ZeroDivisionError"),
    "own options": (lambda shop: shop.call(1, unique_key="own"), "for merging, but not unique_until"),
    "held": (lambda shop: shop.call(1, **{HELD_KEYS: ["#task|1"]}), "holds its ordering key"),
}


@pytest.mark.parametrize("case", WITHOUT_KEY)
def test_a_call_without_its_key_runs_if_that_is_allowed(start, case):
    shop = start(allow=["call-without-key:shop.book"])
    shop.task(ordering_key=lambda number: 1 // number, unique_key="key", unique_until="finished")
    send, _detail = WITHOUT_KEY[case]
    send(shop)
    shop.work()
    assert len(shop.runs) == 1


@pytest.mark.parametrize("case", WITHOUT_KEY)
def test_call_without_key_fires_and_fails_only_that_call(shop, case):
    shop.task(ordering_key=lambda number: 1 // number, unique_key="key", unique_until="finished")
    send, detail = WITHOUT_KEY[case]
    refused = send(shop)
    shop.call(2)
    shop.work()
    assert shop.runs == [(2, 0)]
    assert (shop.row(refused)["state"], shop.row(refused)["error_class"]) == ("failed", "StrictModeError")
    assert refused.state == "FAILURE"
    assert re.search(rf"task shop.book: .*{detail}.*\[call-without-key:shop.book\]", str(refused.result))


@pytest.mark.parametrize("keys", [{"ordering_key": by_account}, {"unique_key": by_account}])
def test_call_without_key_fires_for_a_call_of_an_earlier_release(shop, keys):
    shop.task(**keys)
    shop.call("a")
    shop.effects.update_many({}, {"$unset": {"named": "", "named_position": ""}})
    with pytest.warns(OutboxWarning, match="stored by an earlier release"):
        shop.work()
    assert shop.runs == [("a", 0)]


def test_call_without_key_fires_for_a_unique_call_that_has_received_a_signal(shop):
    shop.task(unique_key=by_account)
    shop.call("a", 0)
    shop.web.outbox.signal(shop.call("a", 1).id, "approved")
    with pytest.warns(OutboxWarning, match=r"received a signal.*\[call-without-key:shop.book\]"):
        shop.work()
    assert sorted(shop.runs) == [("a", 0), ("a", 1)]


@pytest.mark.parametrize("keys", [{"ordering_key": by_account}, {"unique_key": lambda *_: None}])
def test_call_without_key_passes_a_call_with_a_signal_that_would_not_be_merged(shop, keys, recwarn):
    shop.task(**keys)
    shop.web.outbox.signal(shop.call("a", 1).id, "approved")
    shop.work()
    assert (shop.runs, recwarn.list) == ([("a", 1)], [])


def test_call_without_key_passes_a_call_that_declines_its_key(shop):
    shop.task(ordering_key=by_account).apply_async(kwargs={"account": "a"}, ordering_key="")
    shop.task("refund", unique_key=by_account).delay(account="a")
    shop.work()
    assert len(shop.runs) == 2


def test_a_call_by_name_keeps_its_place_behind_an_earlier_call_that_holds_the_key(shop):
    book = shop.task(ordering_key=by_account)
    held = book.apply_async(("a", 0), countdown=600)
    time.sleep(0.02)
    shop.call("a", 1)
    time.sleep(0.02)
    book.delay("a", 2)
    shop.work()
    shop.outbox.run_now(shop.row(held)["_id"], by="test", why="test")
    shop.work()
    assert shop.runs == [("a", 0), ("a", 1), ("a", 2)]


def test_a_debounced_call_by_name_does_not_overwrite_the_work_of_a_later_call(shop):
    book = shop.task(unique_key=by_account, debounce=0)
    older = shop.call("a", 0, countdown=600)
    time.sleep(0.05)
    book.delay("a", 1)
    shop.work()
    shop.outbox.run_now(shop.row(older)["_id"], by="test", why="test")
    shop.work()
    shop.call("a", 2)
    shop.work()
    assert shop.runs == [("a", 1), ("a", 1), ("a", 2)]


def test_the_holder_gives_way_to_an_older_call_that_another_worker_has_given_the_key(shop):
    book = shop.task(ordering_key=by_account)
    shop.call("a", 0)
    later = book.apply_async(("a", 1), countdown=600)
    shop.work()
    assert (shop.runs, shop.row(later)["key_held"]) == ([], True)
    shop.outbox.run_now(shop.row(later)["_id"], by="test", why="test")
    shop.work()
    assert shop.runs == [("a", 0), ("a", 1)]


def test_direct_calls_and_calls_by_name_keep_their_order_in_one_batch_of_the_relay(shop, monkeypatch):
    book = shop.task(ordering_key=by_account)
    built = []
    with monkeypatch.context() as patch:
        patch.setattr(type(shop.outbox), "enqueue_many", lambda _, tasks, _session: built.extend(tasks))
        for number in range(6):
            book.delay("a", number) if number % 2 else shop.call("a", number)
    store_rows(shop.outbox.store, shop.outbox.runtime, [SqlRow(0, row, timedelta(0)) for row in encode_calls(built)])
    book.delay("a", 6)
    shop.work()
    assert shop.runs == [("a", number) for number in range(7)]


def test_a_call_by_name_in_a_transaction_is_ahead_of_a_later_direct_call(shop):
    book = shop.task(ordering_key=by_account)
    client = shop.web.outbox.store.database.client
    with client.start_session() as session, session.start_transaction():
        shop.call("a", 0, session=session, priority=9)
    book.delay("a", 1)
    shop.work()
    assert shop.runs == [("a", 0), ("a", 1)]
