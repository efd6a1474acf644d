"""What a process gathers of itself, and hands on: bounded, never too much, and in nobody's way."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest

from outbox_core.engine.telemetry.meters import REST, Alarm, Count
from outbox_core.errors import TransientError, UnreachableError
from outbox_core.telemetry.metrics import Overview, first_of
from outbox_core.telemetry.stored_meters import MAX_ALARMS, MAX_LABELS, StoredMeters
from tests.harness.surroundings import MovableClock
from tests.waiting import wait_until

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from outbox_core.engine.telemetry.meters import Raised

pytestmark = pytest.mark.promise("O04")


class Kept:
    """A port of figures that keeps what it is given; it is out of reach, or loses its answer, as often as told to."""

    def __init__(self) -> None:
        self.counts: list[dict[tuple[str, str], float]] = []
        self.conditions: list[Raised] = []
        self.fails_before = 0
        self.fails_after = 0

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        if self.fails_before:
            self.fails_before -= 1
            raise UnreachableError("away")
        self.counts.append(dict(counts))
        if self.fails_after:
            self.fails_after -= 1
            raise TransientError("its answer was lost")

    def raised(self, conditions: Iterable[Raised]) -> None:
        if self.fails_before:
            self.fails_before -= 1
            raise UnreachableError("away")
        self.conditions += conditions

    def read(self, top: int) -> Overview:
        raise NotImplementedError(top)

    def total(self) -> float:
        return sum(sum(one.values()) for one in self.counts)


def meters(kept: Kept, every_s: float | None = None) -> StoredMeters:
    return StoredMeters(lambda: kept, MovableClock(), every_s=every_s)


def test_counts_are_flushed_once() -> None:
    kept = Kept()
    counting = meters(kept)
    for _ in range(3):
        counting.count(Count.SETTLED, 2, "done")
    counting.count(Count.FENCED_OUT)
    counting.flush()
    counting.flush()
    assert kept.counts == [{("settled", "done"): 6.0, ("fenced_out", ""): 1.0}]


def test_a_failed_flush_never_overcounts() -> None:
    kept = Kept()
    counting = meters(kept)
    kept.fails_after = 1
    counting.count(Count.FENCED_OUT, 5)
    counting.flush()
    counting.count(Count.FENCED_OUT, 1)
    counting.flush()
    assert kept.total() == 6.0


@pytest.mark.parametrize("alarms", [0, 1], ids=["counts alone", "after an alarm"])
def test_unsent_counts_are_flushed_later(alarms: int) -> None:
    kept = Kept()
    counting = meters(kept)
    counting.count(Count.FENCED_OUT, 5)
    for _ in range(alarms):
        counting.alarm(Alarm.DEAD_EVENT, "acme", "it broke")
    kept.fails_before = 1
    counting.flush()
    assert (kept.total(), kept.conditions) == (0, [])
    counting.count(Count.FENCED_OUT, 1)
    counting.flush()
    assert kept.counts == [{("fenced_out", ""): 6.0}]
    assert len(kept.conditions) == alarms


def test_an_alarm_that_was_not_stored_is_reported_again_and_a_stored_one_once_a_minute() -> None:
    kept, clock = Kept(), MovableClock()
    telling = StoredMeters(lambda: kept, clock, every_s=None)
    kept.fails_before = 1
    telling.alarm(Alarm.DEAD_EVENT, "acme", "it broke")
    telling.flush()
    assert kept.conditions == []
    telling.flush()
    telling.alarm(Alarm.DEAD_EVENT, "acme", "it broke")
    telling.flush()
    assert [(one.alarm, one.subject) for one in kept.conditions] == [("dead_event", "acme")]
    clock.sleep(61)
    telling.alarm(Alarm.DEAD_EVENT, "acme", "it broke again")
    telling.flush()
    assert [one.text for one in kept.conditions] == ["it broke", "it broke again"]


@pytest.mark.long
def test_neither_labels_nor_alarms_grow_without_end() -> None:
    kept = Kept()
    hostile = meters(kept)
    for number in range(5 * MAX_LABELS):
        hostile.count(Count.RUNS, 1, f"bot-{number}")
        hostile.alarm(Alarm.UNKNOWN_KIND, f"bot-{number}" + "x" * 9_000, "y" * 9_000)
    hostile.flush()
    (counts,) = kept.counts
    assert len(counts) == MAX_LABELS + 1
    assert counts["runs", REST] == 4 * MAX_LABELS
    assert len(kept.conditions) == MAX_ALARMS
    assert max(len(one.subject) + len(one.text) for one in kept.conditions) < 3_000


def test_a_thread_flushes_by_itself_and_ends_with_the_process() -> None:
    kept = Kept()
    before = set(threading.enumerate())
    counting = meters(kept, every_s=0.01)
    counting.count(Count.RUNS, 1, "bot")
    wait_until(lambda: kept.total() == 1.0, 30, "the flush")
    (thread,) = {*threading.enumerate()} - before
    counting.close()
    thread.join(30)
    assert not thread.is_alive()
    counting.count(Count.RUNS, 1, "bot")
    assert not {*threading.enumerate()} - before


def test_a_process_that_cannot_start_a_thread_keeps_counting_and_flushes_when_it_can(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refused(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    kept = Kept()
    counting = meters(kept, every_s=0.01)
    with monkeypatch.context() as full:
        full.setattr(threading.Thread, "start", refused)
        counting.count(Count.RUNS, 1, "bot")
        counting.alarm(Alarm.DEAD_EVENT, "acme", "it broke")
    counting.count(Count.RUNS, 1, "bot")
    wait_until(lambda: kept.total() == 2.0, 30, "the flush")
    counting.close()


def test_the_largest_counts_keep_their_labels_and_the_rest_share_one() -> None:
    counts = [("a", 1), ("b", 7), ("c", 3), ("d", 3)]
    assert first_of(counts, 2, REST) == {"b": 7, "c": 3, REST: 4}
    assert first_of(counts, 4, REST) == dict(counts)
    assert first_of([], 2, REST) == {}


def test_a_process_that_reports_nothing_has_no_thread() -> None:
    before = {*threading.enumerate()}
    meters(Kept(), every_s=0.01).flush()
    assert not {*threading.enumerate()} - before
