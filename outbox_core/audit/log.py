"""Hold a page of a log against its journal: what each number owes, and what does not fit."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter, OrderedDict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.domain.audit_report import UNPROVEN, Fault, Finding
from outbox_core.domain.effect import DEAD_EVENT, NewEffect, bounded
from outbox_core.domain.event import Event, Tombstone, Undecodable
from outbox_core.domain.identity import join_key
from outbox_core.domain.sequence import missing_between
from outbox_core.domain.subscription import name_of_set
from outbox_core.drain.matching import BY_RULES, RuleIndex, effects_for_event
from outbox_core.drain.planning import CARD_GONE, POISON, UNDECODABLE, VOID

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.event import LogEntry
    from outbox_core.ports.drain_progress import JournalEntry
    from outbox_core.ports.store import TenantStore

MATCHED, UNMATCHED = "matched", "unmatched"
_MOST_RULE_SETS = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """A stretch of a log, `first_seq` to `last_seq`, and the journal's entries that touch it or the number before."""

    first_seq: int
    last_seq: int
    entries: Sequence[LogEntry]
    journal: Sequence[JournalEntry]


@dataclass(slots=True, kw_only=True)
class Expected:
    """What one number owes: each row, and since when it stood, None where that is not known.

    `judged` says that the rules of then are known, so that a row which is not owed is none of theirs; `parked` that the
    event became a dead one, whose replay makes rows by later rules.
    """

    entry: LogEntry
    rows: dict[str, tuple[NewEffect, datetime | None]] = field(default_factory=dict)
    judged: bool = True
    parked: bool = False


@dataclass(frozen=True, slots=True)
class _Share:
    """What one number is by one entry: its rows, None where they cannot be told, and its name in the count."""

    rows: tuple[NewEffect, ...] | None
    name: str = ""
    fault: Fault | None = None
    text: str = ""


