"""A thread of the threads pool submits the next run, unless that would call the application's hooks there."""

import pytest

from tests.waiting import wait_until

pytestmark = pytest.mark.long

CALLS = 40
CODE = """
import logging, threading
from celery import signals
from celery.worker.request import Request

def note_thread(*_args, **_kwargs):
    with open("threads", "a") as file:
        print(threading.current_thread().name, file=file)
    return True

signals.task_received.receivers.clear()
signals.task_revoked.receivers.clear()
"""
HOOKS = {
    "receiver": "signals.task_received.connect(note_thread)",
    "request": "class Noting(Request):\n def __init__(self, *args, **kwargs):\n"
    "  note_thread()\n  super().__init__(*args, **kwargs)\napp.tasks['add'].Request = Noting",
    "none": "logging.getLogger('celery.worker.strategy').addFilter(note_thread)",
}
HOOKS["probes"] = HOOKS["none"]


@pytest.mark.parametrize("hook", HOOKS)
def test_a_backlog_is_received_in_the_main_thread_if_the_application_has_a_hook(deploy, hook, monkeypatch):
    if hook == "probes":
        monkeypatch.setenv("OUTBOX_HEALTH_FILE", "health")
    shop = deploy()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(f"{CODE}{HOOKS[hook]}\n")
    results = [shop.add.delay(number, 1) for number in range(CALLS)]
    shop.worker("-P", "threads")
    wait_until(lambda: all(shop.row(result)["state"] == "done" for result in results), 60)
    threads = (shop.folder / "threads").read_text().split()
    assert len(threads) >= CALLS
    assert (set(threads) == {"MainThread"}) == (hook in {"receiver", "request"})
    assert (shop.folder / "health").exists() == (hook == "probes")
