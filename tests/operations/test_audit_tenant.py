"""An audit on both stores: a history that was lived is proven, and whatever a person changed in it is found (O03)."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

import pytest

from outbox_core.common.ids import join_key
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.audit import audit_tenant
from tests.harness.base import ACME
from tests.simulation.audited import EVENTS, drained_again, lived, lived_before, runtime_of
from tests.simulation.play import append, drain_whole

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.operations.audit.report import AuditReport, Finding
    from tests.harness.base import Document, Harness

    Tamper = Callable[[Harness], object]


@pytest.fixture
def lived_through(harness: Harness) -> Harness:
    """A history at rest."""
    lived_before(harness)
    return harness


def audited(harness: Harness, first_seq: int = 1, last_seq: int | None = None) -> AuditReport:
    return audit_tenant(harness.acme, harness.runtime(), first_seq=first_seq, last_seq=last_seq)


def told(report: AuditReport) -> list[str]:
    return [f"{one.fault} {one.first_seq}-{one.last_seq} {one.effect_id}: {one.text}" for one in report.findings]


@pytest.mark.promise("O03")
def test_a_history_with_something_of_each_kind_passes_the_audit(harness: Harness) -> None:
    lived(harness)
    report = audited(harness)
    assert told(report) == []
    assert report.proven
    assert (report.cursor_seq, report.first_seq, report.last_seq) == (EVENTS, 1, EVENTS)
    assert sum(report.numbers.values()) == EVENTS
    assert {
        "void": 1,
        "undecodable": 1,
        "poison": 1,
        "card_gone": 1,
        "observational": 1,
        "machine_caused": 2,
    }.items() <= (report.numbers.items())
    assert report.rows == {"standing": len(harness.raw("trigger_effects"))}


@pytest.mark.long
@pytest.mark.promise("O03")
@pytest.mark.parametrize("cursor", ["lost", "set back"])
def test_a_log_that_was_drained_twice_passes_the_audit(harness: Harness, cursor: str) -> None:
    runtime = lived(harness)
    drained_again(harness, runtime, cursor=cursor)
    assert told(audited(harness)) == []


def _without(collection: str, **equal: object) -> Tamper:
    """Remove one document, past every port."""

    def tamper(harness: Harness) -> None:
        (document, *_) = harness.raw(collection, **equal)
        harness.remove_raw(collection, document["_id"])

    return tamper


def _changed(collection: str, identity: str, **fields: object) -> Tamper:
    return lambda harness: harness.change(collection, identity, **fields)


def _entry_of(harness: Harness, seq: int) -> Document:
    return next(entry for entry in harness.journal() if entry["first_seq"] <= seq <= entry["last_seq"])


def _journal_changed(seq: int, **fields: object) -> Tamper:
    """Change the entry that tells of a number, wherever it stands."""

    def tamper(harness: Harness) -> None:
        entry = _entry_of(harness, seq)
        (cursor,) = harness.raw("trigger_cursors", _id=ACME)
        if entry in cursor["journal"]:
            journal = [{**one, **fields} if one == entry else one for one in cursor["journal"]]
            harness.change("trigger_cursors", ACME, journal=journal)
        else:
            harness.change("drain_journal", entry["_id"], **fields)

    return tamper


def _without_entry(seq: int) -> Tamper:
    def tamper(harness: Harness) -> None:
        entry = _entry_of(harness, seq)
        (cursor,) = harness.raw("trigger_cursors", _id=ACME)
        if entry in cursor["journal"]:
            harness.change("trigger_cursors", ACME, journal=[one for one in cursor["journal"] if one != entry])
        else:
            harness.remove_raw("drain_journal", entry["_id"])

    return tamper


def _forged(event_id: str, sub_id: str, /, **fields: object) -> Tamper:
    """Put a row in under the key of an event and a rule, made as the row `e1|things` is."""

    def tamper(harness: Harness) -> None:
        row = harness.row(join_key(ACME, "e1", "things"))
        key = join_key(ACME, event_id, sub_id)
        harness.put_raw("trigger_effects", {**row, "_id": key, "event_id": event_id, "sub_id": sub_id, **fields})

    return tamper


def _forged_under_poison(harness: Harness) -> None:
    """Put a launch in under a dead event that nobody had matched again, with the event's own attributes."""
    (event,) = harness.acme.part(MongoEventLog).get(["poison"]).values()
    assert isinstance(event, Event)
    _forged("poison", "never", seq=event.seq, attributes=event.attributes.document())(harness)


