"""A refusal that a workflow has caught outside its steps is raised again in later runs, and nothing is sent then."""

from contextlib import suppress
from functools import partial

import pytest
from celery import group

from outbox_core import AskRefusedError, EffectNotFoundError, InvalidInputError, NoReplyYetError
from outbox_core.errors import OutboxError, UnreachableError
from outbox_core.tasks.signals import api as signalling
from tests.workflows.releases import Service

pytestmark = pytest.mark.promise("T29")


@pytest.fixture
def service(timed):
    return Service(timed)


def start_queue(flows, *, reply=None):
    """Start the call "queue", which notes the value of each signal."""

    def queue(task):
        while signal := task.step.receive("next", "add", timeout="1d"):
            task.step.run("note", flows.do, signal.value)
            if reply:
                task.step.reply(signal, **reply)

    flows.flow(queue).apply_async(task_id="queue")


class Store:
    """Refuses every call and event until it is repaired."""

    def __init__(self, outbox, monkeypatch):
        self.is_repaired = False
        write = outbox._store_work

        def refusing(*args):
            if not self.is_repaired:
                raise InvalidInputError("refused")
            return write(*args)

        monkeypatch.setattr(outbox, "_store_work", refusing)


def in_batch(flows):
    with flows.app.outbox.batch():
        flows.value.delay("first")
        flows.value.delay("second")


SENDS = {
    "signal": lambda flows: flows.app.outbox.signal("queue", "add", 1),
    "ask": lambda flows: flows.app.outbox.ask("queue", "add", 1),
    "ask with an id": lambda flows: flows.app.outbox.ask("queue", "add", 1, signal_id="first"),
    "call": lambda flows: flows.value.delay("mail"),
    "group": lambda flows: group(flows.value.s("mail")).delay(),
    "event": lambda flows: flows.app.outbox.publish("mailed"),
    "batch": in_batch,
}
ASYNC_SENDS = {
    "signal": lambda flows: flows.app.outbox.asignal("queue", "add", 1),
    "ask": lambda flows: flows.app.outbox.aask("queue", "add", 1),
    "call": lambda flows: flows.value.adelay("mail"),
    "event": lambda flows: flows.app.outbox.apublish("mailed"),
}


def assert_stays_refused(service, kit, store, errors):
    store.is_repaired = True
    start_queue(service.flows, reply={"value": 1})
    kit.run_to_the_end()
    assert (service.state, service.done, kit.events()) == ("succeeded", [], [])
    assert errors == [errors[0]] * 3


@pytest.mark.parametrize("send", SENDS.values(), ids=SENDS)
def test_a_caught_refusal_is_raised_again(service, kit, monkeypatch, send):
    errors = []

    def code(step):
        try:
            send(service.flows)
        except OutboxError as error:
            errors.append(repr(error))
            step.sleep("backoff", "1m")
        step.sleep("pause", "1m")

    service.task.apply_async(task_id="one")
    store = Store(service.outbox, monkeypatch)
    service.release(code)
    service.flows.work()
    assert_stays_refused(service, kit, store, errors)


@pytest.mark.parametrize("send", ASYNC_SENDS.values(), ids=ASYNC_SENDS)
def test_an_async_workflow_gets_its_refusal_again(timed, kit, monkeypatch, send):
    service = Service(timed, is_async=True)
    errors = []

    async def code(step):
        try:
            await send(timed)
        except OutboxError as error:
            errors.append(repr(error))
            await step.sleep("backoff", "1m")
        await step.sleep("pause", "1m")

    service.task.apply_async(task_id="one")
    store = Store(service.outbox, monkeypatch)
    service.release(code)
    timed.work()
    assert_stays_refused(service, kit, store, errors)


def test_a_loop_can_send_a_refused_signal_again(service, kit):
    def code(step):
        while True:
            with suppress(EffectNotFoundError):
                service.outbox.signal("queue", "add", "tea")
                break
            step.sleep("backoff", "1m")
        step.sleep("pause", "1m")

    service.start(code)
    kit.run_for("3m")
    start_queue(service.flows)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["tea"])


@pytest.mark.parametrize("handler", ["none", "step", "wait"])
def test_a_retry_sends_the_signal_whose_refusal_has_ended_the_task(timed, kit, handler):
    service = Service(timed, allow=["handled-step-retried", "step-not-reached"])

    def code(step):
        step.run("first", int)
        try:
            service.outbox.signal("queue", "add", "tea")
        except EffectNotFoundError as error:
            if handler != "none":
                step.run("alert", int) if handler == "step" else step.sleep("backoff", "1m")
            raise LookupError from error

    service.start(code)
    kit.run_to_the_end()
    service.change("retry")
    kit.run_to_the_end()
    assert service.state == "failed"
    start_queue(timed)
    service.change("retry")
    assert (service.state, service.done) == ("succeeded", ["tea"])


def test_retries_for_a_refusal_store_no_records(timed, kit):
    service = Service(timed, autoretry_for=(EffectNotFoundError,), default_retry_delay=60)
    service.start(lambda step: (step.run("first", int), service.outbox.signal("queue", "add", "tea")))
    kit.run_for(90)
    assert "sent" not in service.row.document
    start_queue(timed)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["tea"])


def test_a_refusal_stays_when_another_error_is_retried(timed, kit):
    service = Service(timed, autoretry_for=(OSError,), default_retry_delay=60)

    def code(step):
        try:
            service.outbox.signal("queue", "add", "tea")
        except EffectNotFoundError:
            service.do(step, "alert")

    timed.broken.add("alert")
    service.start(code)
    timed.broken.clear()
    start_queue(timed)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["alert"])


def test_a_signal_that_met_an_outage_is_sent_by_the_next_run(service, kit, monkeypatch):
    def unreachable(*_):
        raise UnreachableError("no server")

    def code(step):
        with suppress(UnreachableError):
            service.outbox.signal("queue", "add", "tea")
        step.sleep("pause", "1m")

    start_queue(service.flows)
    with monkeypatch.context() as patch:
        patch.setattr(signalling, "send_to_task", unreachable)
        service.start(code)
    kit.run_to_the_end()
    assert (service.state, service.done) == ("succeeded", ["tea"])


@pytest.mark.parametrize(
    ("reply", "expected"), [({"value": 7}, 7), ({"error": "full"}, AskRefusedError), (None, NoReplyYetError)]
)
def test_a_later_run_gets_the_outcome_of_an_ask_after_its_call_has_gone(service, kit, reply, expected):
    ask = partial(service.outbox.ask, "queue", "add", "tea", signal_id="first" if reply else None)
    outcomes = []

    def code(step):
        try:
            outcomes.append(ask())
        except OutboxError as error:
            outcomes.append(type(error))
        step.sleep("pause", "3d")

    start_queue(service.flows, reply=reply)
    if reply:  # The kit runs one task at a time, so the reply must be there when the workflow asks.
        with suppress(AskRefusedError):
            ask()
    service.start(code)
    kit.run_for("2d")
    service.outbox.store.database["trigger_effects"].delete_many({"event_id": "queue"})
    kit.run_to_the_end()
    assert (service.state, service.done, outcomes) == ("succeeded", ["tea"], [expected] * 2)
