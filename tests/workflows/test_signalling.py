"""Signals, and the waits that take them."""

import asyncio
import contextvars
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest
from pymongo import AsyncMongoClient, MongoClient

from outbox_core import EffectNotFoundError, InvalidInputError, StepTimeoutError
from outbox_core.common.limits import Limits
from outbox_core.engine.store.announcing import Announcing, Inserted
from outbox_core.engine.workflows.store.inbox_mongo import Inboxes
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects
from outbox_core.testing import OutboxTest
from tests.tasks.canvas.shop import OPERATOR
from tests.tasks.flows import Flows
from tests.waiting import wait_until
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T13")


def collector(flows, count, timeout=None):
    return flows._task("collect", lambda self: [self.step.wait_for("item", timeout) for _ in range(count)])


def test_each_wait_takes_the_next_signal_of_its_name_whenever_that_was_sent(flows):
    outbox = flows.app.outbox
    result = collector(flows, 3).delay()
    outbox.signal(result.id, "item", {"n": 1}, signal_id=17)
    outbox.signal(result.id, "other", "ignored")
    flows.work()
    outbox.signal(result.id, "item", "repeated", signal_id="17")
    outbox.signal(result.id, "other", "ignored")
    flows.work()
    assert (result.ready(), flows.row(result)["claims"]) == (False, 1)
    outbox.signal(result.id, "item")
    outbox.signal(result.id, "item", "$3")
    flows.work()
    assert flows.result(result) == [{"n": 1}, None, "$3"]
    outbox.signal(result.id, "item", signal_id=17)  # A sender that retries gets no error.


def test_a_signal_that_arrives_during_the_run_that_begins_to_wait_is_noticed(flows):
    def flow(self):
        self.step.run("ask", flows.app.outbox.signal, self.request.id, "answer", 42)
        return self.step.wait_for("answer")

    result = flows.flow(flow).delay()
    flows.work()
    assert flows.result(result) == 42


def test_a_signal_does_not_shorten_a_sleep_or_a_retry(timed, kit):
    def flow(self):
        self.step.wait_for("go")
        if not self.request.retries:
            raise self.retry(countdown=60)
        self.step.sleep("nap", 60)

    result = timed.flow(flow).delay()
    for _ in range(2):
        kit.run_for(60)
        timed.app.outbox.signal(result.id, "go")
        kit.drain_and_run_all()
        timed.app.outbox.signal(result.id, "go")
        timed.app.outbox.signal(result.id, "nap")
        assert kit.drain_and_run_all() == []
    kit.run_for(60)
    assert result.successful()


def test_a_caught_timeout_is_kept_and_a_late_signal_goes_to_the_next_wait(timed, kit):
    def flow(self):
        try:
            return self.step.wait_for("approved", timeout=timedelta(days=7))
        except StepTimeoutError:
            self.step.run("remind", timed.do, "remind")
        return ["late", self.step.wait_for("approved")]

    result = timed.flow(flow).delay()
    kit.run_for(timedelta(days=7, seconds=-1))
    assert timed.runs == []
    kit.run_for(1)
    timed.app.outbox.signal(result.id, "approved", True)
    kit.drain_and_run_all()
    assert (timed.result(result), timed.ran("value")) == (["late", True], ["remind"])


def test_a_timeout_that_fails_the_task_starts_again_after_a_replay(timed, kit):
    result = collector(timed, 1, timeout=60).delay()
    kit.run_to_the_end()
    kit.assert_dead("collect", says="StepTimeoutError: no signal 'item' arrived in time")
    timed.app.outbox.replay_letters(timed.effect_id(result.id), **OPERATOR)
    kit.run_for(59)
    timed.app.outbox.signal(result.id, "item", 1)
    kit.drain_and_run_all()
    assert timed.result(result) == [1]


def test_a_signal_wins_against_a_timeout_that_the_run_has_not_raised_yet(timed, kit):
    def flow(self):
        if kit.now > started and not timed.runs:
            from_outside = contextvars.Context().run
            from_outside(timed.app.outbox.signal, self.request.id, "item", timed.do("just in time"), signal_id="once")
        return self.step.wait_for("item", 60)

    started = kit.now
    result = timed.flow(flow).delay()
    kit.run_to_the_end()
    assert timed.result(result) == "just in time"


