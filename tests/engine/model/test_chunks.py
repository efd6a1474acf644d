"""Calls and results that do not fit in a task's row."""

import json
from contextlib import closing
from datetime import timedelta
from unittest.mock import Mock

import pytest
from celery import Celery, chain, chord, group
from pymongo import MongoClient

from outbox_core import InvalidInputError, RetryLater, install
from outbox_core.common.limits import Limits
from outbox_core.engine.model.chunks import Chunk
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.local.memory.store import MemoryStore
from outbox_core.operations.masking import for_display
from outbox_core.operations.upkeep.ticks import repair_undrained
from outbox_core.settings import Settings
from outbox_core.tasks.canvas import batches
from outbox_core.tasks.canvas.batches import STORE_CALLS
from outbox_core.tasks.sending import calls
from tests.engine.model.sizes import BIG, MIB
from tests.engine.workflows.store.operating import change, state
from tests.tasks.canvas.shop import OPERATOR
from tests.tasks.flows import Flows
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T19")


def chunks(app, mongo_harness):
    if isinstance(app.outbox.store, MemoryStore):
        return list(app.outbox.store.storage.documents("chunks"))
    return mongo_harness.database["chunks"].distinct("_id")


@pytest.mark.long
@pytest.mark.parametrize("serializer", ["json", "pickle"])
def test_a_call_of_16_mib_runs_and_its_document_stays_small(flows, serializer):
    flows.app.conf.accept_content = ["json", "pickle"]
    value = "x" * 16 * MIB
    result = flows.value.apply_async(("small", value), serializer=serializer, ignore_result=True)
    assert len(flows.row(result)["message"]) < 4_000
    flows.work()
    assert flows.ran("value") == [value]


def test_a_call_above_the_limit_is_refused_and_stores_nothing(flows, mongo_harness):
    with pytest.raises(InvalidInputError, match="above the limit of 16 MiB"):
        flows.value.delay("x" * 17 * MIB)
    assert (flows.unfinished(), chunks(flows.app, mongo_harness)) == ({}, [])


@pytest.mark.parametrize("limit", [1_000, 262_144])
def test_an_explicit_limit_applies_even_if_it_is_the_default(limit):
    app = Celery(set_as_current=False)
    outbox = install(app, Settings(limits=Limits(max_event_bytes=limit)), durable="*")
    with closing(outbox), pytest.raises(InvalidInputError, match="OUTBOX_MAX_EVENT_BYTES"):
        app.send_task("shop.mail", (BIG,))


def test_many_small_arguments_and_large_keywords_and_headers_arrive(flows):
    seen = []

    def run(self, *args, **kwargs):
        seen.append((args, kwargs, self.request.headers))

    task = Celery.task(flows.app, run, name="wide", bind=True, shared=False)
    task.apply_async(tuple(range(60_000)), {"page": BIG, "n": 1}, headers={"context": BIG})
    flows.work()
    assert seen == [(tuple(range(60_000)), {"page": BIG, "n": 1}, {"context": BIG})]


def test_a_listing_shows_the_small_arguments_and_the_queue(flows):
    flows.value.apply_async(("order-17", BIG), queue="mail")
    (task,) = flows.app.outbox.find_tasks(queue="mail")
    assert (task.arguments, task.queue) == ('"order-17", "(400,002 bytes)"', "mail")


def test_an_earlier_release_neither_consumes_the_queue_nor_finds_arguments(flows):
    row = flows.row(flows.value.delay(BIG))
    assert (row["queue"].partition("#limit:")[0], StoredQueue.parse(row["queue"]).name) == ("celery#large:", "celery")
    assert "args" not in json.loads(row["message"])


def test_a_retry_and_a_replay_keep_the_arguments(flows):
    def send(self, page):
        if page == BIG:
            raise self.retry(args=(page + "!",), countdown=0)
        return len(flows.do(page))

    flows.broken.add(BIG + "!")
    result = flows.flow(send).delay(BIG)
    flows.work()
    flows.broken.clear()
    change(flows, "retry", result.id)
    assert flows.ran("value") == [BIG + "!"]


def test_a_large_result_is_passed_on_and_its_group_shares_it(flows, mongo_harness):
    size = flows._task("size", lambda _, page, number: len(page) + number)
    chain(flows.value.si(BIG), group(size.s(number) for number in range(5)), flows.total.s()).delay()
    flows.work()
    assert flows.ran("total") == [[len(BIG) + number for number in range(5)]]
    assert len(chunks(flows.app, mongo_harness)) <= 2