class LogAuditor:
    """One audit's judge of pages, in their order; `numbers` counts what became of each number."""

    def __init__(self, store: TenantStore, first_seq: int) -> None:
        self.numbers: Counter[str] = Counter()
        self._store = store
        self._first_seq = first_seq
        self._rules: OrderedDict[str, RuleIndex | None] = OrderedDict()
        self._untold: set[str] = set()
        self._owes: dict[str, int | None] = {}

    def judge(self, page: Page) -> tuple[Sequence[Expected], Sequence[Finding]]:
        """Return what the page's numbers owe, and what does not fit; two reads at most for each set of rules."""
        sound = [entry for entry in page.journal if _is_sound(entry)]
        touching = [entry for entry in sound if entry.last_seq >= page.first_seq]
        findings = [
            *self._unsound(page),
            *self._missing_events(page, touching),
            *self._uncovered(page, touching),
            *self._unchained(page, sound, touching),
        ]
        covering = _covering(page.entries, touching)
        skips = {entry.entry_id: dict(entry.skips) for entry in touching}
        expected = []
        for entry in page.entries:
            one, found = self._number(entry, covering[entry.seq], skips)
            expected.append(one)
            findings += found
        findings += self._miscounted(page, touching)
        return expected, findings

    def _unsound(self, page: Page) -> Iterator[Finding]:
        for entry in page.journal:
            if page.first_seq <= entry.last_seq <= page.last_seq and not _is_sound(entry):
                yield self._altered(entry, "its range, its rows or its skips cannot be")

    def _missing_events(self, page: Page, touching: Sequence[JournalEntry]) -> Iterator[Finding]:
        seqs = [entry.seq for entry in page.entries]
        for first, last in missing_between(page.first_seq - 1, seqs, page.last_seq):
            for entry in touching:
                if entry.first_seq <= last and entry.last_seq >= first:
                    self._owes[entry.entry_id] = None
            yield self._finding(
                Fault.EVENT_MISSING, first, last, "the log has no entry under a number below the cursor"
            )

    def _uncovered(self, page: Page, touching: Sequence[JournalEntry]) -> Iterator[Finding]:
        reached = page.first_seq - 1
        for entry in sorted(touching, key=lambda entry: entry.first_seq):
            if entry.first_seq > reached + 1:
                yield self._no_entry(reached + 1, entry.first_seq - 1)
            reached = max(reached, entry.last_seq)
        if reached < page.last_seq:
            yield self._no_entry(reached + 1, page.last_seq)

    def _no_entry(self, first: int, last: int) -> Finding:
        return self._finding(Fault.JOURNAL_MISSING, first, last, "the cursor has passed them, and no entry tells of it")

    def _unchained(
        self, page: Page, sound: Sequence[JournalEntry], touching: Sequence[JournalEntry]
    ) -> Iterator[Finding]:
        """Each entry begins where the one that it follows ends, or before it, as after a cursor was set back.

        One that does not is mended where the number before it was drained again since. One that drains again what
        another had drained may follow an entry that was lost: what that one covered is covered by now, or told of.
        """
        known = {entry.entry_id: entry for entry in sound}
        begun = [entry for entry in touching if entry.first_seq >= page.first_seq]
        elsewhere = {entry.follows for entry in begun if entry.follows} - known.keys()
        if elsewhere:
            known |= self._store.progress.entries(elsewhere)
        for entry in begun:
            before, former = entry.first_seq - 1, known.get(entry.follows)
            if (not before and not entry.follows) or (former is not None and former.last_seq >= before):
                continue
            if any(_drained_later(other, entry) and other.first_seq <= before <= other.last_seq for other in sound):
                continue
            if former is None and entry.follows and any(_drained_again(other, entry) for other in sound):
                continue
            if not entry.follows:
                yield self._altered(entry, "it follows no other, and does not begin with the first number")
            elif former is None:
                seq, text = max(before, 1), f"the entry {entry.follows} before {entry.entry_id} is not there"
                yield self._finding(Fault.JOURNAL_MISSING, seq, seq, text, entry_id=entry.follows)
            else:
                yield self._altered(entry, f"the entry that it follows ends with {former.last_seq}")

    def _number(
        self, entry: LogEntry, covering: Sequence[JournalEntry], skips: Mapping[str, Mapping[int, str]]
    ) -> tuple[Expected, list[Finding]]:
        expected = Expected(entry=entry, judged=bool(covering))
        found: dict[Fault, Finding] = {}
        name = ""
        for journaled in covering:
            reason = skips[journaled.entry_id].get(entry.seq, "")
            share = self._share(entry, journaled, reason)
            self._add(journaled.entry_id, share.rows)
            expected.judged = expected.judged and share.rows is not None
            expected.parked = expected.parked or reason in {UNDECODABLE, POISON}
            for row in share.rows or ():
                _, since = expected.rows.get(row.effect_id, (row, journaled.drained_at))
                drained_at = journaled.drained_at
                oldest = None if since is None or drained_at is None else min(since, drained_at)
                expected.rows[row.effect_id] = (row, oldest)
            if share.fault is not None:
                entry_id = "" if share.fault is Fault.EVENT_ALTERED else journaled.entry_id
                seqs = (entry.seq, entry.seq)
                if share.fault is Fault.RULES_MISSING:
                    seqs = (journaled.first_seq, journaled.last_seq)
                event_id = entry.event_id if isinstance(entry, Event) else ""
                found[share.fault] = self._finding(share.fault, *seqs, share.text, entry_id=entry_id, event_id=event_id)
            if share.name and name in {"", UNPROVEN}:
                name = share.name
        if covering and not found.keys() - {Fault.RULES_MISSING}:
            self.numbers[name or UNPROVEN] += 1
        return expected, list(found.values())

    def _share(self, entry: LogEntry, journaled: JournalEntry, reason: str) -> _Share:  # noqa: PLR0911 - one a verdict
        match entry:
            case Tombstone():
                text = "it held an event when it was drained, and is void now"
                return _Share((), VOID) if reason == VOID else _Share(None, "", Fault.EVENT_ALTERED, text)
            case Undecodable() | Event() if reason in {UNDECODABLE, POISON}:
                return _Share((self._dead(entry, reason),), reason)
            case Undecodable():
                text = f"it could be read when it was drained, and cannot be now: {entry.error}"
                return _Share(None, "", Fault.EVENT_ALTERED, text)
            case Event() if reason == VOID:
                return _Share(None, "", Fault.EVENT_ALTERED, "it was void when it was drained, and holds an event now")
            case Event() if reason == CARD_GONE:
                return _Share((), reason)
            case Event() if reason in BY_RULES:
                return self._by_rules(entry, journaled, reason)
            case _:  # A reason of a later version.
                return _Share(None, UNPROVEN)

    def _by_rules(self, event: Event, journaled: JournalEntry, reason: str) -> _Share:
        if journaled.rules is None:
            return _Share(None, UNPROVEN)
        index = self._index_of(journaled.rules)
        if index is None:
            told = journaled.rules in self._untold
            self._untold.add(journaled.rules)
            text = f"the rules of its batch, {journaled.rules}, are not kept as they were"
            return _Share(None, UNPROVEN, None if told else Fault.RULES_MISSING, text)
        rows, skip = effects_for_event(event, index.candidates(event.attributes), frozenset(journaled.boards), {})
        if skip != reason:
            text = f"it tells of {reason or 'no'} skip for {event.seq}, where the event asks for {skip or 'none'}"
            return _Share(None, "", Fault.JOURNAL_ALTERED, text)
        return _Share(rows, skip or (MATCHED if rows else UNMATCHED))

    def _dead(self, entry: Event | Undecodable, reason: str) -> NewEffect:
        """Return the row of a dead event; what it failed with is not in the journal."""
        if isinstance(entry, Event):
            event_id, document_id = entry.event_id, join_key(self._store.tenant_id, entry.event_id)
            error, error_class = f"the drain gave it up as {reason}; what it failed with is not kept", "NotKept"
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

    def _index_of(self, name: str) -> RuleIndex | None:
        """Return the rules of a set as they were, None where they are not all there, or not as they were."""
        if name not in self._rules:
            rules = self._store.subscriptions.remembered(name)
            whole = rules is not None and name_of_set(rules) == name
            if len(self._rules) >= _MOST_RULE_SETS:
                self._rules.popitem(last=False)
            self._rules[name] = RuleIndex(rules) if rules is not None and whole else None
        self._rules.move_to_end(name)
        return self._rules[name]

    def _add(self, entry_id: str, rows: tuple[NewEffect, ...] | None) -> None:
        so_far = self._owes.get(entry_id, 0)
        self._owes[entry_id] = None if so_far is None or rows is None else so_far + len(rows)

    def _miscounted(self, page: Page, touching: Sequence[JournalEntry]) -> Iterator[Finding]:
        """An entry says how many rows it made; it is whole once its last number was judged."""
        for entry in touching:
            if entry.last_seq > page.last_seq:
                continue
            owes = self._owes.pop(entry.entry_id, 0)
            if owes is not None and owes != entry.rows and entry.first_seq >= self._first_seq:
                text = f"it tells of {entry.rows} rows, where the events that it covers owe {owes} by its rules"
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


def _is_sound(entry: JournalEntry) -> bool:
    numbers = [seq for seq, _reason in entry.skips]
    inside = all(entry.first_seq <= seq <= entry.last_seq for seq in numbers)
    return 1 <= entry.first_seq <= entry.last_seq and entry.rows >= 0 and inside and len(set(numbers)) == len(numbers)


def _drained_later(entry: JournalEntry, than: JournalEntry) -> bool:
    both = entry.drained_at, than.drained_at
    return both[0] is not None and both[1] is not None and both[0] > both[1]


def _drained_again(entry: JournalEntry, by: JournalEntry) -> bool:
    return _drained_later(by, entry) and entry.first_seq <= by.first_seq <= entry.last_seq


def _covering(entries: Sequence[LogEntry], touching: Sequence[JournalEntry]) -> Mapping[int, list[JournalEntry]]:
    """Return the journal's entries by the number that they cover; more than one where a log was drained again."""
    seqs = [entry.seq for entry in entries]
    covering: dict[int, list[JournalEntry]] = {seq: [] for seq in seqs}
    for entry in touching:
        for seq in seqs[bisect_left(seqs, entry.first_seq) : bisect_right(seqs, entry.last_seq)]:
            covering[seq].append(entry)
    return covering
