"""The result backend "outbox", on both stores and with real workers."""

import contextvars
import os
import signal
from contextlib import ExitStack
from datetime import timedelta

import pytest
from celery import Celery, chord, group, states
from celery.exceptions import ChordError, Ignore, TaskRevokedError, TimeLimitExceeded
from celery.exceptions import TimeoutError as ResultTimeoutError
from kombu.exceptions import EncodeError

from outbox_core.common.limits import MAX_CALL_BYTES, MAX_TASK_RESULT_BYTES
from outbox_core.errors import ConfigurationError, InvalidInputError, TransientError
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.tasks.store.results import MongoResults
from outbox_core.testing import OutboxTest
from tests.tasks.canvas.shop import OPERATOR, Shop
from tests.tasks.deployment import pids
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("T11")


@pytest.fixture(params=["memory", "mongo"])
def shop(request, app):
    app.backend_cls = None
    app.conf.result_backend = "outbox"
    vars(app._local).pop("backend", None)
    with ExitStack() as stack:
        if request.param == "memory":
            stack.enter_context(OutboxTest(app=app, bots={}))
        yield Shop(app)


def row(shop, result, tenant="default"):
    return shop.app.outbox.tenant(tenant).part(MongoAdministeredEffects).get(f"{tenant}|#task|{result.id}")


def state(shop, result):
    return shop.app.AsyncResult(result.id).state


@pytest.mark.parametrize("transactional", [False, True])
def test_the_result_is_in_the_document_and_appears_only_with_the_outcome(shop, transactional):
    seen = []

    def report(task):
        seen.append(task.AsyncResult(task.request.id).state)
        task.update_state(state="PROGRESS", meta={"done": 3})
        seen.append(task.AsyncResult(task.request.id).info)
        return {"total": 7}

    def on_success(task, _value, task_id, *_):
        seen.append(task.AsyncResult(task_id).state)
        seen.append(contextvars.Context().run(lambda: task.AsyncResult(task_id).state))  # As any other process sees it.

    result = shop._task("report", report, transactional=transactional, on_success=on_success).delay()
    assert result.state == states.PENDING
    shop.work()
    assert seen[1:] == [{"done": 3}, states.SUCCESS, states.SUCCESS if transactional else "PROGRESS"]
    assert seen[0] == states.STARTED
    assert result.get(1) == {"total": 7}
    assert result.date_done is not None
    assert '"total": 7' in row(shop, result)["result"]
    assert row(shop, result)["claims"] == 1


@pytest.fixture
def reads(shop, monkeypatch):
    """The number of ids or keys in each read of the store."""
    sizes = []
    store = type(shop.app.outbox.store.part(MongoResults))
    for method in (store.tasks, store.values):

        def read(self, wanted, *args, original=method, **options):
            sizes.append(len(wanted))
            return original(self, wanted, *args, **options)

        monkeypatch.setattr(store, method.__name__, read)
    return sizes


def test_getting_a_finished_result_takes_one_read(shop, reads):
    result = shop.value.delay("one")
    shop.work()
    reads.clear()
    result.get(1)
    assert reads == [1]


@pytest.mark.parametrize(
    ("method", "before", "after"),
    [
        ("ready", False, True),
        ("waiting", True, False),
        ("successful", False, False),
        ("failed", False, True),
        ("completed_count", 0, 11),
    ],
)
def test_a_group_reads_the_states_of_its_members_together(shop, reads, method, before, after):
    shop.broken.add("11")
    ask = getattr(group(shop.value.s(str(number)) for number in range(12)).delay(), method)
    reads.clear()
    assert ask() == before
    assert len(reads) <= 6
    shop.work()
    reads.clear()
    assert ask() == after
    assert reads == [1, 10, 1]


def test_a_group_whose_first_member_waits_is_not_read_any_further(shop, reads):
    result = group(shop.value.s(str(number)) for number in range(12)).delay()
    reads.clear()
    assert not result.ready()
    assert reads == [1, 2]


