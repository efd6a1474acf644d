"""How writes are grouped, split and retried, with a store that fails where a test says so."""

import logging
import math
import threading
from datetime import timedelta

import pytest

from outbox_core.engine.model.work_kind import MAX_GROUP_BYTES, WorkKind
from outbox_core.engine.settle.write_queue import Write, WriteQueue
from outbox_core.errors import TooLargeForCacheError, TransientError, WriteConflictError
from outbox_core.local.memory.clock import MemoryClock

pytestmark = pytest.mark.promise("E59")


class Store:
    """A group fails if one of its items is in `errors`. Each attempt takes 5 ms."""

    def __init__(self):
        self.clock = MemoryClock(frozen=True)
        self.queue = WriteQueue("storing", self.clock, self._store)
        self.errors = {}
        self.attempts = []
        self.stored = []

    def _store(self, items, _had_conflict):
        self.attempts.append(list(items))
        self.clock.advance(timedelta(milliseconds=5))
        for item in items:
            if item in self.errors:
                raise self.errors[item]("placed by a test")
        self.stored += items

    def add(self, items, name="task", error=None, **fields):
        work = WorkKind("acme", "", name)
        self.queue.add([Write(item=item, work=work, shares="", max_count=100, **fields) for item in items])
        if error:
            self.errors |= dict.fromkeys(items, error)

    def run_for(self, seconds):
        end = self.clock.monotonic() + seconds
        while (left_s := end - self.clock.monotonic()) > 0:
            wait_s = min(self.queue.write_groups(), self.queue.write_delayed(), left_s)
            self.clock.advance(timedelta(seconds=wait_s, microseconds=1))


@pytest.fixture
def store():
    return Store()


def test_groups_are_bounded_by_count(store):
    store.add(range(250))
    assert store.queue.write_groups() == math.inf
    assert list(map(len, store.attempts)) == [100, 100, 50]


