"""Chords, replacements, maps and ordinary follow-on tasks, on both stores."""

from contextlib import ExitStack, closing
from datetime import timedelta
from uuid import uuid4

import pytest
from celery import Celery, Task, chord, group
from celery.exceptions import ChordError, Reject
from pymongo import MongoClient

from outbox_core import DurableTask, StrictModeError, install
from outbox_core.errors import DefinitiveError
from outbox_core.testing import OutboxTest
from tests.tasks.canvas.shop import OPERATOR, Shop
from tests.tasks.deployment import published

pytestmark = pytest.mark.promise("T10")


@pytest.fixture(params=["memory", "mongo"])
def shop(request, app):
    with ExitStack() as stack:
        if request.param == "memory":
            stack.enter_context(OutboxTest(app=app, bots={}))
        yield Shop(app)


def test_the_body_gets_the_results_in_order_once(shop):
    result = chord((shop.value.s(number).set(priority=number % 3) for number in range(30)), shop.total.s()).delay()
    shop.work()
    assert shop.ran("total") == [result.get(1)] == [list(range(30))]
    assert shop.unfinished() == {}


def test_nested_and_empty_chords(shop):
    value, total = shop.value, shop.total
    inner = chord([value.s(1), value.s(2)], total.s())
    header = [inner, value.s(0) | group(value.s(3), value.s(4)), chord([], total.s()), value.s(0) | value.s(5)]
    result = (chord(header, total.s()) | total.s()).delay()
    shop.work()
    assert result.get(1) == [[1, 2], [3, 4], [], 5]


def test_ordinary_and_durable_tasks_mix_and_keep_the_tenant(shop):
    header = [shop.plain.s(1), shop.value.s(2), shop.plain.s(0) | shop.value.s(3), shop.value.s(0) | shop.plain.s(4)]
    result = (chord(header, shop.plain.s(5)) | shop.total.s()).apply_async(tenant="acme")
    assert published(shop.app) == []
    shop.work("acme")
    assert (result.get(1), sorted(shop.ran("value"))) == (5, [0, 0, 1, 2, 3, 4, 5])
    assert list(shop.app.outbox.tenants()) == ["acme"]


def test_an_ordinary_task_is_published_only_after_the_outcome_before_it(shop):
    shop.broken.add("first")
    (shop.value.s("first") | shop.plain.s("second")).on_error(shop.plain.si("told")).delay()
    shop.work()
    assert shop.ran("value") == ["told"]


def test_an_ordinary_task_is_not_published_while_the_task_before_it_can_still_be_lost(shop):
    seen = []
    first = shop._task("first", lambda _: 1, after_return=lambda *_: seen.append(published(shop.app)))
    (first.s() | shop.plain.s()).delay()
    shop.work()
    assert (seen, shop.ran("value")) == ([[]], [1])


def test_a_failed_member_fails_the_chord_once_and_a_replay_finishes_it(shop):
    shop.broken |= {1, 2}
    members = [shop.value.s(number).set(task_id=f"m{number}") for number in range(3)]
    result = chord(members, shop.total.s().on_error(shop.errback.s())).delay()
    shop.work()
    with pytest.raises(ChordError, match=r"Dependency m1 raised OSError\('1 is down'\)"):
        shop.app.AsyncResult(result.id).get(1)
    shop.broken.clear()
    for task_id in ("m1", "m2"):
        assert shop.ran("total") == []
        shop.app.outbox.replay_letters(shop.effect_id(task_id), **OPERATOR)
        shop.work()
    assert (shop.ran("total"), shop.ran("errback")) == ([[0, 1, 2]], [result.id])
    assert shop.app.AsyncResult(result.id).state == "SUCCESS"


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
def test_the_error_link_of_nested_chords_is_called_once(shop):
    shop.broken.add(1)
    outer = chord([shop.value.s(0), chord([shop.value.s(1)], shop.total.s())], shop.total.s())
    outer.link_error(shop.errback.s())
    result = outer.delay()
    shop.work()
    assert (shop.ran("errback"), result.state) == ([result.id], "FAILURE")


def test_a_member_whose_id_is_taken_fails_its_chord_but_a_repeated_chord_runs_once(shop):
    shop.value.apply_async((0,), task_id="taken")
    failing = chord([shop.value.s(1).set(task_id="taken")], shop.total.s().on_error(shop.errback.s())).delay()
    frozen = chord(group(shop.value.s(2)), shop.total.s().on_error(shop.errback.s()))
    frozen.freeze()
    for _ in range(2):
        frozen.delay()
    shop.work()
    assert (shop.ran("errback"), shop.ran("total")) == ([failing.id], [[2]])


