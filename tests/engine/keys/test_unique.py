"""Unique and debounced calls, on both stores and with a real worker."""

import asyncio
import contextvars
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta

import pytest
from celery import Celery, Task, chord
from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import PyMongoError

from outbox_core import install
from outbox_core.errors import ConfigurationError, InvalidInputError, TransientError, UnclearCommitError
from outbox_core.events.transaction import OutboxTransaction
from outbox_core.testing import OutboxTest
from tests.engine.keys.site import Site
from tests.tasks.canvas.shop import OPERATOR
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T14")


@pytest.fixture(params=["memory", "mongo"])
def site(request, app):
    with ExitStack() as stack:
        if request.param == "memory":
            stack.enter_context(OutboxTest(app=app, bots={}))
        yield Site(app)


@pytest.fixture
def client(mongo_server):
    with MongoClient(mongo_server.url) as client:
        yield client


@pytest.fixture
def locking(monkeypatch):
    """Transactions merge their calls themselves, and lock the tasks, as those of a sender of release 0.4.0 do."""
    monkeypatch.setattr("outbox_core.tasks.api._staged_if_unique", lambda task: task)


@pytest.mark.parametrize("backend", ["cache+memory://", "outbox"])
def test_a_call_that_finds_a_waiting_task_returns_its_result(app, backend):
    app.backend_cls = backend
    vars(app._local).pop("backend", None)
    site = Site(app)
    sync = site.task()
    first, second, other = sync.delay("a", 1), sync.delay("a", 2), sync.delay("b", 3)
    assert [one.duplicate for one in (first, second, other)] == [False, True, False]
    assert second.id == first.id
    site.work()
    assert [one.get(1) for one in (first, second, other)] == [1, 1, 3]
    assert sorted(site.runs) == [("a", 1), ("b", 3)]
    assert sync.delay("a", 4).duplicate is False


def test_a_key_belongs_to_one_task_tenant_and_ordering_key(site):
    sync, other = site.task(), site.task("other")
    calls = [
        sync.delay(1),
        other.delay(1),
        sync.apply_async((1,), tenant="acme"),
        sync.apply_async((1,), ordering_key="order"),
        sync.apply_async((1,), unique_key="another"),
        *(sync.apply_async((1,), unique_key="") for _ in range(2)),
        *(sync.delay(None) for _ in range(2)),
    ]
    assert not any(call.duplicate for call in calls)
    assert sync.apply_async((2,), unique_key="1").id == calls[0].id
    assert sync.apply_async((1,), ordering_key="order").id == calls[3].id
    assert site.app.send_task("sync", (1,)).id == calls[0].id
    remote = [site.app.send_task("elsewhere", durable=True, unique_key="k") for _ in range(2)]
    assert [one.duplicate for one in remote] == [False, True]


def test_a_claimed_task_takes_no_call_and_can_be_released_beside_the_next(site):
    sync = site.task()
    first = sync.delay("a", 1)
    claim = site.claim()
    second = sync.delay("a", 2)
    assert second.duplicate is False
    assert site.effects.release(claim, [site.row(first)["_id"]]) == 1
    assert sync.delay("a", 3).duplicate is True
    site.work()
    assert sorted(site.runs) == [("a", 1), ("a", 2)]


@pytest.mark.parametrize("options", [{}, {"debounce": 0}])
def test_a_released_task_counts_as_started(site, options):
    sync = site.task(**options)
    first = sync.delay("a", "old")
    assert site.effects.release(site.claim(), [site.row(first)["_id"]]) == 1
    assert sync.delay("a", "new").duplicate is False


def test_a_task_that_is_reclaimed_from_a_stopped_worker_counts_as_started(site):
    sync = site.task()
    first = sync.delay("a", "old")
    site.effects.claim_due(1, worker="w", lease=timedelta(0), queue="celery")
    site.effects.mark_shutdown("w")
    wait_until(site.effects.reclaim)
    assert site.row(first)["attempts"] == 0
    assert sync.delay("a", "new").duplicate is False


@pytest.mark.parametrize(("until", "merged"), [("started", False), ("finished", True)])
def test_only_finished_extends_the_window_to_a_run_and_its_retry(site, until, merged):
    during = []

    def retry_later(task, _key, number):
        if number == 1:
            during.append(contextvars.Context().run(task.apply_async, ("a", 2), countdown=600))  # Not its own call.
            site.outbox.revoke(*[one.id for one in during if not one.duplicate])
            raise task.retry(countdown=600)

    sync = site.task(during=retry_later, unique_until=until)
    first = sync.delay("a", 1)
    site.work()
    assert (site.row(first)["retries"], during[0].duplicate) == (1, merged)
    assert sync.delay("a", 3).duplicate is merged
    assert "merged_calls" not in site.row(first)