def test_a_wide_group_shares_a_result_that_would_fit_in_a_document(flows, mongo_harness, monkeypatch):
    monkeypatch.setattr(calls, "_INLINE_CANVAS_BYTES", 10_000)
    page = BIG[:20_000]
    group(flows.value.si(number, page) for number in range(5)).delay()
    flows.work()
    assert (flows.ran("value"), len(chunks(flows.app, mongo_harness))) == ([page] * 5, 1)


def test_a_very_wide_group_is_stored_in_batches(flows, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 3)
    members = group(flows.value.si(BIG if number == 7 else number) for number in range(8))
    (flows.value.si("first") | members | flows.total.s()).delay()
    flows.work()
    assert flows.ran("total") == [[*range(7), BIG]]
    holders = [flows.row(flows.app.AsyncResult(one.task_id)) for one in flows.app.outbox.find_tasks(name=STORE_CALLS)]
    assert sorted(len(row.get("chunks", ())) for row in holders) == [0, 1]


def test_a_chord_fails_if_a_batch_of_its_members_is_cancelled(timed, kit, monkeypatch):
    monkeypatch.setattr(batches, "BATCH", 3)
    outbox = timed.app.outbox
    monkeypatch.setattr("outbox_core.running.builtins.held_calls", Mock(side_effect=RetryLater(timedelta(hours=1))))
    result = (timed.value.si("first") | group(map(timed.value.si, range(4))) | timed.total.s()).delay()
    kit.run_for("1m")
    assert outbox.find_tasks(name=STORE_CALLS).change("cancel", **OPERATOR).settled == 1
    kit.run_for("1m")
    assert (result.state, timed.unfinished()) == ("FAILURE", {})


def test_a_chord_takes_large_results_and_a_large_body(flows):
    sizes = flows._task("sizes", lambda _, results, page: flows.do([*map(len, results), len(page)]))
    chord([flows.value.si(BIG), flows.value.si("ab")], sizes.s(BIG + "!")).delay()
    flows.work()
    assert flows.ran("value")[-1] == [len(BIG), 2, len(BIG) + 1]


def test_an_earlier_release_gets_no_part_in_ending_a_chord_with_a_large_body(flows):
    revoked = flows.value.si(1).set(task_id="revoked", countdown=600)
    result = chord([revoked, flows.value.si(2)], flows.value.si(BIG)).delay()
    flows.app.outbox.revoke("revoked")
    flows.work()
    (end,) = flows.app.outbox.find_tasks(name="outbox.chord_end")
    rows = [flows.row(flows.app.AsyncResult(task_id)) for task_id in (end.task_id, "revoked")]
    assert (result.state, [row["queue"] for row in rows]) == ("FAILURE", [str(StoredQueue("celery").large)] * 2)


def test_a_successful_chord_with_a_large_body_also_ends_in_the_queue_for_large_calls(flows):
    chord([flows.value.si(1), flows.value.si(2)], flows.value.si(BIG)).delay()
    flows.work()
    (end,) = flows.app.outbox.find_tasks(name="outbox.chord_end")
    assert flows.row(flows.app.AsyncResult(end.task_id))["queue"] == str(StoredQueue("celery").large)


def test_a_caller_gets_a_large_result_in_each_of_its_runs(timed, kit):
    def caller(self, _page):
        page = self.step.call("render", timed.value.si(BIG))
        if not self.request.retries:
            raise self.retry((BIG + "new",), countdown=timedelta(days=100).total_seconds())
        return timed.do(len(page))

    timed._task("caller", caller).delay(BIG + "old")
    for _ in range(2):
        kit.run_for("51d")
        timed.app.outbox.store.maintenance.check_chunks(100)
    assert timed.ran("value") == [BIG, len(BIG)]


def test_a_caller_gets_the_large_results_of_a_group(flows):
    members = group(flows.value.si(BIG), flows.value.si(BIG + "!"))
    result = flows._task("caller", lambda self: [*map(len, self.step.call("all", members))]).delay()
    flows.work()
    assert result.get(timeout=1) == [len(BIG), len(BIG) + 1]


def test_a_long_repr_still_hides_the_arguments(flows):
    result = flows.value.apply_async(("secret", BIG), argsrepr="*" * 3_000)
    assert "secret" not in json.dumps(for_display(flows.row(result)), default=str)


def test_a_later_write_does_not_shorten_the_time_for_which_a_chunk_is_kept(app, mongo_harness):
    store = app.outbox.store
    kept = [Chunk("default|kept", "text")]
    store.tenant("default").effects.store_chunks(kept, timedelta(days=90))
    store.tenant("default").effects.store_chunks([*kept, Chunk("default|other", "text")], timedelta(days=-1))
    assert (store.maintenance.check_chunks(10), chunks(app, mongo_harness)) == (2, ["default|kept"])