@pytest.mark.parametrize("forgotten", [False, True])
def test_a_follow_on_with_the_id_of_a_dead_letter_fails_its_canvas_once(shop, forgotten):
    shop.broken.add("bad")
    dead = shop.value.apply_async(("bad",), task_id=f"dead-{uuid4()}")
    shop.work()
    if forgotten:
        dead.forget()
    step = shop.value.s("again").set(task_id=dead.id).on_error(shop.errback.s())
    assert step.delay().duplicate
    result = (shop.value.s(1) | step | shop.value.s(2)).delay()
    outer = chord([shop.value.s(3) | step | shop.value.s(4)], shop.total.s().on_error(shop.errback.s())).delay()
    shop.work()
    assert result.state == outer.state == "FAILURE"
    assert type(result.result) is (DefinitiveError if forgotten else OSError)
    assert "bad is down" in str(result.result)
    assert sorted(shop.ran("errback")) == sorted([dead.id, dead.id, outer.id])
    # The three calls with the dead letter's id have other arguments, so they are kept too.
    assert (sorted(shop.ran("value")), shop.unfinished()) == ([1, 3], {"failed": 4})


@pytest.mark.long_variants
@pytest.mark.parametrize("how", ["cancel", "revoke", "expire", "reject", "fail"])
def test_a_member_whose_first_step_never_succeeds_ends_every_chord_around_it(shop, how):
    def reject(_task):
        raise Reject("no", requeue=False)

    first = shop._task("reject", reject).s() if how == "reject" else shop.value.s("first")
    first.set(task_id="first", expires=-1 if how == "expire" else None)
    shop.broken.add("first")
    inner = chord([first | shop.value.s(1), shop.value.s(2)], shop.total.s())
    result = chord([inner, shop.value.s(3)], shop.total.s().on_error(shop.errback.s())).delay()
    if how == "cancel":
        assert shop.app.outbox.cancel(shop.effect_id("first"), **OPERATOR)
    if how == "revoke":
        assert shop.app.outbox.revoke("first")
    shop.work()
    assert (result.state, shop.ran("errback"), shop.ran("total")) == ("FAILURE", [result.id], [])


def test_discarding_a_member_that_the_store_dead_lettered_ends_its_chord(app, mongo_harness):
    shop = Shop(app)
    result = chord([shop.value.s(1).set(task_id="m"), shop.value.s(2)], shop.total.s()).delay()
    mongo_harness.change("trigger_effects", shop.effect_id("m"), retries="damaged")
    shop.work()
    assert (result.state, shop.unfinished()) == ("PENDING", {"failed": 1})
    app.outbox.discard_letters(shop.effect_id("m"), **OPERATOR)
    shop.work()
    assert result.state == "FAILURE"


@pytest.mark.parametrize("commits", [True, False])
def test_a_chord_commits_or_aborts_with_the_callers_transaction(app, mongo_server, mongo_harness, commits):
    shop = Shop(app)
    with MongoClient(mongo_server.url) as client, client.start_session() as session:
        session.start_transaction()
        chord([shop.value.s(1), shop.plain.s(2)], shop.total.s()).apply_async(session=session)
        shop.work()
        assert shop.runs == []
        (session.commit_transaction if commits else session.abort_transaction)()
    shop.work()
    assert shop.ran("total") == ([[1, 2]] if commits else [])
    assert len(mongo_harness.raw("chords")) == (3 if commits else 0)