@pytest.mark.long_variants
@pytest.mark.parametrize("end", ["done", "dead", "revoked", "cancelled"])
def test_a_task_that_has_ended_frees_its_key(site, end):
    sync = site.task(unique_until="finished", during=lambda _task, _key, divisor: 1 / divisor)
    first = sync.delay("a", int(end == "done"))
    key = site.row(first)["_id"]
    if end == "revoked":
        site.outbox.revoke(first.id)
    elif end == "cancelled":
        site.outbox.cancel(key, **OPERATOR)
    else:
        site.work()
    second = sync.delay("a", 2)
    site.work()
    assert (second.duplicate, second.get(1)) == (False, 2)


def test_a_retried_task_has_its_key_again(site):
    sync = site.task(unique_until="finished", during=lambda _task, _key, divisor: 1 / divisor)
    first = sync.delay("a", 0)
    site.work()
    site.outbox.replay_letters(site.row(first)["_id"], **OPERATOR)
    assert sync.delay("a", 2).id == first.id


def test_a_paused_task_still_takes_calls(site):
    sync = site.task()
    first = sync.delay("a")
    site.outbox.pause_bot("sync", **OPERATOR)
    site.work()
    assert site.row(first)["state"] == "paused"
    assert sync.delay("a").id == first.id


def test_debounce_replaces_the_arguments_and_postpones_the_start(site):
    reindex = site.task(debounce=600, debounce_max="1h")
    first = reindex.delay("a", 1)
    due = site.row(first)["not_before"]
    assert due - site.row(first)["created_at"] == timedelta(seconds=600)
    second = reindex.apply_async(("a", 2), debounce=900)
    assert site.row(first)["not_before"] >= due + timedelta(seconds=299)
    site.work()
    assert site.runs == []
    site.outbox.run_now(site.row(first)["_id"], **OPERATOR)
    site.work()
    assert (site.runs, first.get(1), second.get(1)) == ([("a", 2)], 2, 2)


def test_debounce_max_bounds_the_delay_and_the_task_has_one_key_by_default(app, kit):
    site = Site(app)
    app.finalize()
    install(app, allow=["debounce-without-key"])
    reindex = site.task(unique_key=None, debounce=30, debounce_max=70)
    for number in range(4):
        assert site.runs == []
        reindex.delay(number)
        kit.run_for(20)
    assert site.runs == [(3,)]
    reindex.apply_async((4,), countdown=100)
    reindex.delay(5)
    kit.run_for(99)
    assert site.runs == [(3,)]
    kit.run_for(1)
    assert site.runs == [(3,), (5,)]


@pytest.mark.parametrize("debounce", [None, 5])
@pytest.mark.parametrize(("expires", "runs"), [(None, 1), (60, 1), (10, 0)])
def test_a_call_does_not_expire_with_an_earlier_one(app, kit, debounce, expires, runs):
    site = Site(app)
    sync = site.task(debounce=debounce)
    sync.apply_async(("a",), expires=10)
    kit.advance(timedelta(seconds=100))
    assert sync.apply_async(("a",), expires=expires).duplicate
    kit.advance(timedelta(seconds=20))
    kit.drain_and_run_all()
    assert len(site.runs) == runs


def test_buffered_calls_get_their_task_when_they_are_written(site):
    sync = site.task(debounce=600)
    first = sync.delay("a", 1)
    with site.outbox.batch():
        calls = [sync.delay(*args) for args in [("a", 2), ("b", 3), ("b", 4)]]
        elsewhere = sync.apply_async(("b", 5), tenant="acme")
        assert calls[0].duplicate is None
    awaited = asyncio.run(sync.adelay("a", 6))
    assert [one.duplicate for one in (*calls, elsewhere, awaited)] == [True, False, True, False, True]
    for row in site.effects.list():
        site.outbox.run_now(row["_id"], **OPERATOR)
    site.work()
    assert [one.get(1) for one in (first, *calls, awaited)] == [6, 6, 4, 4, 6]


def test_the_calls_of_a_subscription_are_merged(site):
    site.task(unique_key=lambda **_: "all", debounce=600)
    site.outbox.subscribe("default", "changes", "sync", types=["changed"])
    for number in range(3):
        site.outbox.append("default", type="changed", event_id=f"e{number}")
        if number:
            site.outbox.drain_tenant("default")
            site.work()
    (task,) = site.effects.list(state="pending")
    runs = site.effects.runs_of(["e0", "e1", "e2"]).values()
    assert [run["result"] for run in runs] == [{"task_id": task["event_id"]}] * 3


