"""An id that is reused for a task, event or signal of another name."""

import asyncio
from contextlib import contextmanager

import pytest
from celery import group
from pymongo import AsyncMongoClient, MongoClient

from outbox_core import OutboxWarning, StrictModeError, install
from outbox_core.engine.keys.staged import RELAY, StagedKey
from outbox_core.events.model import Event
from outbox_core.tasks.sending.staged_calls import relay_staged
from tests.tasks.conftest import app, flows, kit  # noqa: F401 - fixtures
from tests.tasks.flows import Flows

# ruff: noqa: F811 - the imported fixtures are parameters


def send_task(flows, name, **options):
    getattr(flows, name).apply_async((name,), task_id="order-17", **options)


def send_event(flows, name, **options):
    flows.app.outbox.publish(name, event_id="order-17", **options)


def send_signal(flows, name, **options):
    flows.app.outbox.signal("listener", name, signal_id="order-17", **options)


each_kind = pytest.mark.parametrize("send", [send_task, send_event, send_signal])


def start(flows, **options):
    install(flows.app, **options)
    flows.flow(lambda task: task.step.wait_for("never")).apply_async(task_id="listener")
    return flows


@pytest.fixture
def strict(app):
    return start(Flows(app), strict=True)


@pytest.fixture
def begin(mongo_server):
    with MongoClient(mongo_server.url) as client:

        @contextmanager
        def transaction():
            with client.start_session() as session, session.start_transaction():
                yield session

        yield transaction


def failures(flows):
    return [
        (task.name, flows.app.outbox.task(task.task_id).traceback)
        for task in flows.app.outbox.find_tasks(state="failed")
    ]


def event_types(flows, tenant="default"):
    return [
        event.attributes.type
        for event in flows.app.outbox.tenant(tenant).log.read_after(0, 20)
        if isinstance(event, Event)
    ]


@each_kind
def test_reused_id_fires_as_a_warning(flows, send):
    send(start(flows), "value")
    with pytest.warns(OutboxWarning, match=r"'total' has the \w+_id of 'value'.*\[reused-id:total\]"):
        send(flows, "total")


@each_kind
@pytest.mark.quick
def test_reused_id_fires_with_strict(flows, send):
    send(start(flows, strict=True), "value")
    with pytest.raises(StrictModeError, match="reused-id:total"):
        send(flows, "total")


@each_kind
def test_reused_id_passes_for_a_repetition_and_with_allow(flows, send):
    start(flows, strict=True, allow=["reused-id:total"])
    for name in ("value", "value", "total"):
        send(flows, name)


def test_reused_id_passes_in_another_tenant_and_after_a_replacement(flows):
    start(flows, strict=True)
    send_task(flows, "total", tenant="acme")
    for _ in range(2):
        flows.become.apply_async((flows.value.s(1),), task_id="order-17")
        flows.work()
    assert flows.ran("value") == [1]


def test_reused_id_fires_for_a_signal_that_a_replaced_task_has_taken(flows):
    def listen(task):
        task.step.wait_for("value")
        return task.replace(flows.value.s(1).set(countdown=600))

    install(flows.app, strict=True)
    flows.flow(listen).apply_async(task_id="listener")
    send_signal(flows, "value")
    flows.work()
    send_signal(flows, "value")
    with pytest.raises(StrictModeError):
        send_signal(flows, "total")


@each_kind
def test_a_batch_stores_its_other_work_once(flows, send):
    outbox = start(flows, strict=True).app.outbox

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


def test_a_batch_reports_a_tasks_id_after_an_events_id(flows):
    outbox = start(flows).app.outbox
    with pytest.warns(OutboxWarning) as caught, outbox.batch():  # noqa: PT031 - the block's end warns
        for name in ("value", "total"):
            send_task(flows, name)
            send_event(flows, name)
    assert sorted(str(one.message).split()[1] for one in caught) == ["event", "task"]


def test_a_batch_keeps_its_calls_when_a_check_refuses_the_whole_write(strict, monkeypatch):
    outbox = strict.app.outbox
    block = outbox.batch()

    def refuse(*_):
        raise StrictModeError("unverified-session")

    with block:
        strict.value.delay("kept")
        with monkeypatch.context() as patch:
            patch.setattr(outbox, "_store_tasks", refuse)
            with pytest.raises(StrictModeError):
                block.flush()
    strict.work()
    assert strict.ran("value") == ["kept"]


def test_reused_id_fires_in_a_group(strict):
    with pytest.raises(StrictModeError):
        group(strict.value.s(1).set(task_id="one"), strict.total.s(2).set(task_id="one")).delay()


@pytest.mark.parametrize("send", [send_task, send_signal])
def test_reused_id_fires_in_a_transaction(strict, begin, send):
    with begin() as session:
        for _ in range(2):
            send(strict, "value", session=session)
        with pytest.raises(StrictModeError):
            send(strict, "total", session=session)


def test_reused_id_fires_in_an_asynchronous_transaction(strict, mongo_server):
    async def call():
        async with (
            AsyncMongoClient(mongo_server.url) as client,
            client.start_session() as session,
            await session.start_transaction(),
        ):
            await strict.total.aapply_async((1,), task_id="order-17", session=session)

    send_task(strict, "value")
    with pytest.raises(StrictModeError):
        asyncio.run(call())


@each_kind
def test_a_transactional_task_fails_and_commits_nothing(strict, send):
    def body(_task):
        strict.errback.delay("inside")
        send(strict, "total")

    send(strict, "value")
    strict.flow(body, transactional=True).delay()
    strict.work()
    ((name, traceback),) = failures(strict)
    assert (name, strict.ran("errback")) == ("body", [])
    assert "reused-id" in traceback


def test_a_staged_event_is_kept_as_a_failed_task(strict, begin):
    outbox = strict.app.outbox
    with begin() as session:
        for name in ("value", "total"):
            send_event(strict, name, session=session)
        outbox.publish("later", session=session)
    relay_staged(outbox.store, outbox.runtime, [StagedKey("default")])
    strict.work()
    ((name, traceback),) = failures(strict)
    assert (name, "reused-id:total" in traceback, event_types(strict)) == (RELAY, True, ["value", "later"])


def test_a_signal_that_is_overtaken_before_its_commit_is_kept_as_a_failed_task(strict, begin):
    with begin() as session:
        send_signal(strict, "total", session=session)
        send_signal(strict, "value")
    strict.work()
    ((name, traceback),) = failures(strict)
    assert (name, "reused-id:total" in traceback) == ("outbox.signal", True)