def test_a_chord_whose_members_cannot_be_stored_leaves_nothing(app, mongo_harness, monkeypatch):
    shop = Shop(app)
    monkeypatch.setattr("outbox_core.engine.store.effects.task_document", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        chord([shop.value.s(1)], shop.total.s()).delay()
    assert mongo_harness.raw("chords") == []


@pytest.mark.parametrize("backend", [None, "down"])
def test_a_chord_needs_no_result_backend(app, backend, monkeypatch):
    other = Celery(
        "bare", broker="memory://", backend=backend and "cache+memory://", task_cls=DurableTask, set_as_current=False
    )
    with closing(install(other, app.outbox.settings)):
        if backend:
            monkeypatch.setattr(other.backend, "client", None)
        shop = Shop(other)
        shop.broken.add(4)
        (shop.value.s(0) | group(shop.value.s(1), shop.value.s(2)) | shop.total.s()).delay()
        chord([shop.value.s(4) | shop.value.s(5)], shop.total.s().on_error(shop.errback.s())).delay()
        shop.work()
    assert (shop.ran("total"), len(shop.ran("errback"))) == ([[1, 2]], 1)


def test_large_results_reach_the_body_and_its_retry_by_reference(shop):
    def measure(task, values):
        if not task.request.retries:
            raise task.retry(countdown=0)
        return sum(map(len, values))

    big = shop._task("big", lambda _: "x" * 100_000)
    durable = chord([big.s() for _ in range(5)], shop._task("measure", measure).s()).delay()
    ordinary = chord([big.s() for _ in range(5)], shop._task("count", lambda _, v: len(v), base=Task).s()).delay()
    shop.work()
    assert (durable.get(1), ordinary.get(1)) == (500_000, 5)


@pytest.mark.parametrize("lazy", [False, True])
def test_a_member_adds_another(shop, lazy):
    def add(task):
        added = task.add_to_chord(shop.value.s("added"), lazy=lazy)
        if lazy:
            added.delay()
        return "adder"

    result = chord([shop._task("add", add).s(), shop.value.s(1)], shop.total.s()).delay()
    shop.work()
    assert shop.ran("total") == [result.get(1)] == [["adder", 1, "added"]]


def test_a_chords_documents_expire_after_its_end_and_not_before(app):
    with OutboxTest(app=app, bots={}) as test:
        shop = Shop(app)
        chord([shop.value.s(1), shop.value.s(2).set(countdown=200 * 86_400)], shop.total.s()).delay()
        test.run_to_the_end(within=timedelta(days=201))
        assert shop.ran("total") == [[1, 2]]
        test.advance(timedelta(days=8))
        shop.value.delay(3)
        assert not test.outbox.twin.storage.documents("chords")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("replacement", "expected"),
    [
        (lambda shop: shop.value.s(1), 1),
        (lambda shop: shop.plain.s(1), 1),
        (lambda shop: shop.become.s(shop.become.s(shop.value.s(1))), 1),
        (lambda shop: shop.plain.s(0) | shop.value.s(1), 1),
        (lambda shop: group(shop.value.s(1), shop.plain.s(2)), [1, 2]),
        (lambda shop: chord([shop.value.s(1)], shop.total.s()), [1]),
    ],
)
def test_a_replacement_takes_over_the_id_the_chain_and_the_chord(shop, replacement, expected):
    alone = shop.become.delay(replacement(shop))
    member = shop.become.s(replacement(shop)) | shop.total.s()
    around = chord([member, shop.become.s(replacement(shop))], shop.total.s()).delay()
    shop.work()
    assert (alone.get(1), around.get(1), shop.unfinished()) == (expected, [expected, expected], {})


def test_a_caller_cannot_take_over_a_replaced_id(shop):
    shop.become.apply_async((shop.value.s(0).set(countdown=600) | shop.value.s(1),), task_id="once")
    shop.work()
    with pytest.raises(StrictModeError, match="reused-id"):
        shop.value.apply_async((2,), task_id="once")
    install(shop.app, allow=["reused-id"])
    assert shop.value.apply_async((2,), task_id="once").duplicate


def test_a_replaced_task_passes_on_its_ordering_key(shop):
    shop.become.apply_async((shop.value.s(1),), ordering_key="k")
    shop.value.apply_async((2,), ordering_key="k")
    for _ in range(2):
        shop.app.outbox.tenant("default").effects.unblock()
        shop.work()
    assert shop.ran("value") == [1, 2]


def test_a_replacement_with_the_ordering_key_runs_before_the_stored_calls(shop):
    shop.become.apply_async((shop.value.s(1).set(ordering_key="k"),), ordering_key="k")
    shop.value.apply_async((2,), ordering_key="k")
    for _ in range(3):
        shop.app.outbox.tenant("default").effects.unblock()
        shop.work()
    assert shop.ran("value") == [1, 2]


def test_maps_of_a_durable_task_are_stored(shop):
    value = shop.value
    results = [value.map([1, 2]).delay(), value.starmap([(0, 3)]).delay(), value.chunks([(4,), (5,), (6,)], 2).delay()]
    assert published(shop.app) == []
    shop.work()
    assert [result.get(1) for result in results] == [[1, 2], [3], [[4, 5], [6]]]


def test_the_outboxs_own_tasks_refuse_a_message_from_the_broker(shop):
    shop.app.amqp.send_task_message(
        shop.app.producer_pool.acquire(),
        "outbox.map",
        shop.app.amqp.as_task_v2("forged", "outbox.map", (), {"task": shop.value.s(), "it": [1]}),
    )
    shop.work()
    assert shop.runs == []