def test_a_call_that_something_waits_for_is_a_task_of_its_own(site):
    sync = site.task(unique_key="all")
    first = sync.delay(0)
    results = [
        (sync.s(1) | sync.si(2)).delay(),
        chord([sync.s(3), sync.s(4)], sync.s()).delay(),
        sync.apply_async((5,), task_id="mine"),
        sync.apply_async((6,), link=site.task("next", unique_key=None).si(7)),
    ]
    assert sync.delay(8).id == first.id
    site.work()
    assert [one.get(1) for one in results] == [2, [3, 4], 5, 6]
    assert (7,) in site.runs
    for signature in (sync.s(1) | sync.s().set(debounce=1), sync.s(1).set(unique_key="k", task_id="t")):
        with pytest.raises(InvalidInputError, match="cannot be merged"):
            signature.delay()


@pytest.mark.usefixtures("locking")
def test_an_open_transaction_holds_back_only_its_task_and_an_abort_changes_nothing(site):
    sync, other = site.task(), site.task("other", unique_key=None)
    held = [sync.delay(key) for key in range(20)]
    free = {sync.delay("free").id, other.delay().id}
    before = site.row(held[0])
    with site.transaction():
        assert all(sync.apply_async((key, "new"), debounce=600).duplicate for key in range(20))
        assert [sync.delay("new").duplicate for _ in range(2)] == [False, True]
        assert {effect.event_id for _ in range(3) for effect in site.claim(1).effects} == free
    assert site.row(held[0]) == before
    assert len(site.claim(50).effects) == 20


@pytest.mark.usefixtures("locking")
def test_many_locked_tasks_do_not_hold_back_other_work(app):
    site = Site(app)
    sync, limited = site.task(), site.task("limited", concurrency=1)

    def call_all():
        with site.outbox.batch():
            for key in range(40):
                sync.delay(key)
            limited.delay("locked")
            sync.apply_async(("blocked",), ordering_key="first")

    call_all()
    site.task("other", unique_key=None).apply_async(("other",), ordering_key="second")
    limited.delay("free")
    with site.transaction() as transaction:
        call_all()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(site.effects.unblock).result()
            pool.submit(site.work).result()
            pool.submit(site.work, queue="#limit:limited").result()
        assert site.runs == [("other",), ("free",)]
        transaction.commit()
    site.effects.unblock()
    site.work()
    assert len(site.runs) == 43


def test_a_write_that_is_repeated_after_a_lost_response_adds_no_run(site, monkeypatch):
    sync = site.task()
    commit = OutboxTransaction.commit

    def lose_response(transaction):
        monkeypatch.undo()
        commit(transaction)
        site.work()
        raise UnclearCommitError("lost")

    first = sync.delay("a", 1)
    store = type(site.outbox.tenant("default").effects)
    update = store._update

    def lose_update(*args):
        monkeypatch.undo()
        update(*args)
        site.work()
        raise TransientError("lost")

    monkeypatch.setattr(store, "_update", lose_update)
    result = sync.delay("a", 2)
    assert (result.duplicate, result.id) == (True, first.id)
    monkeypatch.setattr(OutboxTransaction, "commit", lose_response)
    assert sync.delay("b", 3).duplicate is False
    monkeypatch.setattr(OutboxTransaction, "commit", lose_response)
    with site.outbox.batch():
        results = [sync.delay("c", number) for number in (4, 5)]
    site.work()
    assert [result.get(1) for result in results] == [4, 4]
    assert site.runs == [("a", 1), ("b", 3), ("c", 4)]


@pytest.mark.parametrize("rival", ["call", "claim"])
@pytest.mark.usefixtures("locking")
def test_a_transaction_with_an_old_snapshot_must_run_again(app, client, rival):
    site = Site(app)
    sync = site.task()
    if rival == "claim":
        sync.delay("a")
    with client.start_session() as session:
        session.start_transaction()
        client[app.outbox.settings.mongo_db]["results"].find_one(session=session)
        if rival == "claim":
            site.claim()
        else:
            sync.delay("a")
        with pytest.raises(PyMongoError) as raised:
            sync.apply_async(("a",), session=session)
    assert raised.value.has_error_label("TransientTransactionError")


def test_an_asynchronous_transaction_can_merge(app, mongo_server):
    sync = Site(app).task()

    async def call():
        async with AsyncMongoClient(mongo_server.url) as client, client.start_session() as session:
            return await session.with_transaction(lambda session: sync.aapply_async(("a",), session=session))

    first, second = asyncio.run(call()), asyncio.run(call())
    assert (second.id, second.duplicate) == (first.id, True)


def test_concurrent_senders_add_one_task(site):
    sync = site.task()
    with ThreadPoolExecutor(6) as pool:
        results = list(pool.map(sync.delay, ["a"] * 6))
    assert len({result.id for result in results}) == len(site.effects.list()) == 1
    assert sum(result.duplicate for result in results) == 5


