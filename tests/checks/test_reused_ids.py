"""An id that is reused for a task, event or signal of another name."""

import asyncio
from contextlib import contextmanager

import pytest
from celery import group
from pymongo import AsyncMongoClient, MongoClient

from outbox_core import StrictModeError
from outbox_core.engine.keys.staged import RELAY, StagedKey
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog
from outbox_core.tasks.sending.staged_calls import relay_staged
from tests.checks.reused_ids import each_kind, failures, send_event, send_signal, send_task, start
from tests.tasks.conftest import app, flows, kit  # noqa: F401 - fixtures
from tests.tasks.flows import Flows

# ruff: noqa: F811 - the imported fixtures are parameters


@pytest.fixture
def started(app):
    return start(Flows(app))


@pytest.fixture
def begin(mongo_server):
    with MongoClient(mongo_server.url) as client:

        @contextmanager
        def transaction():
            with client.start_session() as session, session.start_transaction():
                yield session

        yield transaction


def event_types(flows, tenant="default"):
    return [
        event.attributes.type
        for event in flows.app.outbox.tenant(tenant).part(MongoEventLog).read_after(0, 20)
        if isinstance(event, Event)
    ]


@each_kind
@pytest.mark.quick
def test_reused_id_fires(flows, send):
    send(start(flows), "value")
    with pytest.raises(StrictModeError, match=r"'total' has the \w+_id of 'value'.*\[reused-id:total\]"):
        send(flows, "total")


@each_kind
def test_reused_id_passes_for_a_repetition_and_with_allow(flows, send):
    start(flows, allow=["reused-id:total"])
    for name in ("value", "value", "total"):
        send(flows, name)


def test_reused_id_passes_in_another_tenant_and_after_a_replacement(flows):
    start(flows)
    send_task(flows, "total", tenant="acme")
    for _ in range(2):
        flows.become.apply_async((flows.value.s(1),), task_id="order-17")
        flows.work()
    assert flows.ran("value") == [1]


def test_reused_id_fires_for_a_signal_that_a_replaced_task_has_taken(flows):
    def listen(task):
        task.step.wait_for("value")
        return task.replace(flows.value.s(1).set(countdown=600))

    flows.flow(listen).apply_async(task_id="listener")
    send_signal(flows, "value")
    flows.work()
    send_signal(flows, "value")
    with pytest.raises(StrictModeError):
        send_signal(flows, "total")


@each_kind
def test_a_batch_stores_its_other_work_once(flows, send):
    outbox = start(flows).app.outbox

    def send_batch():
        with outbox.batch():
            send(flows, "value")
            flows.errback.delay("before")
            outbox.publish("first")
            outbox.publish("second", tenant="acme")
            send(flows, "total")

    with pytest.raises(StrictModeError):
        send_batch()
    flows.work()
    assert (flows.ran("errback"), event_types(flows)[-1], event_types(flows, "acme")) == (
        ["before"],
        "first",
        ["second"],
    )


def test_a_batched_signal_with_the_id_of_a_waiting_one_is_kept_as_a_failed_call(flows):
    outbox = start(flows).app.outbox
    outbox.run_in_transaction("default", lambda _: send_signal(flows, "value"))
    with outbox.batch():
        outbox.signal("listener", "first")
        send_signal(flows, "total")
    flows.work()
    assert ["signal_id of 'value'" in task.error for task in outbox.find_tasks(state="failed")] == [True]


def test_a_batch_stores_its_tasks_although_it_refuses_an_events_id(flows):
    outbox = start(flows).app.outbox
    with pytest.raises(StrictModeError, match="reused-id:total"), outbox.batch():  # noqa: PT012 - the block's end raises
        for name in ("value", "total"):
            send_task(flows, name)
            send_event(flows, name)
    flows.work()
    assert (flows.ran("value"), flows.ran("total"), event_types(flows)) == (["value"], [], ["value"])


def test_a_batch_keeps_its_calls_when_a_check_refuses_the_whole_write(started, monkeypatch):
    outbox = started.app.outbox
    block = outbox.batch()

    def refuse(*_):
        raise StrictModeError("unverified-session")

    with block:
        started.value.delay("kept")
        with monkeypatch.context() as patch:
            patch.setattr(outbox, "_store_tasks", refuse)
            with pytest.raises(StrictModeError):
                block.flush()
    started.work()
    assert started.ran("value") == ["kept"]


def test_reused_id_fires_in_a_group(started):
    with pytest.raises(StrictModeError):
        group(started.value.s(1).set(task_id="one"), started.total.s(2).set(task_id="one")).delay()


@pytest.mark.parametrize("send", [send_task, send_signal])
def test_reused_id_fires_in_a_transaction(started, begin, send):
    with begin() as session:
        for _ in range(2):
            send(started, "value", session=session)
        with pytest.raises(StrictModeError):
            send(started, "total", session=session)


def test_reused_id_fires_in_an_asynchronous_transaction(started, mongo_server):
    async def call():
        async with (
            AsyncMongoClient(mongo_server.url) as client,
            client.start_session() as session,
            await session.start_transaction(),
        ):
            await started.total.aapply_async((1,), task_id="order-17", session=session)

    send_task(started, "value")
    with pytest.raises(StrictModeError):
        asyncio.run(call())


@each_kind
def test_a_transactional_task_fails_and_commits_nothing(started, send):
    def body(_task):
        started.errback.delay("inside")
        send(started, "total")

    send(started, "value")
    started.flow(body, transactional=True).delay()
    started.work()
    ((name, traceback),) = failures(started)
    assert (name, started.ran("errback")) == ("body", [])
    assert "reused-id" in traceback


def test_a_staged_event_is_kept_as_a_failed_task(started, begin):
    outbox = started.app.outbox
    with begin() as session:
        for name in ("value", "total"):
            send_event(started, name, session=session)
        outbox.publish("later", session=session)
    relay_staged(outbox.store, outbox.runtime, [StagedKey("default")])
    started.work()
    ((name, traceback),) = failures(started)
    assert (name, "reused-id:total" in traceback, event_types(started)) == (RELAY, True, ["value", "later"])


def test_a_signal_that_is_overtaken_before_its_commit_is_kept_as_a_failed_task(started, begin):
    with begin() as session:
        send_signal(started, "total", session=session)
        send_signal(started, "value")
    started.work()
    ((name, traceback),) = failures(started)
    assert (name, "reused-id:total" in traceback) == ("outbox.signal", True)
