"""Celery messages of any content, through our consumer and the tasks' own message handlers, in this process.

tests/acceptance/test_hostile_messages.py sends some hundred of the same to a real worker.
"""

from __future__ import annotations

import base64
import json
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest.mock import MagicMock, patch

import pytest
from celery import signals
from hypothesis import given
from hypothesis import strategies as st

from tasks.transport import Channel
from tests.fuzz.door import Door
from tests.fuzz.forged import TASKS, Forged, forgeries, honest
from tests.fuzz.profile import inputs, tried
from tests.harness.base import ACME, OTHER
from tests.harness.twin import TwinHarness
from tests.simulation.play import append

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery.worker.request import Request

pytestmark = [
    pytest.mark.long,
    pytest.mark.varied,
    pytest.mark.promise("C02"),
    pytest.mark.filterwarnings("ignore:Generating overly large repr"),
]


class InProcess:
    """A worker's consumer, without a broker, a pool or a dispatcher."""

    def __init__(self, door: Door) -> None:
        from tasks import app  # noqa: PLC0415 - it reads the environment
        from tasks.consumer import Consumer  # noqa: PLC0415 - as above

        app.loader.import_default_modules()
        self.app = app
        self.door = door
        self.requests: list[Request] = []
        self.published: list[str] = []
        self.rejected = 0
        self.consumer: Any = Consumer.__new__(Consumer)
        self.consumer.__dict__.update(
            app=app,
            hostname="here",
            connection_errors=(),
            on_task_message=(),
            call_soon=lambda call, *arguments: call(*arguments),
            call_soon_ack=lambda call, *arguments: call(*arguments),
            event_dispatcher=MagicMock(enabled=False),
            controller=MagicMock(state=MagicMock(revoked=set())),
            on_task_request=self.requests.append,
            disable_rate_limits=True,
            restart_count=0,
            _maximum_prefetch_restored=True,
            pool=MagicMock(),
            timer=MagicMock(),
            qos=MagicMock(),
            _limit_task=MagicMock(),
            _limit_post_eta=MagicMock(),
            task_buckets={},
            outbox_service=MagicMock(),
        )
        self.consumer.strategies = {name: task.start_strategy(app, self.consumer) for name, task in app.tasks.items()}
        self.handle = self.consumer.create_task_handler()

    def deliver(self, forged: Forged) -> bool:
        """Hand a message over as the transport does, and return whether it reached the dispatcher."""
        channel = MagicMock()
        channel.decode_body = lambda body, _encoding=None: base64.b64decode(body)
        try:
            message = Channel.Message(json.loads(forged.envelope()), channel=channel)
        except (KeyError, TypeError, ValueError):
            # What tasks.transport drops before there is a message; anything else would end the worker.
            return False
        message.accept = {"application/json"}
        service = self.consumer.outbox_service
        service.reset_mock()
        self.handle(message)
        assert message.acknowledged, "it was neither accepted nor refused, so the next worker receives it again"
        assert self.requests == [], "a message reached the pool"
        assert not self.consumer.qos.increment_eventually.called, "a message waits for its eta"
        return bool(service.ticker.receive.called)


@contextmanager
def in_process() -> Iterator[InProcess]:
    from tasks import outbox  # noqa: PLC0415 - it reads the environment

    door = Door(TwinHarness())
    here = InProcess(door)
    opened = outbox._resources.swap(door.outbox._resources.peek())

    def note(*arguments: object, **_options: object) -> None:
        here.published.append(str(arguments)[:200])

    try:
        with patch.object(here.app.amqp, "send_task_message", note), patch("celery.canvas.Signature.apply_async", note):
            yield here
    finally:
        outbox._resources.swap(opened)


@inputs(30)
@given(forged=st.lists(forgeries(), min_size=3, max_size=6))
def test_no_message_runs_twice_what_was_settled_publishes_anything_or_reaches_another_tenant(
    forged: list[Forged],
) -> None:
    with in_process() as here:
        append(here.door.harness.acme, here.door.runtime, "before")
        here.door.work_out()
        before = {tenant: here.door.harness.raw("trigger_effects", tenant_id=tenant) for tenant in (ACME, OTHER)}
        for one in forged:
            ran = here.deliver(one)
            tried[f"message: {'accepted' if ran else 'refused'}"] += 1
        assert here.published == []
        after = {tenant: here.door.harness.raw("trigger_effects", tenant_id=tenant) for tenant in (ACME, OTHER)}
        assert after == before, "a settled row was touched"
        assert here.deliver(honest("outbox.drain_tick"))
        assert [seen[1] for seen in here.door.seen if seen[0] == ACME] == ["before"]


def test_every_outbox_task_is_fuzzed_or_refuses_all_messages(caplog) -> None:
    with in_process() as here:
        ours = {name for name in here.app.tasks if not name.startswith("celery.")}
        assert ours > set(TASKS)
        for name in ours - set(TASKS):
            assert not here.deliver(honest(name))
            assert f"a message was refused: {name} runs only as a stored call" in caplog.messages


@pytest.mark.parametrize("task", ["celery.map", "celery.starmap", "celery.group", "celery.chord", "celery.chain"])
def test_celerys_own_tasks_run_nothing_that_a_message_names(task: str) -> None:
    with in_process() as here:
        inner = {"task": "outbox.sweep_tick", "args": [], "kwargs": {}, "options": {}}
        before = len(here.door.seen)
        body = json.dumps([[inner, [{"tenant": ACME}]], {"task": inner, "it": [[]]}, {}]).encode()
        assert not here.deliver(honest(task)._replace(body=body))
        assert len(here.door.seen) == before
        assert here.published == []


def test_what_a_refused_message_held_is_reported_in_one_bounded_line(caplog: pytest.LogCaptureFixture) -> None:
    told: list[object] = []
    signals.task_rejected.connect(lambda **given: told.append(given["exc"]), weak=False, dispatch_uid="test")
    try:
        with in_process() as here:
            here.deliver(honest("outbox.sweep_tick")._replace(headers={"task": "x\n" * 10_000, "id": "1"}))
    finally:
        signals.task_rejected.disconnect(dispatch_uid="test")
    (line,) = [record.getMessage() for record in caplog.records if "a message was refused" in record.getMessage()]
    assert "\n" not in line
    assert len(line) < 300
    assert len(told) == 1