@pytest.mark.long
@pytest.mark.parametrize("options", [{}, {"debounce": 0.02, "debounce_max": 0.1}])
def test_each_committed_update_is_seen_by_the_run_that_took_its_call(app, client, options):
    site = Site(app)
    updates = client[app.outbox.settings.mongo_db].create_collection("updates")
    seen = {}
    returned = {}

    def note(task, _key, number):
        returned[task.request.id] = number
        seen[task.request.id] = updates.distinct("_id")

    sync = site.task(during=note, **options)
    stop = threading.Event()

    def work():
        while not stop.wait(0.002):
            site.work()

    def send(number):
        def update(session):
            updates.insert_one({"_id": number}, session=session)
            result = sync.apply_async((number % 3, number), session=session)
            time.sleep(0.005)
            return result

        if number % 4 == 0:
            return update(None)
        with client.start_session() as session:
            return session.with_transaction(update)

    def task_id_of(result):
        return app.outbox.task(result.id).task.task_id

    with ThreadPoolExecutor(8) as pool:
        workers = [pool.submit(work) for _ in range(2)]
        try:
            results = list(pool.map(send, range(300)))
            wait_until(lambda: set(map(task_id_of, results)) <= seen.keys(), 30)
        finally:
            stop.set()
        for worker in workers:
            worker.result()
    task_ids = list(map(task_id_of, results))
    assert [number for number, task_id in enumerate(task_ids) if number not in seen[task_id]] == []
    assert 3 < len(site.runs) == len(seen) < 300
    assert [result.get(1) for result in results] == [returned[task_id] for task_id in task_ids]


@pytest.mark.long
@pytest.mark.usefixtures("locking")
def test_a_real_worker_runs_the_last_call_while_a_sender_holds_another_key(deploy):
    shop = deploy()
    shop.use_default_limits()
    held = shop.exclaim.apply_async(("held",), unique_key="held")
    assert shop.exclaim.apply_async(("before the schema",), unique_key="held").duplicate
    shop.app.outbox.ensure_schema()
    with shop.database.client.start_session() as session:
        session.start_transaction()
        shop.exclaim.apply_async(("aborted",), unique_key="held", debounce=1, session=session)
        shop.worker()
        results = [shop.exclaim.apply_async((text,), unique_key="text", debounce=2) for text in "abc"]
        assert [result.get(15) for result in results] == ["c!"] * 3
        assert shop.add.delay(1, 2).get(4) == 3
        assert shop.row(held)["claims"] == 0
    assert held.get(15) == "held!"
    assert shop.database["trigger_effects"].count_documents({}) == 3


INVALID = [
    {"unique_key": 1.5},
    {"unique_until": "done"},
    {"debounce": -1},
    {"debounce": True},
    {"debounce": float("nan")},
    {"debounce_max": 5},
    {"debounce": 10, "debounce_max": 5},
    {"debounce": 10, "unique_until": "finished"},
]


@pytest.mark.parametrize("options", INVALID, ids=str)
def test_an_invalid_option_is_refused_at_the_call_and_in_the_definition(app, kit, options):
    site = Site(app)
    with pytest.raises(InvalidInputError, match=r"task sync: (unique|debounce)"):
        site.task().apply_async(("a",), **options)
    with pytest.raises(ConfigurationError, match=r"task bad: (unique|debounce)"):
        site.task("bad", **options).delay("a")
    assert kit.effects() == []


def test_an_ordinary_task_refuses_the_options_of_a_call(app):
    site = Site(app)
    with pytest.raises(InvalidInputError, match="cannot have debounce, because it is not durable"):
        site.task("call", base=Task, unique_key=None).apply_async(debounce=1)


def test_the_rpc_backend_needs_the_result_to_be_ignored():
    app = Celery(broker="memory://", backend="rpc://", set_as_current=False)
    install(app, durable="sync")
    sync = Site(app).task()
    with app.outbox.redirected(OutboxTest(bots={}).outbox):
        with pytest.raises(InvalidInputError, match="rpc"):
            sync.delay("a")
        assert [sync.apply_async(("a",), ignore_result=True).duplicate for _ in range(2)] == [False, True]


def test_debounce_zero_starts_the_waiting_task_now_with_the_new_arguments(app, kit):
    reindex = app.task(name="reindex", unique_key=lambda *key, **_: key, debounce=30)(lambda *_, text: text)
    first = reindex.delay("page", 1, text="old")
    other = reindex.delay("page", 2, text="other")
    assert reindex.apply_async(("page", 1), {"text": "new"}, debounce=0).duplicate
    kit.drain_and_run_all()
    assert (first.result, other.state) == ("new", "PENDING")


def test_a_later_calls_expiry_does_not_cancel_an_earlier_call(app, kit):
    reindex = app.task(name="reindex", debounce=30, unique_key="all")(lambda text: text)
    first = reindex.delay("old")
    reindex.apply_async(("new",), expires=1)
    kit.run_to_the_end()
    assert (first.result, reindex.apply(("eager",)).duplicate) == ("new", None)