def test_groups_are_bounded_by_bytes_and_small_writes_go_first(store):
    store.add(range(3), size_bytes=MAX_GROUP_BYTES // 2)
    store.add(["small"], size_bytes=1)
    store.queue.write_groups()
    assert store.attempts == [["small", 0], [1, 2]]


def test_a_large_write_is_left_to_the_other_thread(store):
    store.add(["large"], size_bytes=MAX_GROUP_BYTES + 1)
    store.add(["small"])
    store.queue.write_groups()
    assert store.stored == ["small"]
    store.queue.write_delayed()
    assert store.stored == ["small", "large"]


@pytest.mark.parametrize("error", [WriteConflictError, TooLargeForCacheError, TransientError])
@pytest.mark.parametrize("faulty", [0, 37, 99])
def test_after_any_error_the_others_are_written_and_the_faulty_one_waits(store, error, faulty):
    store.add(range(100))
    store.errors[faulty] = error
    store.run_for(0.2)
    assert sorted(store.stored) == [item for item in range(100) if item != faulty]
    store.run_for(60)
    assert len(store.attempts) < 55
    store.errors.clear()
    store.run_for(2.1)
    assert (store.stored[-1], len(store.queue)) == (faulty, 0)


def test_an_unexpected_error_is_raised_and_loses_no_write(store):
    store.add(["good"])
    store.add(["bad"], error=ValueError)
    for _ in range(2):
        with pytest.raises(ValueError, match="placed by a test"):
            store.queue.write_groups()
    assert (store.stored, store.queue.idle_items()) == (["good"], ["bad"])


def test_writes_that_wait_for_one_key_share_their_retries(store):
    store.add(range(600), error=WriteConflictError, keys=("held",))
    store.add(["other key"], keys=("free",))
    store.run_for(0.1)
    assert store.stored == ["other key"]
    store.run_for(60)
    assert len(store.attempts) < 55
    store.errors.clear()
    store.attempts.clear()
    store.run_for(2.1)
    assert (len(store.stored), len(store.attempts)) == (601, 7)


def free_backlog(store, count, **fields):
    """Let writes wait for a key, and then store the first of them."""
    store.add(range(count), error=WriteConflictError, keys=("held",), **fields)
    store.run_for(5)
    store.errors.clear()
    store.clock.advance(timedelta(seconds=2))
    store.queue.write_delayed()
    store.attempts.clear()


def test_a_long_backlog_is_left_to_the_other_thread_in_bounded_groups(store):
    free_backlog(store, 301, size_bytes=MAX_GROUP_BYTES // 50)
    store.add(["bystander"], name="other")
    store.queue.write_groups()
    assert store.attempts == [["bystander"]]
    store.run_for(0.1)
    assert (list(map(len, store.attempts[1:])), len(store.queue)) == ([50] * 6, 0)


@pytest.mark.parametrize("error", [WriteConflictError, TooLargeForCacheError, TransientError])
@pytest.mark.parametrize("faulty", [50, 150, 299])
def test_a_faulty_write_does_not_hold_the_rest_of_its_backlog(store, error, faulty):
    free_backlog(store, 300)
    store.errors[faulty] = error
    store.run_for(5)
    assert sorted(store.stored) == [item for item in range(300) if item != faulty]
    assert len(store.attempts) < 70


def test_a_backlog_and_large_writes_take_turns(store):
    free_backlog(store, 301)
    for name in ("first", "second"):
        store.add([name], size_bytes=MAX_GROUP_BYTES + 1)
        store.queue.write_groups()
        store.queue.write_delayed()
        store.queue.write_delayed()
    assert list(map(len, store.attempts)) == [100, 1, 100, 1]


def test_a_backlog_does_not_wait_for_keys_that_are_still_locked(store):
    store.add(range(300), error=WriteConflictError, keys=("held",))
    for number in range(60):
        store.add([f"locked {number}"], error=WriteConflictError, keys=(f"key {number}",))
    store.run_for(10)
    for item in range(300):
        del store.errors[item]
    store.run_for(4)
    assert sorted(store.stored) == list(range(300))


def test_writing_all_includes_a_backlog(store):
    free_backlog(store, 300)
    store.errors[150] = WriteConflictError
    with pytest.raises(WriteConflictError):
        store.queue.write_all()
    assert store.queue.idle_items() == [150]


def test_a_write_with_trouble_of_its_own_does_not_hold_those_with_its_key(store):
    store.add(["locked"], error=WriteConflictError, keys=("key",))
    store.run_for(10)
    store.add(range(50), keys=("key",))
    store.run_for(4.2)
    assert sorted(store.stored) == list(range(50))


def test_writes_that_wait_for_many_keys_are_retried_at_a_bounded_rate_and_delay_no_other_work(store):
    for number in range(300):
        store.add([number], error=WriteConflictError, keys=(f"key {number}",))
    store.queue.write_groups()
    store.add(["bystander"], name="other", error=WriteConflictError)
    store.queue.write_groups()
    del store.errors["bystander"]
    store.run_for(0.3)
    assert store.stored == ["bystander"]
    store.run_for(10)
    store.attempts.clear()
    store.run_for(2)
    assert 0 < len(store.attempts) <= 40


def test_an_outage_causes_few_attempts_and_everything_is_written_soon_after_it(store):
    store.add(range(200), error=TransientError)
    store.run_for(30)
    assert len(store.attempts) <= 65
    store.errors.clear()
    store.run_for(1)
    assert sorted(store.stored) == list(range(200))


@pytest.mark.parametrize(
    ("error", "what"), [(TransientError, "storing"), (WriteConflictError, "storing of task in tenant acme")]
)
def test_a_write_can_be_added_while_a_log_handler_blocks(store, monkeypatch, error, what):
    seen = []

    class SlowHandler(logging.Handler):
        def emit(self, record):
            adding = threading.Thread(target=store.add, args=(["new"],))
            adding.start()
            adding.join(5)
            seen.append((record.getMessage(), adding.is_alive()))

    monkeypatch.setattr(logging.getLogger("outbox.dispatcher"), "handlers", [SlowHandler()])
    store.add(["faulty"], error=error)
    store.run_for(10)
    assert seen == [(f"{what} failed and will be retried: placed by a test", False)]
    assert store.stored == ["new"]


def test_writing_all_stops_at_an_outage_but_not_at_a_conflict(store):
    store.add(range(8), error=TransientError)
    with pytest.raises(TransientError):
        store.queue.write_all()
    assert len(store.attempts) == 1
    store.errors = {0: WriteConflictError}
    with pytest.raises(WriteConflictError):
        store.queue.write_all()
    assert sorted(store.stored) == list(range(1, 8))
    store.errors.clear()
    store.queue.write_all()
    assert len(store.queue) == 0
