"""Derive the expected effects from the log and the journal, and compare them with the stored ones."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta
from functools import lru_cache
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, split_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.dead_letters import SETTLED_BY_OPERATORS
from outbox_core.engine.model.effect import DEAD_EVENT, LAUNCH, MACHINE_REASONS, PROJECTION, NewEffect, key_of
from outbox_core.engine.model.outcomes import bounded
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.events.model import Event, Tombstone, Undecodable, missing_between
from outbox_core.events.store.log import MongoDrainProgress
from outbox_core.events.subscriptions import Subscription, name_of_set, receivers
from outbox_core.operations.audit.report import UNPROVEN, Fault, Finding
from outbox_core.subscriptions.matching import (
    CARD_GONE,
    MACHINE_CAUSED,
    MATCHING_SKIPS,
    POISON,
    UNDECODABLE,
    VOID,
    SubscriptionIndex,
    effects_for_event,
)
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import JournalEntry
    from outbox_core.tasks.store.effects.reading import CreatedEffect


_MARGIN = timedelta(hours=1)
"""Allowance for server clock adjustments when deciding whether an effect may have expired."""

_AT_ONCE = 1_000
_CACHED_SUBSCRIPTIONS = 1_000
_CACHED_INDEXES = 16


@dataclass(frozen=True, slots=True, kw_only=True)
class LogRange:
    """A range of the log, with the journal entries that overlap it or the preceding sequence number."""

    first_seq: int
    last_seq: int
    entries: Sequence[LogEntry]
    journal: Sequence[JournalEntry]


@dataclass(slots=True, kw_only=True)
class Expected:
    """The effects expected for one log entry, each with its earliest drain time (None if unknown).

    `complete` means that the subscriptions at drain time are known, so any other effect is unexpected. If the event
    was `dead_lettered`, a replay may have created effects from later subscriptions.
    """

    entry: LogEntry
    effects: dict[str, tuple[NewEffect, datetime | None]] = field(default_factory=dict)
    complete: bool = True
    dead_lettered: bool = False


@dataclass(frozen=True, slots=True)
class _BatchResult:
    """The effects (None if unknown) and report category of a log entry according to one journal entry."""

    effects: tuple[NewEffect, ...] | None
    name: str = ""
    fault: Fault | None = None
    text: str = ""


class LogAuditor:
    """Checks log pages in order for one audit. `numbers` counts sequence numbers by outcome."""

    def __init__(self, store: Tenant, first_seq: int) -> None:
        self.numbers: Counter[str] = Counter()
        self._store = store
        self._first_seq = first_seq
        self._index_of = lru_cache(maxsize=_CACHED_INDEXES)(self._read_index)
        self._bot_of = lru_cache(maxsize=_CACHED_SUBSCRIPTIONS)(self._read_bot)
        self._reported_missing: set[str] = set()
        self._expected_counts: dict[str, int | None] = {}

    def check(self, page: LogRange) -> tuple[Sequence[Expected], Sequence[Finding]]:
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

    def _invalid_entries(self, page: LogRange) -> Iterator[Finding]:
        for entry in page.journal:
            if page.first_seq <= entry.last_seq <= page.last_seq and not _is_valid(entry):
                yield self._altered(entry, "its range, effect count or skip list is invalid")

    def _missing_events(self, page: LogRange, overlapping: Sequence[JournalEntry]) -> Iterator[Finding]:
        seqs = [entry.seq for entry in page.entries]
        for first, last in missing_between(page.first_seq - 1, seqs, page.last_seq):
            for entry in overlapping:
                if entry.first_seq <= last and entry.last_seq >= first:
                    self._expected_counts[entry.entry_id] = None
            yield self._finding(Fault.EVENT_MISSING, first, last, "log entries below the cursor are missing")

    def _uncovered(self, page: LogRange, overlapping: Sequence[JournalEntry]) -> Iterator[Finding]:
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
        self, page: LogRange, valid: Sequence[JournalEntry], overlapping: Sequence[JournalEntry]
    ) -> Iterator[Finding]:
        """Check that each entry starts where its predecessor ends, or earlier after a cursor rewind."""
        by_id = {entry.entry_id: entry for entry in valid}
        begun = [entry for entry in overlapping if entry.first_seq >= page.first_seq]
        elsewhere = {entry.follows for entry in begun if entry.follows} - by_id.keys()
        if elsewhere:
            by_id |= self._store.part(MongoDrainProgress).entries(elsewhere)
        for entry in begun:
            previous = by_id.get(entry.follows)
            if not _is_chained(entry, previous) and not _is_break_accepted(entry, previous, valid):
                yield self._broken_chain(entry, previous)

    def _broken_chain(self, entry: JournalEntry, previous: JournalEntry | None) -> Finding:
        if not entry.follows:
            return self._altered(entry, "it has no predecessor but does not start at sequence 1")
        if previous is None:
            seq = max(entry.first_seq - 1, 1)
            text = f"journal entry {entry.follows}, which precedes {entry.entry_id}, is missing"
            return self._finding(Fault.JOURNAL_MISSING, seq, seq, text, entry_id=entry.follows)
        return self._altered(entry, f"there is a gap after its predecessor, which ends at {previous.last_seq}")

    def _check_entry(
        self, entry: LogEntry, covering: Sequence[JournalEntry], skips: Mapping[str, Mapping[int, str]]
    ) -> tuple[Expected, list[Finding]]:
        expected = Expected(entry=entry, complete=bool(covering))
        found: dict[Fault, Finding] = {}
        name = ""
        for journaled in covering:
            reason = skips[journaled.entry_id].get(entry.seq, "")
            result = self._batch_result(entry, journaled, reason)
            self._count_expected(journaled.entry_id, result.effects)
            expected.complete = expected.complete and result.effects is not None
            expected.dead_lettered = expected.dead_lettered or reason in {UNDECODABLE, POISON}
            for effect in result.effects or ():
                _, since = expected.effects.get(effect.effect_id, (effect, journaled.drained_at))
                drained_at = journaled.drained_at
                oldest = None if since is None or drained_at is None else min(since, drained_at)
                expected.effects[effect.effect_id] = (effect, oldest)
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
        if isinstance(entry, Event):
            for launch in self._backfilled(entry):
                expected.effects.setdefault(launch.effect_id, (launch, entry.recorded_at))
        if covering and not found.keys() - {Fault.RULES_MISSING}:
            self.numbers[name or UNPROVEN] += 1
        return expected, list(found.values())

    def _backfilled(self, event: Event) -> Iterator[NewEffect]:
        """Yield the launches that backfills have recorded in the event. No journal entry counts them."""
        for sub_id, repeat in event.backfilled_launches:
            yield NewEffect(
                tenant_id=event.tenant_id,
                seq=event.seq,
                event_id=event.event_id,
                kind=LAUNCH,
                attributes=event.attributes,
                sub_id=sub_id,
                bot_id=self._bot_of(sub_id),
                repeat=repeat,
            )

    def _read_bot(self, sub_id: str) -> str:
        """A removed subscription has no bot, so its id stands in."""
        subscription = self._store.part(MongoSubscriptions).get([sub_id]).get(sub_id)
        return subscription.bot_id if isinstance(subscription, Subscription) else sub_id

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
                text = "the entry was a tombstone when drained but is now an event"
                return _BatchResult(None, "", Fault.EVENT_ALTERED, text)
            case Event() if reason == CARD_GONE:
                return _BatchResult((), reason)
            case Event() if reason in MATCHING_SKIPS:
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
        effects, skip = effects_for_event(event, index.candidates(event.attributes), frozenset(journaled.boards), {})
        if not skip and reason == MACHINE_CAUSED and event.attributes.reason in MACHINE_REASONS:
            return _BatchResult((), reason)  # A journal may record this skip for an event of any source.
        if skip != reason:
            text = f"the journal records {reason or 'no'} skip for sequence {event.seq}; expected {skip or 'none'}"
            return _BatchResult(None, "", Fault.JOURNAL_ALTERED, text)
        return _BatchResult(effects, skip or ("matched" if effects else "unmatched"))

    def _dead(self, entry: Event | Undecodable, reason: str) -> NewEffect:
        """Build a dead event's record. The journal does not store the original error."""
        if isinstance(entry, Event):
            event_id = entry.event_id
            document_id = join_key(self._store.tenant_id, entry.event_id)
            error = f"dead-lettered by the drain as {reason}; original error not kept"
            error_class = "NotKept"
        else:
            event_id = ""
            document_id = entry.document_id
            error = entry.error
            error_class = "UndecodableEvent"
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

    def _read_index(self, name: str) -> SubscriptionIndex | None:
        """Return the index of a stored subscription set, or None if the set is incomplete or altered."""
        subscriptions = self._store.part(MongoSubscriptions).remembered(name)
        if subscriptions is None or name_of_set(subscriptions) != name:
            return None
        return SubscriptionIndex(subscriptions)

    def _count_expected(self, entry_id: str, effects: tuple[NewEffect, ...] | None) -> None:
        so_far = self._expected_counts.get(entry_id, 0)
        self._expected_counts[entry_id] = None if so_far is None or effects is None else so_far + len(effects)

    def _miscounted(self, page: LogRange, overlapping: Sequence[JournalEntry]) -> Iterator[Finding]:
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


