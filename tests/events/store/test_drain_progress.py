"""The contract of `MongoDrainProgress`, on both stores."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.common.limits import MAX_EVENT_BATCH
from outbox_core.events.model import Mark, Poison
from outbox_core.events.store.log import MongoDrainProgress
from outbox_core.events.store.model import JOURNAL_ITEMS, JournalEntry

if TYPE_CHECKING:
    from outbox_core.events.store.model import Cursor
    from tests.harness.base import Harness


def _entry(number: int, follows: str = "") -> JournalEntry:
    return JournalEntry(
        entry_id=f"entry{number}", follows=follows, first_seq=1, last_seq=3, rows=2, skips=((2, "card_gone"),)
    )


def _move(
    progress: MongoDrainProgress,
    read: Cursor,
    seq: int,
    entry: JournalEntry | None = None,
    poison: Poison | None = None,
) -> bool:
    return progress.commit(read, seq=seq, marks=read.marks, poison=poison or read.poison, entry=entry)


def test_a_cursor_starts_at_zero_and_is_then_stored(harness: Harness) -> None:
    before = harness.now()
    assert harness.acme.part(MongoDrainProgress).look() is None
    assert harness.raw("trigger_cursors") == []
    first, second = harness.acme.part(MongoDrainProgress).load(), harness.acme.part(MongoDrainProgress).load()
    assert (first.seq, first.marks, first.poison, first.entry_id) == (0, (), Poison(), "")
    assert (first.seq, first.rev) == (second.seq, second.rev)
    assert before <= first.now <= second.now <= harness.now()


@pytest.mark.promise("E03", "E15")
def test_a_drains_state_is_stored_for_the_next_drain(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    read = progress.load()
    marks = (Mark(4, read.now - timedelta(seconds=7)), Mark(9, read.now))
    assert progress.commit(read, seq=3, marks=marks, poison=Poison({4: 2, 7: 1}, read.now), entry=_entry(1))
    loaded = harness.other_process().tenant("acme").part(MongoDrainProgress).load()
    assert (loaded.seq, loaded.marks, loaded.entry_id) == (3, marks, "entry1")
    assert loaded.poison == Poison({4: 2, 7: 1}, read.now)
    assert loaded.rev > read.rev


@pytest.mark.promise("E13")
@pytest.mark.scenario(60)
def test_a_stale_drain_cannot_write_the_gap_state_of_a_cursor_that_has_not_moved(harness: Harness) -> None:
    """Scenario 60: refused by rev."""
    progress = harness.acme.part(MongoDrainProgress)
    mine, theirs = progress.load(), progress.load()
    assert progress.commit(mine, seq=0, marks=(Mark(5, mine.now),), poison=Poison({1: 1}, mine.now), entry=None)
    assert progress.commit(theirs, seq=0, marks=(), poison=Poison(), entry=None) is False
    kept = progress.load()
    assert (kept.marks, kept.poison) == ((Mark(5, mine.now),), Poison({1: 1}, mine.now))


@pytest.mark.promise("E13")
def test_of_racing_drains_one_moves_the_cursor(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    read = progress.load()
    with ThreadPoolExecutor(8) as pool:
        moved = list(pool.map(lambda number: _move(progress, read, 3, _entry(number)), range(8)))
    assert sum(moved) == 1
    assert progress.load().entry_id == f"entry{moved.index(True)}"


def test_a_repeat_after_a_lost_response_moves_nothing(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    read = progress.load()
    assert [_move(progress, read, 3, _entry(1)), _move(progress, read, 3, _entry(1))] == [True, False]
    after = progress.load()
    assert (after.seq, after.entry_id) == (3, "entry1")
    assert len(harness.journal()) == 1


def test_the_journal_holds_each_committed_batch_and_each_entry_names_the_one_before(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    first = progress.load()
    assert _move(progress, first, 3, _entry(1))
    assert not _move(progress, first, 3, _entry(2))
    second = progress.load()
    assert _move(progress, second, 5, _entry(3, follows=second.entry_id))
    assert progress.load().entry_id == "entry3"
    stored = {document["entry_id"]: document for document in harness.journal()}
    assert set(stored) == {"entry1", "entry3"}
    assert stored["entry3"]["follows"] == "entry1"
    assert (stored["entry1"]["first_seq"], stored["entry1"]["last_seq"], stored["entry1"]["rows"]) == (1, 3, 2)
    assert [(skip["seq"], skip["reason"]) for skip in stored["entry1"]["skips"]] == [(2, "card_gone")]


def test_entries_stay_in_the_cursor_until_they_are_many_and_none_is_ever_missing(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    for number in range(1, JOURNAL_ITEMS):
        assert _move(progress, progress.load(), number, _entry(number))
        assert len(harness.journal()) == number
    moved = harness.raw("drain_journal", tenant_id="acme")
    (cursor,) = harness.raw("trigger_cursors")
    assert (len(moved), len(cursor["journal"])) == (JOURNAL_ITEMS // 2, JOURNAL_ITEMS // 2 - 1)
    assert progress.load().journal == cursor["journal_items"] == 2 * len(cursor["journal"])


def test_a_losing_drain_takes_no_entry_off_the_cursor(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    full = replace(_entry(1), skips=tuple((seq, "void") for seq in range(JOURNAL_ITEMS)))
    assert _move(progress, progress.load(), 1, full)
    stale = progress.load()
    assert _move(progress, stale, 2, None, Poison({3: 1}, harness.now()))
    assert not _move(progress, stale, 2, _entry(2))
    assert [entry["entry_id"] for entry in harness.journal()] == ["entry1"]
    assert _move(progress, progress.load(), 2, _entry(3))
    assert {entry["entry_id"] for entry in harness.journal()} == {"entry1", "entry3"}


def test_a_commit_without_an_entry_keeps_the_last_one(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    assert _move(progress, progress.load(), 3, _entry(1))
    assert _move(progress, progress.load(), 3, None, Poison({4: 1}, harness.now()))
    assert progress.load().entry_id == "entry1"


@pytest.mark.promise("O08")
def test_a_field_of_a_later_version_survives_a_commit(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    progress.load()
    harness.change("trigger_cursors", "acme", of_a_later_version=[1])
    assert _move(progress, progress.load(), 2)
    (stored,) = harness.raw("trigger_cursors", tenant_id="acme")
    assert stored["of_a_later_version"] == [1]


@pytest.mark.promise("O02")
def test_the_journal_is_read_as_one_wherever_its_entries_are_stored(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    for number in range(1, JOURNAL_ITEMS + 1):
        assert _move(progress, progress.load(), number, _spanning(number))
    assert harness.raw("drain_journal")
    assert harness.raw("trigger_cursors")[0]["journal"]
    everything = progress.journal(0, JOURNAL_ITEMS, 1_000)
    assert [entry.last_seq for entry in everything] == list(range(1, JOURNAL_ITEMS + 1))
    assert [entry.last_seq for entry in progress.journal(0, JOURNAL_ITEMS, 3)] == [1, 2, 3]
    assert [entry.last_seq for entry in progress.journal(30, 34, 1_000)] == [31, 32, 33, 34]
    (read,) = progress.journal(4, 5, 9)
    assert replace(read, drained_at=None) == _spanning(5)
    assert read.drained_at is not None


@pytest.mark.promise("O02")
@pytest.mark.parametrize("moved", [True, False])
def test_a_journal_entry_is_found_by_any_number_of_the_largest_batch(harness: Harness, *, moved: bool) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    longest = replace(_entry(1), first_seq=1, last_seq=MAX_EVENT_BATCH, skips=())
    assert _move(progress, progress.load(), MAX_EVENT_BATCH, longest)
    if moved:
        (cursor,) = harness.raw("trigger_cursors")
        harness.put_raw("drain_journal", cursor["journal"][0])
        harness.put_raw("trigger_cursors", {**cursor, "journal": []})
    for seq in (1, 2, MAX_EVENT_BATCH):
        assert [entry.entry_id for entry in progress.journal(seq - 1, seq, 9)] == ["entry1"]
    assert progress.journal(MAX_EVENT_BATCH, MAX_EVENT_BATCH + 1, 9) == []


@pytest.mark.promise("O02")
def test_an_entry_of_an_older_version_says_that_its_subscriptions_are_not_known(harness: Harness) -> None:
    progress = harness.acme.part(MongoDrainProgress)
    assert _move(progress, progress.load(), 1, _spanning(1))
    (cursor,) = harness.raw("trigger_cursors")
    (old,) = cursor["journal"]
    broken = {"entry_id": 7}
    old_one = {name: value for name, value in old.items() if name not in {"rules", "boards"}}
    harness.put_raw("trigger_cursors", {**cursor, "journal": [old_one, broken]})
    (read,) = progress.journal(0, 9, 9)
    assert (read.rules, read.boards) == (None, ())


def _spanning(number: int) -> JournalEntry:
    return replace(
        _entry(number), first_seq=number, last_seq=number, rules="set", boards=("b",), skips=((number, "void"),)
    )