def test_a_revoked_or_failed_call_fails_the_rest_of_its_large_chain(flows):
    flows.broken.add("first")
    failed = (flows.value.si("first") | flows.value.si(BIG)).delay()
    revoked = (flows.value.si("other") | flows.value.si(BIG)).delay()
    flows.app.outbox.revoke(revoked.parent.id)
    flows.work()
    assert (failed.state, revoked.parent.state, flows.runs) == ("FAILURE", "REVOKED", [])


@pytest.mark.parametrize("order", [("small", BIG), (BIG, "small"), (BIG, BIG + "!")], ids=["grows", "shrinks", "both"])
def test_a_debounced_task_runs_with_the_latest_arguments_and_keeps_their_chunks(timed, kit, order):
    task = timed._task("save", lambda _, page: timed.do(page), debounce="3d", unique_key="page")
    for page in order:
        task.delay(page)
    kit.run_for("2d")
    timed.app.outbox.store.maintenance.check_chunks(100)
    kit.run_for("2d")
    assert timed.ran("value") == [order[-1]]


def test_limits_and_ordering_apply(flows):
    task = flows._task("post", lambda _, page: flows.do(page), concurrency=1, ordering_key=lambda _: "k")
    for page in (BIG, "small", BIG + "!"):
        task.delay(page)
    outbox = flows.app.outbox
    for _ in range(3):
        flows.work()
        outbox.run_slice("default", queue=str(StoredQueue("", key="post")))
    assert (flows.ran("value"), outbox.store.maintenance.due_queues()) == ([BIG, "small", BIG + "!"], {})


def test_a_call_in_a_transaction_runs_only_if_that_commits(app, mongo_server):
    flows = Flows(app)
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        for page in (BIG + "aborted", BIG):
            session.start_transaction()
            flows.value.apply_async((page,), session=session)
            session.commit_transaction() if page == BIG else session.abort_transaction()
    flows.work()
    assert flows.ran("value") == [BIG]


def test_the_repair_tick_removes_only_the_chunks_that_nothing_needs(app, mongo_harness):
    flows = Flows(app)
    database = mongo_harness.database
    done = flows.value.delay("done" + BIG)
    flows.work()
    waiting = flows.value.apply_async(("waiting" + BIG,), countdown=600)
    chord([flows.value.si(1).set(countdown=600)], flows.value.si("body" + BIG)).delay()
    database["trigger_effects"].delete_one({"event_id": done.id})
    before = set(chunks(app, mongo_harness))
    assert app.outbox.store.maintenance.check_chunks(10) == 0
    database["chunks"].update_many({}, {"$set": {"check_at": app.outbox.store.maintenance.now() - timedelta(1)}})
    repair_undrained(app.outbox.store, app.outbox.runtime)
    after = set(chunks(app, mongo_harness))
    assert (len(before - after), set(flows.row(waiting)["chunks"]) < after) == (1, True)
    assert app.outbox.store.maintenance.check_chunks(10) == 0


@pytest.mark.long
def test_a_missing_chunk_is_waited_for_and_then_reported(timed, kit):
    result = timed.value.delay(BIG)
    kit.outbox.twin.database["chunks"].delete_one({"_id": timed.row(result)["chunks"][0]})
    kit.run_for("5m")
    assert state(timed, result.id) == "scheduled"
    kit.run_for("10m")
    assert "missing from the collection" in kit.dead_letters[0].error


def test_workers_run_large_calls_and_drop_expired_ones(deploy):
    shop = deploy()
    shop.use_default_limits()
    early = shop.add.delay(BIG, "early")
    shop.worker()
    expired = shop.add.apply_async((BIG, "expired"), expires=-1)
    passed = (shop.add.s(BIG, "a") | shop.add.s("b")).apply_async(countdown=0.2)
    assert (early.get(30), passed.get(30)) == (BIG + "early", BIG + "ab")
    wait_until(lambda: shop.row(expired).get("outcome") == "expired")
    assert expired.state == "REVOKED"


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_chain_with_a_group_of_ten_thousand(deploy):
    shop = deploy()
    shop.use_default_limits()
    for name in ("one", "two"):
        shop.worker("-n", name)
    members = group(shop.add.si(number, 0) for number in range(10_000))
    result = (shop.add.si(0, 0) | members | shop.add.s([])).delay()
    wait_until(result.ready, 800)
    assert result.result == list(range(10_000))