def test_members_that_are_read_together_keep_their_tenants(shop):
    members = [shop.value.apply_async((name,), task_id="same", tenant=name) for name in ("acme", "globex")]
    shop.broken.add("globex")
    shop.work("acme")
    shop.work("globex")
    result = shop.app.GroupResult("all", [shop.app.AsyncResult("unknown"), *members])
    assert result.completed_count() == 1
    assert [one.state for one in result.results] == [states.PENDING, states.SUCCESS, states.FAILURE]


def test_a_failure_is_raised_and_a_replay_replaces_it(shop):
    shop.broken.add("mail")
    result = (shop.value.s("mail") | shop.value.s("next") | shop.plain.s("last")).delay()
    first = result.parent.parent
    shop.work()
    for one in (first, result.parent, result):
        with pytest.raises(OSError, match="mail is down"):
            shop.app.AsyncResult(one.id).get(1)
    assert "mail is down" in shop.app.AsyncResult(first.id).traceback
    shop.broken.clear()
    shop.app.outbox.replay_letters(shop.effect_id(first.id), **OPERATOR)
    assert state(shop, first) == states.PENDING
    shop.work()
    assert [shop.app.AsyncResult(one.id).get(1) for one in (first, result.parent, result)] == ["mail", "next", "last"]


def test_the_failure_of_later_steps_survives_an_outage_of_the_values(shop, monkeypatch):
    shop.broken.add("mail")
    result = (shop.value.s("mail") | shop.value.s("next")).delay()

    def unavailable(*_):
        raise TransientError("no primary")

    with monkeypatch.context() as patch:
        patch.setattr(type(shop.app.outbox.store.part(MongoResults)), "put", unavailable)
        shop.work()
    assert state(shop, result) == states.PENDING
    [waiting] = shop.app.outbox.tenant("default").part(MongoAdministeredEffects).list(state="pending")
    shop.app.outbox.run_now(waiting["_id"], **OPERATOR)
    shop.work()
    assert state(shop, result) == states.FAILURE


def test_a_waiting_retry_shows_its_cause_until_it_is_cancelled(shop):
    result = shop._task("again", lambda task: task.retry(exc=KeyError("k"), countdown=60)).delay()
    shop.work()
    assert (result.state, repr(result.info)) == (states.RETRY, "KeyError('k')")
    shop.app.outbox.cancel(shop.effect_id(result.id), **OPERATOR)
    with pytest.raises(TaskRevokedError, match="cancelled"):
        result.get(1)


def test_a_revoked_task_is_revoked_before_and_after_a_worker_drops_it(shop):
    result = shop.value.apply_async((1,), countdown=60)
    shop.app.outbox.revoke(result.id)
    assert state(shop, result) == states.REVOKED
    shop.work()
    assert (state(shop, result), shop.runs) == (states.REVOKED, [])


def test_an_ignored_result_is_not_stored_but_the_state_is_real(shop):
    result = shop.value.apply_async(("secret",), ignore_result=True)
    shop.work()
    assert "result" not in row(shop, result)
    assert (state(shop, result), shop.app.AsyncResult(result.id).result) == (states.SUCCESS, None)


@pytest.mark.parametrize("name", ["value", "plain"])
def test_forget_removes_the_result_and_keeps_the_task(shop, name):
    task = getattr(shop, name)
    result = task.delay("card 4242")
    shop.work()
    assert result.get(1) == "card 4242"
    result.forget()
    assert (result.state, result.result) == (states.PENDING, None)
    if name == "value":
        assert row(shop, result)["result"] == ""
        assert task.apply_async(("again",), task_id=result.id).duplicate is True


def test_a_task_that_ignores_itself_keeps_its_state_until_another_process_stores_one(shop):
    def hand_over(task):
        task.update_state(state="WAITING", meta="for the bank")
        raise Ignore

    result = shop._task("hand_over", hand_over).delay()
    shop.work()
    assert (result.state, result.info) == ("WAITING", "for the bank")
    shop.app.backend.mark_as_done(result.id, "paid")
    assert result.get(1) == "paid"


