"""Writes to the record of unacknowledged messages are repeated until Redis takes them."""

import threading

import pytest

from outbox_core.worker.celery import unacked
from outbox_core.worker.celery.unacked import UnackedWrites
from tests.waiting import wait_until

pytestmark = pytest.mark.promise("C03")


class Server:
    def __init__(self):
        self.is_silent = False
        self.refused = set()
        self.written = []
        self.skipped = 0

    def call_or_skip(self, call):
        if self.is_silent:
            self.skipped += 1
            return False
        call()
        return True

    def write(self, name):
        def call():
            if name in self.refused:
                raise ValueError("OOM")
            self.written.append(name)

        return call


class Copies(dict):
    keep = dict.__setitem__

    def release(self, tag):
        self.pop(tag, None)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(unacked, "_RETRY_S", 0.01)
    monkeypatch.setattr("outbox_core.engine.run.loop.POLL_S", 0.01)
    yield Server()
    wait_until(lambda: not any("acknowledgements" in thread.name for thread in threading.enumerate()))


def test_the_writes_of_a_message_keep_their_order_through_a_silence(server):
    writes = UnackedWrites(server.call_or_skip, Copies())
    server.is_silent = True
    writes.add("a", server.write("add"), "message")
    writes.requeue("a", server.write("requeue"))
    assert not writes.has_refused_message()
    server.is_silent = False
    wait_until(lambda: server.written == ["add", "requeue"])


def test_a_refused_message_stops_the_intake_until_it_is_recorded(server):
    writes = UnackedWrites(server.call_or_skip, Copies())
    server.refused.add("add")
    writes.add("a", server.write("add"), "message")
    assert writes.has_refused_message()
    server.refused.clear()
    wait_until(lambda: not writes.has_refused_message())
    assert server.written == ["add"]


def test_a_message_that_is_acknowledged_is_no_longer_recorded(server):
    writes = UnackedWrites(server.call_or_skip, Copies())
    server.refused.add("add")
    writes.add("a", server.write("add"), "message")
    writes.remove("a", server.write("remove"))
    wait_until(lambda: not writes.has_refused_message())
    assert server.written == ["remove"]


def test_a_write_that_keeps_failing_is_kept_and_delays_no_other(server):
    writes = UnackedWrites(server.call_or_skip, Copies())
    server.is_silent = True
    server.refused.add("first")
    writes.requeue("a", server.write("first"))
    writes.remove("b", server.write("second"))
    server.is_silent = False
    wait_until(lambda: server.written == ["second"])
    server.refused.clear()
    wait_until(lambda: server.written == ["second", "first"])


def test_a_silence_does_not_end_a_refusal(server):
    writes = UnackedWrites(server.call_or_skip, Copies())
    server.refused.add("add")
    writes.add("a", server.write("add"), "message")
    server.is_silent = True
    wait_until(lambda: server.skipped > 1)
    is_refused = writes.has_refused_message()
    server.refused.clear()
    server.is_silent = False
    wait_until(lambda: server.written == ["add"])
    assert is_refused


def test_only_the_unfinished_messages_that_are_not_recorded_have_copies(server):
    copies = Copies()
    writes = UnackedWrites(server.call_or_skip, copies)
    server.refused |= {"add", "remove", "requeue"}
    for tag in ("waiting", "done", "rejected"):
        writes.add(tag, server.write("add"), tag)
    writes.remove("done", server.write("remove"))
    writes.requeue("rejected", server.write("requeue"))
    writes.requeue("recorded", server.write("requeue"))
    assert sorted(copies) == ["rejected", "waiting"]
    server.refused.clear()
    writes.finish()
    assert not copies
