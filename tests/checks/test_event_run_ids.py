"""A `run_id` keeps an event from every subscriber, and not only from its publisher."""

import pytest

from outbox_core import Match, OutboxWarning, StrictModeError, install
from tests.tasks.conftest import app, kit  # noqa: F401 - fixtures

# ruff: noqa: F811 - the imported fixtures are parameters
PLACED = Match(types=["order.placed"])


def test_event_with_run_id_fires(app, kit):
    app.task(name="receipt", on=PLACED)(lambda _event: None)
    with pytest.raises(StrictModeError, match=r"receipt subscribes.*\[event-with-run-id:order.placed\]"):
        app.outbox.publish("order.placed", run_id="request-1", tenant="acme")
    install(app, allow=["event-with-run-id:order.placed"])
    app.outbox.publish("order.placed", run_id="request-2")
    assert list(kit.outbox.tenants()) == ["default"]


def test_event_with_run_id_fires_for_a_stored_subscription(app, kit):
    receipt = app.task(name="receipt")(lambda _event: None)
    app.outbox.subscribe("default", "receipts", receipt, types=["order.placed"], args_var="_event")
    app.outbox.publish("order.placed", run_id="request-1")
    with pytest.warns(OutboxWarning, match="receipt subscribes"):
        kit.outbox.settle_all()


def test_event_with_run_id_passes_as_a_loop_guard(app, kit):
    runs = []

    def republish(task, _event):
        runs.append(app.outbox.publish("order.placed", run_id=task.request.id))

    app.task(name="republish", bind=True, on=PLACED)(republish)
    failed = []
    app.outbox.runtime.checks.on_failure = failed.append
    app.outbox.declare_subscriptions()
    app.outbox.publish("order.placed")
    app.outbox.publish("order.viewed", run_id="only-for-followers")
    kit.outbox.settle_all()
    assert (len(runs), failed) == (1, [])