def test_a_state_that_the_sender_stores_shows_until_the_task_ends(shop):
    result = shop.value.delay(1)
    shop.app.backend.store_result(result.id, None, "SENT")
    assert result.state == "SENT"
    shop.work()
    assert result.get(1) == 1


@pytest.mark.parametrize("name", ["value", "plain"])
def test_a_replaced_task_has_the_result_of_its_replacement(shop, name):
    result = shop.become.delay(getattr(shop, name).s("new"))
    shop.work()
    assert result.get(1) == "new"


def test_a_replaced_task_whose_chain_has_ended_is_not_started_once_its_result_expires(app):
    app.backend_cls = None
    app.conf.result_backend = "outbox"
    vars(app._local).pop("backend", None)
    with OutboxTest(app=app, bots={}) as kit:
        shop = Shop(app)
        shop.broken.add("sold out")
        order = shop._task("order", lambda _, what: shop._value(None, what), throws=(OSError,))
        result = shop._task("start", lambda self: self.replace(order.si("sold out") | shop.value.si(1))).delay()
        kit.run_for("1h")
        assert state(shop, result) == "FAILURE"
        kit.run_for("2d")
        assert state(shop, result) == "PENDING"


def test_groups_and_chords_of_both_kinds(shop):
    members = group(shop.value.s(1), shop.plain.s(2)).delay()
    members.save()
    total = chord([shop.value.s(3), shop.plain.s(4)], shop.total.s()).delay()
    shop.broken.add(5)
    failed = chord([shop.value.s(5)], shop.total.s()).delay()
    shop.work()
    assert shop.app.GroupResult.restore(members.id).get(1) == [1, 2]
    assert total.get(1) == [3, 4]
    with pytest.raises(ChordError, match="5 is down"):
        shop.app.AsyncResult(failed.id).get(1)
    members.delete()
    assert shop.app.GroupResult.restore(members.id) is None


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("value", "says"), [(object, "not JSON serializable"), (lambda: "x" * 2 * MAX_CALL_BYTES, "return an id")]
)
def test_a_result_that_cannot_be_stored_is_an_error_and_the_task_is_not_repeated(shop, value, says):
    result = shop._task("odd", lambda _: value()).delay()
    shop.work()
    with pytest.raises(EncodeError, match=says):
        result.get(1)
    assert (row(shop, result)["claims"], shop.unfinished()) == (1, {})


@pytest.mark.long
def test_an_exception_that_is_too_large_is_shortened(shop):
    def fail(_task):
        raise ValueError("x" * MAX_TASK_RESULT_BYTES)

    result = shop._task("fail", fail).delay()
    shop.work()
    assert (result.state, "ValueError" in str(result.result)) == (states.FAILURE, True)


@pytest.mark.parametrize("settings", [{"result_serializer": "pickle"}, {"result_compression": "gzip"}])
def test_binary_results(app, work, settings):
    app.backend_cls = "outbox"
    app.conf.update(result_accept_content=["json", "pickle"], result_extended=True, **settings)
    vars(app._local).pop("backend", None)
    result = app.task(name="text")(lambda text: text * 2).delay("é")
    work()
    assert (result.get(1), result.name, list(result.args)) == ("éé", "text", ["é"])


def test_tenants_with_the_same_task_id_have_their_own_results(shop):
    results = [shop.value.apply_async((tenant,), task_id="order-17", tenant=tenant) for tenant in ("acme", "globex")]
    only = shop.value.apply_async(("only",), tenant="acme")
    shop.work("acme")
    assert [result.state for result in results] == [states.SUCCESS, states.PENDING]
    shop.work("globex")
    assert [result.get(1) for result in results] == ["acme", "globex"]
    assert shop.app.AsyncResult(only.id).get(1) == "only"
    with pytest.raises(InvalidInputError, match="for_tenant"):
        shop.app.AsyncResult("order-17").get(1)


