"""Telling a thread that is blocked in its log from one that is only slow, and what that does to a consumer's lease."""

import logging
import threading
from contextlib import contextmanager
from queue import SimpleQueue

import pytest

from outbox_core.common.stacks import Stack
from outbox_core.common.system import MAX_WAIT_S
from outbox_core.lifecycle.leases import ConsumerHeartbeat
from tests.simulation.observing import watched
from tests.waiting import wait_until


class SlowHandler(logging.Handler):
    """Each record waits for one release of `permits`."""

    def __init__(self):
        super().__init__()
        self.permits = threading.Semaphore(0)
        self.begun = 0

    def emit(self, _record):
        self.begun += 1
        self.permits.acquire()

    def log(self):
        self.handle(logging.makeLogRecord({}))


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
        first = stack.log_write()
        assert first is not None
        assert stack.log_write() == first
        handler.permits.release()
        wait_until(lambda: handler.begun == 2)
        assert stack.log_write() not in {first, None}


@pytest.mark.long
def test_a_poll_that_is_blocked_in_its_log_loses_its_consumers_lease(harness):
    store, runtime, handler = harness.acme, harness.runtime(), SlowHandler()
    duration = runtime.limits.consumer_lease
    watched(store, runtime, 1)
    lease = store.consumers.lease("cache", "blocked", duration)

    def poll():
        with ConsumerHeartbeat(store, runtime, lease, runtime.clock.monotonic()):
            handler.log()

    def is_taken_over():
        harness.advance(duration / 3)
        threading.Event().wait(2 * MAX_WAIT_S)  # The heartbeat reads the clock this often.
        return store.consumers.lease("cache", "other", duration)

    with in_thread(poll, handler):
        wait_until(lambda: handler.begun)
        wait_until(is_taken_over, 15)
