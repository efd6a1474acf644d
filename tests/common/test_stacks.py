"""Telling a thread that is blocked in its log from one that is only slow, and what that does to a consumer's lease."""

import logging
import threading
from contextlib import contextmanager
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from outbox_core.common.stacks import Stack
from outbox_core.common.system import MAX_WAIT_S
from outbox_core.observers.leases import ConsumerHeartbeat
from outbox_core.worker.celery.runs import Runs, held_as
from tests.harness.surroundings import as_observed
from tests.simulation.observing import watched
from tests.waiting import wait_until


class SlowHandler(logging.StreamHandler):
    """Each write waits for one release of `permits`. Like a file's, it has no frame of the application's."""

    def __init__(self):
        self.permits = threading.Semaphore(0)
        self.begun = 0
        super().__init__(SimpleNamespace(write=self.permits.acquire))

    def emit(self, record):
        self.begun += 1
        super().emit(record)

    def log(self, message=""):
        self.handle(logging.makeLogRecord({"msg": message}))


@contextmanager
def in_thread(function, handler):
    thread = threading.Thread(target=function)
    thread.start()
    try:
        yield
    finally:
        handler.permits.release(2)
        thread.join()


def test_only_one_log_call_keeps_the_same_value():
    handler, stacks = SlowHandler(), SimpleQueue()

    def run():
        stacks.put(Stack())
        handler.permits.acquire()
        for _ in range(2):
            handler.log()

    with in_thread(run, handler):
        stack = stacks.get()
        assert stack.log_write() is None
        handler.permits.release()
        wait_until(lambda: handler.begun == 1)
        wait_until(stack.log_write)
        first = stack.log_write()
        assert stack.log_write() == first
        handler.permits.release()
        wait_until(lambda: handler.begun == 2)
        wait_until(lambda: stack.log_write() not in {first, None})


@pytest.mark.parametrize("slow_part", ["argument", "handler", "stream handler"])
def test_the_applications_own_code_in_a_log_call_is_not_a_write(slow_part):
    handler, stacks = SlowHandler(), SimpleQueue()

    def pause(*_args):
        stacks.put(Stack())
        handler.permits.acquire()
        return ""

    def run():
        if slow_part == "argument":
            handler.log(type("Report", (), {"__str__": pause})())
        else:
            base = logging.Handler if slow_part == "handler" else logging.StreamHandler
            type("Mail", (base,), {"emit": pause})().handle(logging.makeLogRecord({}))

    with in_thread(run, handler):
        assert stacks.get().log_write() is None


def test_a_run_that_waits_for_the_lock_is_blocked_by_a_write_but_not_by_slow_formatting():
    handler, runs, stacks = SlowHandler(), Runs(), SimpleQueue()
    job = SimpleNamespace(
        effect=SimpleNamespace(effect_id="effect"), claim_id="claim", cancellation=SimpleNamespace(interrupts=())
    )

    is_formatting = threading.Event()

    class Report:
        def __str__(self):
            is_formatting.set()
            handler.permits.acquire()
            return ""

    def run():
        with runs.running(job):
            stacks.put(Stack())
            handler.log()

    with in_thread(lambda: handler.log(Report()), handler):
        wait_until(is_formatting.is_set)
        with in_thread(run, handler):
            wait_until(stacks.get().log_write)
            counts = [runs.checks().state_of(held_as(job)).blocked_checks for _ in range(3)]
            handler.permits.release()
            wait_until(lambda: runs.checks().state_of(held_as(job)).blocked_checks >= 3)
    assert counts == [0, 0, 0]


@pytest.mark.long
def test_a_poll_that_is_blocked_in_its_log_loses_its_consumers_lease(harness):
    store, runtime, handler = harness.acme, harness.runtime(), SlowHandler()
    duration = runtime.limits.consumer_lease
    watched(store, runtime, 1)
    lease = as_observed(store).consumers.lease("cache", "blocked", duration)

    def poll():
        with ConsumerHeartbeat(store, runtime, lease, runtime.clock.monotonic()):
            handler.log()

    def is_taken_over():
        harness.advance(duration / 3)
        threading.Event().wait(2 * MAX_WAIT_S)  # The heartbeat reads the clock this often.
        return as_observed(store).consumers.lease("cache", "other", duration)

    with in_thread(poll, handler):
        wait_until(lambda: handler.begun)
        wait_until(is_taken_over, 15)
