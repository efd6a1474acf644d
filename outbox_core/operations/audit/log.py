"""Compare a page of the log with the journal to derive the expected effects and find inconsistencies."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key
from outbox_core.effects.model import DEAD_EVENT, NewEffect
from outbox_core.effects.outcomes import bounded
from outbox_core.events.matching import BY_RULES, SubscriptionIndex, effects_for_event
from outbox_core.events.model import Event, Tombstone, Undecodable, missing_between
from outbox_core.events.planning import CARD_GONE, POISON, UNDECODABLE, VOID
from outbox_core.events.subscriptions import name_of_set
from outbox_core.operations.audit.report import UNPROVEN, Fault, Finding

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.events.model import LogEntry
    from outbox_core.events.store import JournalEntry
    from outbox_core.store import TenantStore

MATCHED, UNMATCHED = "matched", "unmatched"
_CACHE_SIZE = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """A range of the log, with the journal entries that overlap it or the preceding sequence number."""

    first_seq: int
    last_seq: int
    entries: Sequence[LogEntry]
    journal: Sequence[JournalEntry]


@dataclass(slots=True, kw_only=True)
class Expected:
    """The effects expected for one log entry, each with its earliest drain time (None if unknown).

    `judged` means that the subscriptions at drain time are known, so any other effect is unexpected. `parked` means
    that the event was dead-lettered, so a replay may have created effects from later subscriptions.
    """

    entry: LogEntry
    rows: dict[str, tuple[NewEffect, datetime | None]] = field(default_factory=dict)
    judged: bool = True
    parked: bool = False


@dataclass(frozen=True, slots=True)
class _BatchResult:
    """The effects (None if unknown) and report category of a log entry according to one journal entry."""

    rows: tuple[NewEffect, ...] | None
    name: str = ""
    fault: Fault | None = None
    text: str = ""


class LogAuditor:
    """Checks log pages in order for one audit. `numbers` counts sequence numbers by outcome."""

    def __init__(self, store: TenantStore, first_seq: int) -> None:
        self.numbers: Counter[str] = Counter()
        self._store = store
        self._first_seq = first_seq
        self._rules: OrderedDict[str, SubscriptionIndex | None] = OrderedDict()
        self._reported_missing: set[str] = set()
        self._expected_counts: dict[str, int | None] = {}

    def judge(self, page: Page) -> tuple[Sequence[Expected], Sequence[Finding]]:
        """Return the page's expected effects and findings, using at most two reads per subscription set."""
        valid = [entry for entry in page.journal if _is_valid(entry)]
        overlapping = [entry for entry in valid if entry.last_seq >= page.first_seq]
        findings = [
            *self._invalid_entries(page),
            *self._missing_events(page, overlapping),
            *self._uncovered(page, overlapping),
            *self._unchained(page, valid, overlapping),
        ]
        covering = _covering(page.entries, overlapping)
        skips = {entry.entry_id: dict(entry.skips) for entry in overlapping}
        expected = []
        for entry in page.entries:
            item, found = self._check_entry(entry, covering[entry.seq], skips)
            expected.append(item)
            findings += found
        findings += self._miscounted(page, overlapping)
        return expected, findings

    def _invalid_entries(self, page: Page) -> Iterator[Finding]:
        for entry in page.journal:
            if page.first_seq <= entry.last_seq <= page.last_seq and not _is_valid(entry):
                yield self._altered(entry, "its range, effect count or skip list is invalid")

    def _missing_events(self, page: Page, overlapping: Sequence[JournalEntry]) -> Iterator[Finding]:
        seqs = [entry.seq for entry in page.entries]
        for first, last in missing_between(page.first_seq - 1, seqs, page.last_seq):
            for entry in overlapping:
                if entry.first_seq <= last and entry.last_seq >= first:
                    self._expected_counts[entry.entry_id] = None
            yield self._finding(Fault.EVENT_MISSING, first, last, "log entries below the cursor are missing")

    def _uncovered(self, page: Page, overlapping: Sequence[JournalEntry]) -> Iterator[Finding]:
        reached = page.first_seq - 1
        for entry in sorted(overlapping, key=lambda entry: entry.first_seq):
            if entry.first_seq > reached + 1:
                yield self._no_entry(reached + 1, entry.first_seq - 1)
            reached = max(reached, entry.last_seq)
        if reached < page.last_seq:
            yield self._no_entry(reached + 1, page.last_seq)

    def _no_entry(self, first: int, last: int) -> Finding:
        return self._finding(Fault.JOURNAL_MISSING, first, last, "no journal entry covers this drained range")

    def _unchained(
        self, page: Page, valid: Sequence[JournalEntry], overlapping: Sequence[JournalEntry]
    ) -> Iterator[Finding]:
        """Check that each entry starts where its predecessor ends, or earlier after a cursor rewind.

        A break is accepted if the preceding sequence number was later drained again. An entry that drains a range again
        may follow a lost entry, whose range is by now either covered or reported.
        """
        by_id = {entry.entry_id: entry for entry in valid}
        begun = [entry for entry in overlapping if entry.first_seq >= page.first_seq]
        elsewhere = {entry.follows for entry in begun if entry.follows} - by_id.keys()
        if elsewhere:
            by_id |= self._store.progress.entries(elsewhere)
        for entry in begun:
            before, previous = entry.first_seq - 1, by_id.get(entry.follows)
            if (not before and not entry.follows) or (previous is not None and previous.last_seq >= before):
                continue
            if any(_drained_later(other, entry) and other.first_seq <= before <= other.last_seq for other in valid):
                continue
            if previous is None and entry.follows and any(_drained_again(other, entry) for other in valid):
                continue
            if not entry.follows:
                yield self._altered(entry, "it has no predecessor but does not start at sequence 1")
            elif previous is None:
                seq, text = (
                    max(before, 1),
                    f"journal entry {entry.follows}, which precedes {entry.entry_id}, is missing",
                )
                yield self._finding(Fault.JOURNAL_MISSING, seq, seq, text, entry_id=entry.follows)
            else:
                yield self._altered(entry, f"there is a gap after its predecessor, which ends at {previous.last_seq}")

    def _check_entry(
        self, entry: LogEntry, covering: Sequence[JournalEntry], skips: Mapping[str, Mapping[int, str]]
    ) -> tuple[Expected, list[Finding]]:
        expected = Expected(entry=entry, judged=bool(covering))
        found: dict[Fault, Finding] = {}
        name = ""
        for journaled in covering:
            reason = skips[journaled.entry_id].get(entry.seq, "")
            result = self._batch_result(entry, journaled, reason)
            self._add(journaled.entry_id, result.rows)
            expected.judged = expected.judged and result.rows is not None
            expected.parked = expected.parked or reason in {UNDECODABLE, POISON}
            for row in result.rows or ():
                _, since = expected.rows.get(row.effect_id, (row, journaled.drained_at))
                drained_at = journaled.drained_at
                oldest = None if since is None or drained_at is None else min(since, drained_at)
                expected.rows[row.effect_id] = (row, oldest)
            if result.fault is not None:
                entry_id = "" if result.fault is Fault.EVENT_ALTERED else journaled.entry_id
                seqs = (entry.seq, entry.seq)
                if result.fault is Fault.RULES_MISSING:
                    seqs = (journaled.first_seq, journaled.last_seq)
                event_id = entry.event_id if isinstance(entry, Event) else ""
                found[result.fault] = self._finding(
                    result.fault, *seqs, result.text, entry_id=entry_id, event_id=event_id
                )
            if result.name and name in {"", UNPROVEN}:
                name = result.name
        if covering and not found.keys() - {Fault.RULES_MISSING}:
            self.numbers[name or UNPROVEN] += 1
        return expected, list(found.values())

    def _batch_result(self, entry: LogEntry, journaled: JournalEntry, reason: str) -> _BatchResult:  # noqa: PLR0911 - one return per case
        match entry:
            case Tombstone():
                text = "the entry was an event when drained but is now a tombstone"
                return _BatchResult((), VOID) if reason == VOID else _BatchResult(None, "", Fault.EVENT_ALTERED, text)
            case Undecodable() | Event() if reason in {UNDECODABLE, POISON}:
                return _BatchResult((self._dead(entry, reason),), reason)
            case Undecodable():
                text = f"the event was readable when drained but no longer is: {entry.error}"
                return _BatchResult(None, "", Fault.EVENT_ALTERED, text)
            case Event() if reason == VOID:
                return _BatchResult(
                    None, "", Fault.EVENT_ALTERED, "the entry was a tombstone when drained but is now an event"
                )
            case Event() if reason == CARD_GONE:
                return _BatchResult((), reason)
            case Event() if reason in BY_RULES:
                return self._match(entry, journaled, reason)
            case _:  # A skip reason written by a newer version.
                return _BatchResult(None, UNPROVEN)

    def _match(self, event: Event, journaled: JournalEntry, reason: str) -> _BatchResult:
        if journaled.rules is None:
            return _BatchResult(None, UNPROVEN)
        index = self._index_of(journaled.rules)
        if index is None:
            reported = journaled.rules in self._reported_missing
            self._reported_missing.add(journaled.rules)
            text = f"the batch's subscription snapshot {journaled.rules} is missing or altered"
            return _BatchResult(None, UNPROVEN, None if reported else Fault.RULES_MISSING, text)
        rows, skip = effects_for_event(event, index.candidates(event.attributes), frozenset(journaled.boards), {})
        if skip != reason:
            text = f"the journal records {reason or 'no'} skip for sequence {event.seq}; expected {skip or 'none'}"
            return _BatchResult(None, "", Fault.JOURNAL_ALTERED, text)
        return _BatchResult(rows, skip or (MATCHED if rows else UNMATCHED))

    def _dead(self, entry: Event | Undecodable, reason: str) -> NewEffect:
        """Build a dead event's record. The journal does not store the original error."""
        if isinstance(entry, Event):
            event_id, document_id = entry.event_id, join_key(self._store.tenant_id, entry.event_id)
            error, error_class = f"dead-lettered by the drain as {reason}; original error not kept", "NotKept"
        else:
            event_id, document_id, error, error_class = "", entry.document_id, entry.error, "UndecodableEvent"
        return NewEffect(
            tenant_id=self._store.tenant_id,
            seq=entry.seq,
            event_id=event_id,
            kind=DEAD_EVENT,
            attributes=None,
            document_id=document_id,
            error=bounded(error),
            error_class=error_class,
        )

    def _index_of(self, name: str) -> SubscriptionIndex | None:
        """Return the index of a stored subscription set, or None if the set is incomplete or altered."""
        if name not in self._rules:
            rules = self._store.subscriptions.remembered(name)
            intact = rules is not None and name_of_set(rules) == name
            if len(self._rules) >= _CACHE_SIZE:
                self._rules.popitem(last=False)
            self._rules[name] = SubscriptionIndex(rules) if rules is not None and intact else None
        self._rules.move_to_end(name)
        return self._rules[name]

    def _add(self, entry_id: str, rows: tuple[NewEffect, ...] | None) -> None:
        so_far = self._expected_counts.get(entry_id, 0)
        self._expected_counts[entry_id] = None if so_far is None or rows is None else so_far + len(rows)

    def _miscounted(self, page: Page, overlapping: Sequence[JournalEntry]) -> Iterator[Finding]:
        """Check each journal entry's effect count once its last sequence number has been audited."""
        for entry in overlapping:
            if entry.last_seq > page.last_seq:
                continue
            expected = self._expected_counts.pop(entry.entry_id, 0)
            if expected is not None and expected != entry.rows and entry.first_seq >= self._first_seq:
                text = f"it records {entry.rows} effects, but its events and subscriptions require {expected}"
                yield self._altered(entry, text)

    def _altered(self, entry: JournalEntry, text: str) -> Finding:
        first, last = sorted((entry.first_seq, entry.last_seq))
        return self._finding(
            Fault.JOURNAL_ALTERED, first, last, f"entry {entry.entry_id}: {text}", entry_id=entry.entry_id
        )

    def _finding(
        self, fault: Fault, first: int, last: int, text: str, *, entry_id: str = "", event_id: str = ""
    ) -> Finding:
        return Finding(
            fault=fault,
            tenant_id=self._store.tenant_id,
            first_seq=first,
            last_seq=last,
            text=text,
            entry_id=entry_id,
            event_id=event_id,
        )


def _is_valid(entry: JournalEntry) -> bool:
    numbers = [seq for seq, _reason in entry.skips]
    inside = all(entry.first_seq <= seq <= entry.last_seq for seq in numbers)
    return 1 <= entry.first_seq <= entry.last_seq and entry.rows >= 0 and inside and len(set(numbers)) == len(numbers)


def _drained_later(entry: JournalEntry, than: JournalEntry) -> bool:
    both = entry.drained_at, than.drained_at
    return both[0] is not None and both[1] is not None and both[0] > both[1]


def _drained_again(entry: JournalEntry, by: JournalEntry) -> bool:
    return _drained_later(by, entry) and entry.first_seq <= by.first_seq <= entry.last_seq


def _covering(entries: Sequence[LogEntry], overlapping: Sequence[JournalEntry]) -> Mapping[int, list[JournalEntry]]:
    """Map sequence numbers to their journal entries. A range that was drained again has several."""
    seqs = [entry.seq for entry in entries]
    covering: dict[int, list[JournalEntry]] = {seq: [] for seq in seqs}
    for entry in overlapping:
        for seq in seqs[bisect_left(seqs, entry.first_seq) : bisect_right(seqs, entry.last_seq)]:
            covering[seq].append(entry)
    return covering