def _rule_changed(harness: Harness) -> None:
    (version, *_) = harness.raw("rule_versions", sub_id="things")
    harness.change("rule_versions", version["_id"], rule={**version["rule"], "repo": "another"})


def _cursor_ahead(harness: Harness) -> None:
    """Move the cursor over events that no drain has seen."""
    append(harness.acme, harness.runtime(), "unseen-1", "unseen-2")
    harness.change("trigger_cursors", ACME, seq=EVENTS + 2)


def _void(harness: Harness) -> None:
    """Put a tombstone in an event's place."""
    (event,) = harness.raw("board_events", event_id="e2")
    harness.remove_raw("board_events", event["_id"])
    assert harness.acme.part(MongoEventLog).fill([event["seq"]]) == 1


ELSEWHERE = {"source": "app", "type": "thing", "repo": "another"}
TAMPERED: dict[str, tuple[Tamper, tuple[str, ...]]] = {
    "a launch that has run is deleted": (_without("trigger_effects", _id="acme|e1|things"), ()),
    "a projection is deleted": (
        _without("trigger_effects", _id="acme|move|#projection"),
        ("row_missing 9 acme|move|#projection",),
    ),
    "a failed row is deleted": (
        _without("trigger_effects", _id="acme|e3|labelled"),
        ("row_missing 4 acme|e3|labelled",),
    ),
    "a paused row is deleted": (_without("trigger_effects", _id="acme|e3|waits"), ("row_missing 4 acme|e3|waits",)),
    "a dead event is deleted": (
        _without("trigger_effects", _id="acme|#event|acme|poison"),
        ("row_missing 16 acme|#event|acme|poison",),
    ),
    "an unreadable event's letter is deleted": (
        _without("trigger_effects", _id="acme|#event|acme|unreadable"),
        ("row_missing 15 acme|#event|acme|unreadable",),
    ),
    "a row is another tenant's": (
        _changed("trigger_effects", "acme|e3|waits", tenant_id="other"),
        ("row_missing 4 acme|e3|waits",),
    ),
    "a row has another number": (
        _changed("trigger_effects", "acme|e1|things", seq=3),
        ("row_altered 2 acme|e1|things",),
    ),
    "a row has other attributes": (
        _changed("trigger_effects", "acme|e1|things", attributes={"source": "app", "type": "thing", "reason": "else"}),
        ("row_altered 2 acme|e1|things",),
    ),
    "a row's attributes cannot be read": (
        _changed("trigger_effects", "acme|e1|things", attributes={"source": 7}),
        ("row_altered 2 acme|e1|things",),
    ),
    "a row is another rule's": (
        _changed("trigger_effects", "acme|e1|things", sub_id="gone"),
        ("row_altered 2 acme|e1|things",),
    ),
    "a dead event is made a launch": (
        _changed("trigger_effects", "acme|#event|acme|poison", kind="launch"),
        ("row_altered 16 acme|#event|acme|poison",),
    ),
    "a row of no rule is forged": (_forged("e1", "never"), ("row_unowed 2 acme|e1|never",)),
    "a row of a rule that does not take the event is forged": (
        _forged("e1", "labelled"),
        ("row_unowed 2 acme|e1|labelled",),
    ),
    "a row is forged under another key": (
        _forged("e1", "never", sub_id="things"),
        ("row_altered 2 acme|e1|never",),
    ),
    "a row of history is forged": (_forged("before", "things", seq=1), ("row_unowed 1 acme|before|things",)),
    "a row of no event is forged": (_forged("ghost", "things"), ("row_without_event 2 acme|ghost|things",)),
    "a row of no event is forged above the cursor": (
        _forged("ghost", "things", seq=EVENTS + 9),
        (f"row_without_event {EVENTS + 9} acme|ghost|things",),
    ),
    "a row is forged under a dead event": (_forged_under_poison, ("row_unowed 16 acme|poison|never",)),
    "a dead event of no event is forged": (
        _forged("#event", "acme|ghost", kind="dead_event", event_id="ghost"),
        ("row_without_event 2 acme|#event|acme|ghost",),
    ),
    "a dead event without an event's id is forged": (
        _forged("#event", "something", kind="dead_event", event_id=""),
        ("row_without_event 2 acme|#event|something",),
    ),
    "an event is deleted": (
        _without("board_events", event_id="e1"),
        ("event_missing 2", "row_without_event 2 acme|e1|gone", "row_without_event 2 acme|e1|things"),
    ),
    "an event that owed nothing is deleted": (_without("board_events", event_id="said"), ("event_missing 6",)),
    "a tombstone is deleted": (_without("board_events", event_id="#void.17"), ("event_missing 17",)),
    "a tombstone takes an event's place": (
        _void,
        ("event_altered 3", "row_without_event 3 acme|e2|gone", "row_without_event 3 acme|e2|things"),
    ),
    "an event has other attributes": (
        _changed("board_events", "acme|e1", reason="else"),
        ("row_altered 2 acme|e1|gone", "row_altered 2 acme|e1|things"),
    ),
    "an event is made one that owes nothing": (
        _changed("board_events", "acme|e1", type="other"),
        ("journal_altered 2", "row_altered 2 acme|e1|gone", "row_altered 2 acme|e1|things"),
    ),
    "an event that owed nothing is made one that does": (
        _changed("board_events", "acme|other-type", type="thing"),
        (
            "journal_altered 8",
            "row_missing 8 acme|other-type|gone",
            "row_missing 8 acme|other-type|things",
            "row_missing 8 acme|other-type|waits",
        ),
    ),
    "an event cannot be read any more": (
        _changed("board_events", "acme|e5", type=17),
        ("event_altered 13",),
    ),
    "an event has another id": (
        _changed("board_events", "acme|other-type", event_id="e1-2"),
        (),  # Nothing was made by its id, so that nothing tells of it.
    ),
    "an event that owed rows has another id": (
        _changed("board_events", "acme|e5", event_id="e5-2"),
        (
            "row_missing 13 acme|e5-2|things",
            "row_missing 13 acme|e5-2|waits",
            "row_without_event 13 acme|e5|things",
            "row_without_event 13 acme|e5|waits",
        ),
    ),
    "an event is made an observation": (
        _changed("board_events", "acme|e1", run_id="r"),
        ("journal_altered 2", "row_altered 2 acme|e1|gone", "row_altered 2 acme|e1|things"),
    ),
    "an entry that was moved to the journal is deleted": (
        _without_entry(2),
        ("journal_missing 2", "journal_missing 2"),
    ),
    "an entry that stands on the cursor is deleted": (
        _without_entry(EVENTS - 1),
        (f"journal_missing {EVENTS - 1}", f"journal_missing {EVENTS - 1}"),
    ),
    "the last entry is deleted": (_without_entry(EVENTS), (f"journal_missing {EVENTS}",)),
    "an entry counts another number of rows": (_journal_changed(2, rows=1), ("journal_altered 2",)),
    "an entry begins later": (_journal_changed(2, first_seq=3), ("journal_altered 2-3", "journal_missing 2")),
    "an entry ends sooner": (
        _journal_changed(2, last_seq=1),
        ("journal_altered 1-2", "journal_altered 3", "journal_missing 2"),
    ),
    "an entry ends later": (_journal_changed(2, last_seq=3), ("journal_altered 2-3",)),
    "an entry follows nothing": (_journal_changed(2, follows=""), ("journal_altered 2",)),
    "an entry follows one that is none": (_journal_changed(2, follows="none"), ("journal_missing 1",)),
    "an entry has a skip more": (
        _journal_changed(2, skips=[{"seq": 2, "reason": "card_gone"}]),
        ("journal_altered 2",),
    ),
    "an entry has a skip less": (_journal_changed(6, skips=[]), ("journal_altered 6",)),
    "an entry has a skip that cannot be": (
        _journal_changed(2, skips=[{"seq": 9, "reason": "void"}]),
        ("journal_altered 2", "journal_missing 2"),
    ),
    "an entry names the rules of another batch": (_journal_changed(4, rules=""), ("journal_altered 4",)),
    "an entry names rules that are not kept": (_journal_changed(4, rules="none"), ("rules_missing 4",)),
    "an entry names other boards": (_journal_changed(9, boards=["free"]), ("journal_altered 9",)),
    "an entry does not decode": (_journal_changed(2, rows="many"), ("journal_missing 2", "journal_missing 2")),
    "the cursor is moved ahead": (_cursor_ahead, (f"journal_missing {EVENTS + 1}-{EVENTS + 2}",)),
    "the counter is lowered": (
        _changed("event_sequences", ACME, last_seq=9),
        (f"counter_below_cursor 10-{EVENTS}",),
    ),
    "the counter is deleted": (_without("event_sequences", _id=ACME), (f"counter_below_cursor 1-{EVENTS}",)),
}


