"""Helpers for the tests of workers whose broker does not answer."""

import os
import signal
import time
from collections import Counter
from contextlib import contextmanager, suppress

from tests.waiting import wait_until

SILENT_S = float(os.environ.get("OUTBOX_TEST_SILENT_S", "15"))
LATE_S = 10
SILENT = "the broker does not answer"
POOLS = ["prefork", "threads", "gevent"]


ORDINARY = """
import time
from celery import Task

def ordinary(self, number, seconds=0):
    shop.note(self, f"ordinary {number}")
    time.sleep(seconds)

app.task(ordinary, name="early", base=Task, bind=True)
app.task(ordinary, name="late", base=Task, bind=True, acks_late=True)
"""


def append(shop, code):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write(code)


def send_ordinary(shop, numbers, seconds=0):
    for number in numbers:
        shop.app.send_task("late" if number % 2 else "early", [number, seconds])


def ordinary_runs(shop):
    return Counter(int(note.split()[1]) for note in shop.notes() if str(note).startswith("ordinary"))


def run_durable(shop, seconds):
    """Make one call after another, each of which must start in time and be stored as done."""
    results = []
    longest_s = 0
    end = time.monotonic() + seconds
    while (sent_at := time.monotonic()) < end:
        results.append(shop.add.delay(1, 2))
        wait_until(lambda: "task_prerun" in shop.notes(results[-1]), LATE_S, "a durable task starts")
        longest_s = max(longest_s, time.monotonic() - sent_at)
        time.sleep(0.2)
    wait_until(lambda: all(shop.row(one)["state"] == "done" for one in results), LATE_S, "the outcomes are stored")
    assert {shop.notes(one).count("task_prerun") for one in results} == {1}
    print(f"longest delay: {longest_s:.1f} s")  # noqa: T201 - shown with -rP


def assert_sigterm_ends(worker):
    os.kill(worker.pid, signal.SIGTERM)
    sent_at = time.monotonic()
    wait_until(lambda: worker.poll() is not None, 30, "the worker exits")
    print(f"exit after: {time.monotonic() - sent_at:.1f} s")  # noqa: T201 - shown with -rP
    assert worker.poll() == 0, worker.log.read_text()


def assert_burst_starts(shop):
    """The calls need all four processes of two workers."""
    for _ in range(2):
        sent_at = time.monotonic()
        results = [shop.sleep.delay(11) for _ in range(4)]
        wait_until(lambda r=results: all("task_prerun" in shop.notes(one) for one in r), LATE_S, "all calls start")
        print(f"longest delay: {time.monotonic() - sent_at:.1f} s")  # noqa: T201 - shown with -rP
        wait_until(lambda r=results: all(shop.row(one)["state"] == "done" for one in r), 25, "all calls end")
        assert {shop.notes(one).count("task_prerun") for one in results} == {1}


def start_worker(shop, pool, since, silence):
    """Start a worker, and call `silence` before its launch or during its search for other workers."""
    if since == "launch":
        silence()
    ready = "[tasks]" if since == "launch" else "mingle: searching"
    worker = shop.celery("worker", "-lINFO", "-c2", "-E", "-P", pool, ready=ready, PYTHONUNBUFFERED="1")
    if since == "mingle":
        silence()
    return worker


@contextmanager
def listening(shop):
    """Yield a function that returns the types of the events that workers have sent in the block."""
    heard = []

    def events():
        with suppress(TimeoutError):
            for _ in range(50):
                connection.drain_events(timeout=0.1)
        return heard

    with shop.app.connection_for_read() as connection:
        receiver = shop.app.events.Receiver(connection, handlers={"*": lambda event: heard.append(event["type"])})
        with connection.Consumer([receiver.queue], callbacks=[receiver._receive], no_ack=True, accept=["json"]):
            events()  # Redis subscribes only now.
            yield events