def test_waiting_times_out_and_outlasts_a_store_error(shop, monkeypatch):
    result = shop.value.delay(1)
    with pytest.raises(ResultTimeoutError):
        result.get(0.03)
    shop.work()

    def unavailable(*_):
        monkeypatch.undo()
        raise TransientError("no primary")

    monkeypatch.setattr(type(shop.app.outbox.store.part(MongoResults)), "tasks", unavailable)
    messages = []
    assert result.get(5, on_message=messages.append) == 1
    assert [(one["task_id"], one["status"]) for one in messages] == [(result.id, states.SUCCESS)]


def test_a_run_that_lost_its_claim_changes_neither_the_result_nor_the_progress(app):
    app.backend_cls = "outbox"
    seen = []

    @app.task(name="slow", bind=True)
    def slow(task):
        if seen:
            return "second"
        seen.append("first")
        kit.advance(timedelta(hours=1))
        app.outbox.tenant("default").effects.reclaim()
        task.update_state(state="PROGRESS", meta="stale")
        seen.append(result.state)
        kit.outbox.run_slice("default")
        return "first"

    with OutboxTest(app=app, bots={}) as kit:
        result = slow.delay()
        kit.drain_and_run_all()
        assert (seen, result.get(1)) == (["first", states.PENDING], "second")


def test_an_ordinary_result_expires(app):
    app.backend_cls = "outbox"
    with OutboxTest(app=app, bots={}) as kit:
        app.backend.mark_as_done("plain", 1)
        kit.advance(timedelta(hours=23))
        assert app.AsyncResult("plain").state == states.SUCCESS
        kit.advance(timedelta(hours=1))
        assert app.AsyncResult("plain").state == states.PENDING


@pytest.mark.long
def test_results_survive_a_killed_process_and_a_flushed_broker(deploy):
    shop = deploy(backend="outbox")
    shop.worker()
    total = (shop.add.s(1, 2) | shop.add.s(3)).delay()
    slow = shop.sleep.delay(2)
    wait_until(lambda: pids(shop, slow), 30)
    assert slow.state == states.STARTED
    os.kill(pids(shop, slow)[0], signal.SIGKILL)
    shop.app.connection_for_write().default_channel.client.flushall()
    slow.get(60)
    assert (total.get(60), len(pids(shop, slow))) == (6, 2)
    with pytest.raises(TimeLimitExceeded):
        shop.sleep.apply_async((60,), time_limit=1).get(60)


@pytest.mark.long
def test_an_ordinary_chord_works_with_this_backend(deploy):
    shop = deploy(backend="outbox")
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from celery import Task\n@app.task(base=Task, name='plain')\ndef plain(value): return value\n")
    shop.worker()
    plain = shop.app.signature("plain")
    assert chord([plain.clone((1,)), plain.clone((2,))], plain).delay().get(60) == [1, 2]
    assert shop.database["trigger_effects"].count_documents({}) == 0


def test_without_install_the_backend_says_so():
    with pytest.raises(ConfigurationError, match=r"install\(app\)"):
        Celery(backend="outbox", set_as_current=False).AsyncResult("id").get(1)


@pytest.mark.long
def test_a_large_result_and_that_of_a_task_with_many_children_are_kept(shop):
    def fan_out(self):
        self.request.children.extend(shop.app.AsyncResult(f"{number:0120}") for number in range(40_000))
        return 17

    large = shop._task("large", lambda _: "x" * 2 * MAX_TASK_RESULT_BYTES).delay()
    parent = shop._task("fan_out", fan_out).delay()
    shop.work()
    assert (len(large.get(5)), parent.get(5)) == (2 * MAX_TASK_RESULT_BYTES, 17)
    assert len(row(shop, large)["result"]) < 1_000
    assert row(shop, large)["chunks"]