@pytest.mark.long
def test_a_committed_signal_wins_against_a_timeout_even_before_its_delivery(timed, kit):
    outbox = timed.app.outbox
    result = collector(timed, 2, timeout=60).delay()
    kit.drain_and_run_all()
    outbox.pause_bot("outbox.signal", **OPERATOR)
    outbox.run_in_transaction("default", lambda _: outbox.signal(result.id, "item", "first"))
    outbox.signal(result.id, "item", "second")
    kit.run_for(90)
    assert not result.ready()
    outbox.resume_bot("outbox.signal", **OPERATOR)
    kit.drain_and_run_all()
    assert timed.result(result) == ["first", "second"]


def test_a_signal_is_sent_if_and_only_if_its_transaction_commits(flows):
    outbox = flows.app.outbox
    task = collector(flows, 2)

    def start(_transaction):
        result = task.delay()
        outbox.signal(result.id, "item", "with the call", signal_id="one")
        outbox.signal(result.id, "item", "repeated", signal_id="one")
        return result

    def abort(_transaction):
        outbox.signal(result.id, "item", "aborted")
        raise KeyError

    result = outbox.run_in_transaction("default", start)
    with suppress(KeyError):
        outbox.run_in_transaction("default", abort)
    flows.work()
    outbox.signal(result.id, "item", "last")
    flows.work()
    assert flows.result(result) == ["with the call", "last"]


def test_a_callers_open_transaction_does_not_lock_the_task(app, mongo_server):
    flows = Flows(app)
    result = collector(flows, 3).delay()

    async def send():
        async with (
            AsyncMongoClient(mongo_server.url) as client,
            client.start_session() as session,
            await session.start_transaction(),
        ):
            await app.outbox.asignal(result.id, "item", "awaited", session=session)

    with MongoClient(mongo_server.url) as client, client.start_session() as session, session.start_transaction():
        app.outbox.signal(result.id, "item", "second", session=session)
        app.outbox.signal(result.id, "item", "first")
        flows.work()
        assert flows.row(result)["steps"]["0"]["signal"] == 0
    asyncio.run(send())
    flows.work()
    assert flows.result(result) == ["first", "second", "awaited"]


