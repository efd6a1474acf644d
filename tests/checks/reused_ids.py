"""A task, an event and a signal that are sent with the same id."""

import pytest

from outbox_core import install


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


def failures(flows):
    return [
        (task.name, flows.app.outbox.task(task.task_id).traceback)
        for task in flows.app.outbox.find_tasks(state="failed")
    ]