def _is_chained(entry: JournalEntry, previous: JournalEntry | None) -> bool:
    """Return whether an entry begins the journal, or leaves no gap after its predecessor."""
    if entry.first_seq == 1 and not entry.follows:
        return True
    return previous is not None and previous.last_seq >= entry.first_seq - 1


def _is_break_accepted(entry: JournalEntry, previous: JournalEntry | None, valid: Sequence[JournalEntry]) -> bool:
    """A break is accepted if the preceding sequence number was later drained again.

    An entry that drains a range again may follow a lost entry, whose range is by now either covered or reported.
    """
    before = entry.first_seq - 1
    if any(_drained_later(other, entry) and other.first_seq <= before <= other.last_seq for other in valid):
        return True
    follows_lost_entry = previous is None and bool(entry.follows)
    return follows_lost_entry and any(_drained_again(other, entry) for other in valid)


def _drained_later(entry: JournalEntry, than: JournalEntry) -> bool:
    return entry.drained_at is not None and than.drained_at is not None and entry.drained_at > than.drained_at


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


class EffectAuditor:
    """Checks effects for one audit. `counts` holds the number of effects that passed, by reason."""

    def __init__(self, store: Tenant, floor: int) -> None:
        self._pruned = range(1, floor + 1)  # An effect can outlast its event, whose id may then be reused.
        self.counts: Counter[str] = Counter()
        self._store = store
        self._versions_of = lru_cache(maxsize=_CACHED_SUBSCRIPTIONS)(self._read_versions)

    def check(self, expected: Sequence[Expected], now: datetime) -> Iterator[Finding]:
        """Yield findings for these entries' effects, using one or two reads per thousand effects."""
        chunk: list[Expected] = []
        count = 0
        for item in expected:
            chunk.append(item)
            count += max(1, len(item.effects))
            if count >= _AT_ONCE:
                yield from self._check_chunk(chunk, now)
                chunk = []
                count = 0
        yield from self._check_chunk(chunk, now)

    def check_task(self, stored: CreatedEffect) -> Iterator[Finding]:
        """Check a task against its key. No other record of it exists, so a deleted task cannot be detected."""
        tenant_id = self._store.tenant_id
        if _expected_key(tenant_id, stored) == stored.effect_id:
            self.counts["standing"] += 1
            return
        text = "its key does not match its kind and task id"
        yield Finding(
            fault=Fault.ROW_ALTERED, tenant_id=tenant_id, first_seq=0, last_seq=0, text=text, effect_id=stored.effect_id
        )

    def _check_chunk(self, chunk: Sequence[Expected], now: datetime) -> Iterator[Finding]:
        events = {item.entry.event_id: item for item in chunk if isinstance(item.entry, Event)}
        dead = [
            effect.document_id for item in chunk for effect, _ in item.effects.values() if effect.kind == DEAD_EVENT
        ]
        if not events and not dead:
            return
        by_id = {stored.effect_id: stored for stored in self._store.part(MongoAdministeredEffects).made(events, dead)}
        absent: list[tuple[Expected, NewEffect, datetime | None]] = []
        for item in chunk:
            for effect_id, (effect, since) in item.effects.items():
                stored = by_id.pop(effect_id, None)
                if stored is None:
                    absent.append((item, effect, since))
                    continue
                altered = _altered_field(stored, effect)
                if altered is None or (stored.seq or 0) in self._pruned:
                    self.counts["standing"] += 1
                else:
                    yield self._finding(
                        Fault.ROW_ALTERED, stored, item, f"the effect's {altered} changed after creation"
                    )
        for stored in by_id.values():
            parts = split_key(stored.effect_id)
            owner = events.get(join_key(*parts[1:-1])) or events.get(parts[1])
            if owner is not None and (stored.seq or 0) not in self._pruned:
                yield from self._check_unexpected(stored, owner)
        yield from self._check_absent(absent, now)

    def _check_absent(
        self, absent: Sequence[tuple[Expected, NewEffect, datetime | None]], now: datetime
    ) -> Iterator[Finding]:
        launches = [effect.effect_id for _item, effect, _since in absent if effect.kind == LAUNCH]
        finished = self._store.effects.finished_runs(launches) if launches else frozenset()
        recent: list[tuple[NewEffect, datetime]] = []
        for item, effect, since in absent:
            earliest = _earliest_creation(item, since)
            if effect.effect_id in finished:
                self.counts["ran"] += 1
            elif earliest is None or now - earliest >= DONE_TTL - _MARGIN:
                self.counts["left"] += 1
            else:
                recent.append((effect, earliest))
        effect_ids = [effect.effect_id for effect, _earliest in recent]
        settled = (
            self._store.part(MongoAuditLog).subjects(SETTLED_BY_OPERATORS, effect_ids) if effect_ids else frozenset()
        )
        for effect, earliest in recent:
            if effect.effect_id in settled:
                self.counts["settled"] += 1
                continue
            what = f"launch of {effect.bot_id} by {effect.sub_id}" if effect.kind == LAUNCH else effect.kind
            yield Finding(
                fault=Fault.ROW_MISSING,
                tenant_id=effect.tenant_id,
                first_seq=effect.seq,
                last_seq=effect.seq,
                text=f"the {what} is missing (expected since {earliest:%Y-%m-%d %H:%M:%SZ})",
                effect_id=effect.effect_id,
                event_id=effect.event_id,
                owed=effect,
            )

    def _check_unexpected(self, stored: CreatedEffect, item: Expected) -> Iterator[Finding]:
        """Check an effect whose event is in the log, but which no journal entry requires."""
        event = item.entry
        tenant_id = self._store.tenant_id
        if not isinstance(event, Event):
            return
        if _expected_key(tenant_id, stored) != stored.effect_id:
            yield self._finding(
                Fault.ROW_ALTERED, stored, item, "its key does not match its kind, event and subscription"
            )
        elif stored.seq != event.seq or stored.attributes != event.attributes:
            what = "sequence number" if stored.seq != event.seq else "event attributes"
            yield self._finding(Fault.ROW_ALTERED, stored, item, f"the effect's {what} changed after creation")
        elif (item.complete or item.dead_lettered) and not self._could_have_matched(stored, event):
            text = "neither the subscriptions at drain time nor any stored version account for this effect"
            yield self._finding(Fault.ROW_UNOWED, stored, item, text)
        elif item.dead_lettered:
            self.counts["rematched"] += 1
        elif item.complete:
            self.counts["raced"] += 1

    def _could_have_matched(self, stored: CreatedEffect, event: Event) -> bool:
        """Return whether an uncommitted batch could have created the effect.

        This happens if a drain crashes or loses a race, and subscriptions or bindings change before the next drain.
        """
        if stored.kind == PROJECTION:
            return event.attributes.tells_of_move
        return any(receivers(event, [subscription]) for subscription in self._versions_of(stored.sub_id))

    def _read_versions(self, sub_id: str) -> Sequence[Subscription]:
        """Return all known versions of a subscription. A drain stores them before it creates effects."""
        current = self._store.part(MongoSubscriptions).get([sub_id]).get(sub_id)
        kept = self._store.part(MongoSubscriptions).versions(sub_id)
        return [*kept, current] if isinstance(current, Subscription) else kept

    def _finding(self, fault: Fault, stored: CreatedEffect, item: Expected, text: str) -> Finding:
        return Finding(
            fault=fault,
            tenant_id=self._store.tenant_id,
            first_seq=item.entry.seq,
            last_seq=item.entry.seq,
            text=text,
            effect_id=stored.effect_id,
            event_id=stored.event_id,
        )


def _expected_key(tenant_id: str, stored: CreatedEffect) -> str | None:
    return key_of(stored.kind, tenant_id, stored.event_id, stored.sub_id, LaunchName.parse(stored.effect_id).repeat)


def _earliest_creation(item: Expected, since: datetime | None) -> datetime | None:
    """Return the earliest time at which an effect could have been created, or None if unknown.

    After a crashed drain or a cursor rewind, an effect can predate its journal entry, but never its event.
    """
    return min(since, item.entry.recorded_at) if since is not None and isinstance(item.entry, Event) else since


def _altered_field(stored: CreatedEffect, effect: NewEffect) -> str | None:
    """Return the first altered field, or None. For dead events, compare only the sequence number and kind."""
    fields: dict[str, tuple[object, object]] = {
        "sequence number": (stored.seq, effect.seq),
        "kind": (stored.kind or LAUNCH, effect.kind),
    }
    if effect.kind != DEAD_EVENT:
        fields["event id"] = (stored.event_id, effect.event_id)
        fields["subscription"] = (stored.sub_id, effect.sub_id)
        fields["event attributes"] = (stored.attributes, effect.attributes)
    return next((name for name, (actual, expected) in fields.items() if actual != expected), None)