def brief(report: AuditReport) -> tuple[str, ...]:
    def told(one: Finding) -> str:
        seqs = f"{one.first_seq}" if one.first_seq == one.last_seq else f"{one.first_seq}-{one.last_seq}"
        return f"{one.fault} {seqs} {one.effect_id}".rstrip()

    return tuple(sorted(map(told, report.findings)))


@pytest.mark.long
@pytest.mark.promise("O03")
@pytest.mark.parametrize("what", TAMPERED)
def test_an_audit_finds_exactly_the_manual_changes(lived_through: Harness, what: str) -> None:
    tamper, found = TAMPERED[what]
    tamper(lived_through)
    report = audited(lived_through)
    assert brief(report) == found, told(report)
    assert report.proven is not bool(found)
    assert all(one.to_do for one in report.findings)


@pytest.mark.promise("O03")
def test_altered_subscription_versions_are_reported_once_and_leave_their_events_unproven(
    lived_through: Harness,
) -> None:
    _rule_changed(lived_through)
    report = audited(lived_through)
    assert set(report.found) == {"rules_missing"}
    assert report.found["rules_missing"] == len({entry["rules"] for entry in lived_through.journal()} - {""})
    assert report.numbers["unproven"] > 0


@pytest.mark.long
@pytest.mark.promise("O03")
def test_a_cursor_that_was_moved_ahead_is_repaired_by_setting_it_back(lived_through: Harness) -> None:
    """As the finding recommends; what was drained beyond the gap meanwhile stays."""
    harness, runtime = lived_through, runtime_of(lived_through)
    _cursor_ahead(harness)
    append(harness.acme, runtime, "seen")
    drain_whole(harness.acme, runtime)
    assert set(audited(harness).found) == {"journal_missing", "journal_altered"}
    harness.advance(timedelta(minutes=1))
    _drained_from(harness, EVENTS - 1)
    report = audited(harness)
    assert told(report) == []
    assert {row["event_id"] for row in harness.raw("trigger_effects", sub_id="things")} > {
        "unseen-1",
        "unseen-2",
        "seen",
    }


@pytest.mark.long
@pytest.mark.promise("O03")
@pytest.mark.parametrize("lost", [1, 3, EVENTS - 1, EVENTS])
def test_a_journal_that_lost_an_entry_is_repaired_by_draining_again(lived_through: Harness, lost: int) -> None:
    """As the finding recommends: from two below the first number that is missing."""
    _without_entry(lost)(lived_through)
    lived_through.advance(timedelta(minutes=1))
    _drained_from(lived_through, max(0, lost - 2))
    assert told(audited(lived_through)) == []


def _drained_from(harness: Harness, seq: int) -> None:
    """Set the cursor back, and have the rest drained again."""
    harness.change("trigger_cursors", ACME, seq=seq)
    harness.change("event_sequences", ACME, undrained=True)
    drain_whole(harness.acme, runtime_of(harness, poison_ticks=1))