def test_concurrent_senders_and_a_worker_lose_and_repeat_nothing(app):
    flows = Flows(app)
    result = collector(flows, 24).delay()
    with ThreadPoolExecutor(4) as senders:
        sent = [senders.submit(app.outbox.signal, result.id, "item", n // 2, signal_id=n // 2) for n in range(48)]
        wait_until(lambda: flows.work() or result.ready(), 60)
    assert [one.exception() for one in sent] == [None] * 48
    assert sorted(flows.result(result)) == list(range(24))


@pytest.mark.parametrize("has_id", [False, True])
def test_the_threads_of_a_process_do_not_race_to_signal_a_task(app, kit, monkeypatch, has_id):
    deliver = Inboxes.deliver
    monkeypatch.setattr(Inboxes, "deliver", lambda *args, **options: time.sleep(0.002) or deliver(*args, **options))
    flows = Flows(app)
    result = collector(flows, 16).delay()
    began = kit.now
    with ThreadPoolExecutor(8) as senders:
        assert all(
            senders.map(lambda n: app.outbox.signal(result.id, "item", n, signal_id=n if has_id else None), range(16))
        )
    assert kit.now == began  # The pause before a retry would have moved the clock.
    kit.drain_and_run_all()
    assert sorted(result.get()) == list(range(16))


def test_a_stalled_sender_does_not_stop_the_other_threads(app, monkeypatch):
    deliver = Inboxes.deliver

    def after_another_thread(*args):
        monkeypatch.setattr(Inboxes, "deliver", deliver)
        assert senders.submit(app.outbox.signal, result.id, "item", "other").result(timeout=30)
        return deliver(*args)

    monkeypatch.setattr(Inboxes, "deliver", after_another_thread)
    with ThreadPoolExecutor(1) as senders, OutboxTest(app=app, limits=Limits(op_timeout=timedelta(seconds=0.4))) as kit:
        result = collector(Flows(app), 2).delay()
        assert app.outbox.signal(result.id, "item", "stalled")
        kit.drain_and_run_all()
        assert result.get() == ["other", "stalled"]


def test_the_task_id_is_enough_unless_several_tenants_have_it(flows):
    outbox = flows.app.outbox
    task = collector(flows, 1)
    only = task.apply_async(tenant="acme")
    for tenant in ("acme", "globex"):
        task.apply_async(task_id="order-17", tenant=tenant)
    outbox.signal(only.id, "item", 1)
    with pytest.raises(InvalidInputError, match="name the tenant"):
        outbox.signal("order-17", "item")
    with pytest.raises(EffectNotFoundError):
        outbox.signal(only.id, "item", tenant="globex")
    outbox.signal("order-17", "item", tenant="globex")
    for tenant in ("acme", "globex"):
        flows.work(tenant)
    assert outbox.tenant("acme").part(MongoAdministeredEffects).counts() == {"done:delivered": 1, "pending": 1}
    assert outbox.tenant("globex").part(MongoAdministeredEffects).counts() == {"done:delivered": 1}


def test_a_revoked_task_refuses_a_new_signal_before_a_worker_has_ended_it(flows):
    outbox = flows.app.outbox
    waiting = collector(flows, 2).delay()
    outbox.signal(waiting.id, "item", signal_id="first")
    flows.work()
    outbox.revoke(waiting.id)
    assert outbox.signal(waiting.id, "item", signal_id="first") is True
    with pytest.raises(InvalidInputError, match="has been cancelled"):
        outbox.signal(waiting.id, "item", signal_id="second")


def test_a_task_that_has_succeeded_although_it_was_revoked_is_not_said_to_be_cancelled(flows):
    service = Service(flows)
    service.start(lambda _step: None)
    service.edit({"$set": {"revoked": True}})  # As a revocation does that arrives just before the outcome.
    assert service.state == "succeeded"
    with pytest.raises(InvalidInputError, match="has finished"):
        service.signal("item")


def test_a_task_that_signals_a_revoked_call_is_told_without_failing(flows):
    outbox = flows.app.outbox

    @flows.app.task(name="reporter", shared=False)
    def reporter():
        outbox.revoke("caller")
        flows.do(outbox.signal("caller", "note"))

    @flows.app.task(name="caller", bind=True, shared=False)
    def caller(self):
        self.step.call("report", reporter.s())

    caller.apply_async(task_id="caller")
    flows.work()
    assert flows.ran("value") == [False]


def test_bad_signals_are_refused(flows):
    outbox = flows.app.outbox
    finished = flows.value.delay(1)
    waiting = collector(flows, 1).delay()
    flows.work()
    with pytest.raises(EffectNotFoundError, match="there is no task nobody"):
        outbox.signal("nobody", "item")
    refused = {
        "has finished": (finished.id, "item"),
        "task_id": (waiting, "item"),
        "a signal's name": (waiting.id, ""),
        "the signal's value": (waiting.id, "item", object()),
        "the limit is 262144": (waiting.id, "item", "x" * 300_000),
    }
    for says, arguments in refused.items():
        with pytest.raises(InvalidInputError, match=says):
            outbox.signal(*arguments)
    assert "received" not in flows.row(waiting)


def test_a_task_has_at_most_two_mebibytes_of_signals_in_its_document(flows):
    waiting = collector(flows, 1).delay()
    assert [flows.app.outbox.signal(waiting.id, "other", "x" * 250_000) for _ in range(9)] == [*[True] * 8, None]
    flows.work()
    assert len(flows.row(waiting)["signals"]) == 8


def test_a_worker_is_notified_when_a_signal_makes_a_task_due(app, mongo_harness):
    flows = Flows(app)
    result = collector(flows, 1).apply_async(queue="mail", tenant="acme")
    app.outbox.run_slice("acme", queue="mail")
    stream = Announcing(mongo_harness.database, timedelta(seconds=1)).watch_effects(["mail"])
    next(stream)
    app.outbox.signal(result.id, "other")
    app.outbox.signal(result.id, "item")
    seen = []
    deadline = time.monotonic() + 20
    while not seen and time.monotonic() < deadline:
        seen += next(stream)
    stream.close()
    assert seen == [Inserted("acme", "mail", effect_id=f"acme|#task|{result.id}")]


def test_a_committed_signal_is_kept_as_a_failed_call_if_its_task_is_gone(flows):
    outbox = flows.app.outbox
    result = collector(flows, 1).delay()
    outbox.run_in_transaction("default", lambda _: outbox.signal(result.id, "item", "first"))
    outbox.store.database["trigger_effects"].delete_one({"_id": flows.effect_id(result.id)})
    flows.work()
    (failed,) = outbox.find_tasks(state="failed").page().tasks
    assert failed.name == "outbox.signal"
    assert f"there is no task {result.id} to take the signal 'item'" in failed.error
