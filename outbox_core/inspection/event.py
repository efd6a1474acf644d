"""Explain one event of a log: what became of it, and why."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from outbox_core.domain.effect import LAUNCH, PROJECTION
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import EventNotFoundError
from outbox_core.domain.event import Event, Undecodable
from outbox_core.domain.explanation import (
    Drained,
    EventExplanation,
    EventTold,
    LeftRow,
    RuleVerdict,
    Stands,
    Verdict,
    judged,
    skip_text,
)
from outbox_core.domain.identity import launch_key, projection_key, split_key
from outbox_core.domain.limits import DONE_TTL
from outbox_core.domain.sequence import contiguous_length
from outbox_core.domain.subscription import Subscription, differences
from outbox_core.drain.matching import BY_RULES
from outbox_core.inspection.context import ExplainContext
from outbox_core.inspection.history import describe_effect, moment, ran
from outbox_core.inspection.listing import event_id_of, rows_of
from outbox_core.inspection.verdicts import of_drained, of_waiting

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from outbox_core.domain.event import LogEntry
    from outbox_core.domain.limits import Limits
    from outbox_core.domain.pause import Pause
    from outbox_core.ports.drain_progress import JournalEntry
    from outbox_core.ports.store import TenantStore


def explain_event(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], event: str | int, *, data: bool = False
) -> EventExplanation:
    """Explain the event of this id, or of this number.

    From the drain's journal, also for events that were drained long ago, by the rules of then. `data` takes the
    event's own along. Raises EventNotFoundError where the log has no such event; changes nothing.
    """
    known = ExplainContext(store, limits, pauses)
    seq = event if isinstance(event, int) else store.log.find([event]).get(event)
    if seq is None:
        raise EventNotFoundError(f"tenant {store.tenant_id} has no event {str(event)[:100]!r} in its log")
    if isinstance(event, str):
        # It may have been appended since the head was read.
        known.head = max(known.head, seq)
    if not 1 <= seq <= known.head:
        given_out = f"gave out the numbers 1 to {known.head}" if known.head else "has no events yet"
        raise EventNotFoundError(f"tenant {store.tenant_id} has no event number {seq}: its log {given_out}")
    return explain_number(known, seq, data=data)


def explain_number(known: ExplainContext, seq: int, *, data: bool) -> EventExplanation:
    """Explain one number of a log that was given out."""
    found = known.store.log.read_after(seq - 1, 1)
    if not found or found[0].seq != seq:
        return _Number(known, seq, None, data=data).explained((), {})
    return explain_entries(known, found, data=data)[0]


def explain_entries(known: ExplainContext, entries: Sequence[LogEntry], *, data: bool) -> Sequence[EventExplanation]:
    """Explain entries of a log; their rows and runs are read together."""
    store = known.store
    rows = rows_of(store, entries)
    runs: dict[str, dict[str, Mapping[str, Any]]] = {}
    for effect_id, run in _runs_of(store, entries).items():
        runs.setdefault(split_key(effect_id)[1], {})[effect_id] = run
    return [
        _Number(known, entry.seq, entry, data=data).explained(
            rows.get(entry.seq, ()), runs.get(event_id_of(store.tenant_id, entry), {})
        )
        for entry in entries
    ]


def _runs_of(store: TenantStore, entries: Sequence[LogEntry]) -> Mapping[str, Mapping[str, Any]]:
    named = [event_id for entry in entries if (event_id := event_id_of(store.tenant_id, entry))]
    return store.effects.runs_of(named) if named else {}


@dataclass(slots=True)
class _Number:
    """One number of a log, and what is asked about it."""

    known: ExplainContext
    seq: int
    entry: LogEntry | None
    data: bool

    def explained(self, rows: Sequence[Mapping[str, Any]], runs: Mapping[str, Mapping[str, Any]]) -> EventExplanation:
        """Return the whole explanation, with the rows and the runs that are there."""
        known, entry = self.known, self.entry
        stories = [describe_effect({**row, "run": runs.get(row["_id"])}, known.now, self._waits(row)) for row in rows]
        told = EventExplanation(
            tenant_id=known.store.tenant_id,
            seq=self.seq,
            event_id="" if entry is None else event_id_of(known.store.tenant_id, entry),
            verdict="",
            stands=Stands.DRAINED if self.seq <= known.cursor.seq else Stands.WAITING,
            text="",
            event=self._told(),
            rows=tuple(stories),
        )
        if entry is None:
            told = replace(told, stands=Stands.MISSING)
        there = {story.effect_id for story in stories}
        finished = [_ran(effect_id, run) for effect_id, run in sorted(runs.items()) if effect_id not in there]
        if self.seq > known.cursor.seq:
            text, rules = self._why_waiting(), self._rules_of_now()
            verdict = of_waiting(text, rules, stories, finished)
            return replace(told, verdict=verdict, text=text, rules=rules, left=tuple(finished))
        entries = known.entries_of(self.seq)
        drained = self._drained(entries)
        rules = self._rules(entries, drained)
        left = [*finished, *self._absent(entries, rules, there | {one.effect_id for one in finished})]
        said = {one.sub_id: one.text for one in left if one.kind == LAUNCH}
        rules = tuple(replace(rule, row=said.get(rule.sub_id, "")) for rule in rules)
        told = replace(told, drained=drained, rules=rules, left=tuple(left))
        if entry is None:
            text = "the log has no entry under this number, and the cursor has passed it; `outbox audit` looks into it"
            return replace(told, verdict=text, text=text)
        verdict = of_drained(drained, rules, stories, left, self._skip_said(drained))
        if known.unreadable and not stories and not left:
            verdict += f"; a rule that cannot be read matches nothing: {known.unreadable[0]}"
        return replace(told, verdict=verdict + self._below_cursor(), text=self._how_drained(drained))

    def _told(self) -> EventTold:
        if not isinstance(self.entry, Event):
            return EventTold(attributes=None)
        return EventTold(
            attributes=self.entry.attributes,
            recorded_at=self.entry.recorded_at,
            occurred_at=self.entry.occurred_at,
            data=self.entry.data if self.data else None,
        )

    def _drained(self, entries: Sequence[JournalEntry]) -> Drained | None:
        if not entries:
            return None
        last = entries[-1]
        return Drained(
            entry_id=last.entry_id,
            at=last.drained_at,
            rules_known=any(self.known.rules_of(entry) is not None for entry in entries),
            skip=dict(last.skips).get(self.seq, ""),
            times=len(entries),
        )

    def _skip_said(self, drained: Drained | None) -> str:
        if drained is None or not drained.skip:
            return ""
        error = f" ({self.entry.error})" if isinstance(self.entry, Undecodable) else ""
        return skip_text(drained.skip) + error

    def _how_drained(self, drained: Drained | None) -> str:
        if drained is None:
            told = "the cursor has passed it, and no entry of the journal tells of it; `outbox audit` looks into it"
            return told + self._below_cursor()
        again = f", the last of {drained.times} times" if drained.times > 1 else ""
        by = "" if drained.rules_known else "; the rules of then are not kept, so those of now were asked"
        skip = self._skip_said(drained)
        told = f"drained at {moment(drained.at)}{again}{by}" + (f"; {skip}" if skip else "")
        return told + self._below_cursor()

    def _below_cursor(self) -> str:
        """Say so where numbers are given again that were drained: whatever was told of this one may be of another."""
        known = self.known
        if known.head >= known.cursor.seq:
            return ""
        return (
            f"; the counter stands at {known.head}, below the cursor at {known.cursor.seq}, so nothing is drained, and"
            " an event that is newer than its batch was never seen; `outbox audit` looks into it"
        )

    # Before the drain.

    def _why_waiting(self) -> str:
        """Say what a number above the cursor waits for: the first thing in its way."""
        known, cursor = self.known, self.known.cursor
        if paused := known.tenant_paused():
            return f"waits for a drain: {paused}"
        if self._card_is_gone():
            return "waits for a drain, which will pass it: its card is gone, so it launches nothing"
        ahead = known.ahead
        reached = cursor.seq + contiguous_length(cursor.seq, [one.seq for one in ahead])
        failing = min((seq for seq in cursor.poison.counts if cursor.seq < seq <= self.seq), default=None)
        if failing is not None and failing <= reached + 1:
            which = "it fails" if failing == self.seq else f"the event number {failing} before it fails"
            times = f"{cursor.poison.counts[failing]} of {known.limits.poison_ticks} times"
            return f"waits for a drain: {which} each time, {times} so far; then it is parked, and the rest goes on"
        whole = len(ahead) < known.limits.event_batch
        if reached < self.seq and (whole or reached < ahead[-1].seq):
            hole = reached + 1
            since = min((mark.at for mark in cursor.marks if mark.last_seq >= hole), default=None)
            seen = f"since {moment(since)}" if since else "no drain has met it yet"
            grace = f"{known.limits.gap_grace.total_seconds():g} s"
            which = "nothing is stored under it" if hole == self.seq else f"nothing is stored under number {hole}"
            return f"waits: {which} ({seen}); a writer may be under way, and after {grace} a drain goes past it"
        before = self.seq - cursor.seq - 1
        ahead_of_it = "1 number" if before == 1 else f"{before} numbers"
        return f"waits for a drain, with {ahead_of_it} before it; a worker and its ticks see to that"

    def _card_is_gone(self) -> bool:
        seen = self.entry.attributes if isinstance(self.entry, Event) else None
        if seen is None or not seen.concerns_card or seen.tells_of_deletion:
            return False
        return not self.known.stands(seen.subject)

    # The rules.

    def _rules_of_now(self) -> tuple[RuleVerdict, ...]:
        """Ask the rules of now about what was not drained yet."""
        if not isinstance(self.entry, Event) or self._card_is_gone():
            return ()
        seen = self.entry.attributes
        enabled = [rule for rule in self.known.rules.values() if rule.enabled]
        return tuple(judged(rule, seen, self.seq, then=False) for rule in enabled)

    def _rules(self, entries: Sequence[JournalEntry], drained: Drained | None) -> tuple[RuleVerdict, ...]:
        """Ask the rules of then, and say of those of now that were not among them why not."""
        if not isinstance(self.entry, Event) or (drained is not None and drained.skip not in BY_RULES):
            return ()
        then = self._rules_then(entries)
        now = self.known.rules
        asked = {key: rule for key, rule in now.items() if rule.enabled} if then is None else then
        verdicts = [judged(rule, self.entry.attributes, self.seq, then=True) for rule in asked.values()]
        if then is not None:
            verdicts = [replace(one, since=_since(then[one.sub_id], now.get(one.sub_id))) for one in verdicts]
        verdicts += [self._not_asked(rule, drained) for key, rule in now.items() if key not in asked]
        return tuple(verdicts)

    def _rules_then(self, entries: Sequence[JournalEntry]) -> Mapping[str, Subscription] | None:
        """Return the rules that were asked, of several batches each as it matched, else as it was last."""
        sets = [rules for entry in entries if (rules := self.known.rules_of(entry)) is not None]
        asked: dict[str, Subscription] = {}
        for rules in sets:
            for sub_id, rule in rules.items():
                before = asked.get(sub_id)
                if before is None or not self._matches(before):
                    asked[sub_id] = rule
        return asked if sets else None

    def _matches(self, rule: Subscription) -> bool:
        seen = self.entry.attributes if isinstance(self.entry, Event) else None
        return seen is not None and judged(rule, seen, self.seq, then=True).verdict is Verdict.MATCHED

    def _not_asked(self, rule: Subscription, drained: Drained | None) -> RuleVerdict:
        """Say why a rule of now was not asked then."""
        at = None if drained is None else drained.at
        later = rule.created_at is not None and at is not None and rule.created_at >= at
        verdict = Verdict.LATER if later else Verdict.DISABLED
        when = f"was made at {moment(rule.created_at)}, after the event was drained"
        text = when if later else "was not enabled, or could not be read, when the event was drained"
        return RuleVerdict(sub_id=rule.sub_id, bot_id=rule.bot_id, verdict=verdict, text=text, version=rule.version)

    def _absent(
        self, entries: Sequence[JournalEntry], rules: Sequence[RuleVerdict], known_of: Container[str]
    ) -> Iterator[LeftRow]:
        """Yield the rows that the event was owed, and of which nothing is there."""
        event = self.entry
        if not isinstance(event, Event):
            return
        tenant, seen = self.known.store.tenant_id, event.attributes
        left = f"its row may have left: done rows stay for {DONE_TTL.days} days"
        old = self.known.now - event.recorded_at >= DONE_TTL
        text = left if old else "its row is missing; `outbox audit` looks into it"
        owed = [(LAUNCH, one.sub_id, launch_key(tenant, event.event_id, one.sub_id)) for one in _matched(rules)]
        bound = any(
            seen.snapshot.board in entry.boards and dict(entry.skips).get(self.seq, "") in BY_RULES for entry in entries
        )
        if seen.tells_of_move and bound:
            owed.append((PROJECTION, "", projection_key(tenant, event.event_id)))
        for kind, sub_id, effect_id in owed:
            if effect_id not in known_of:
                yield LeftRow(effect_id=effect_id, kind=kind, sub_id=sub_id, text=text)

    # The rows.

    def _waits(self, row: Mapping[str, Any]) -> list[str]:
        """Return what keeps a row waiting that its document does not tell of."""
        known = self.known
        if row.get("state") not in {State.PENDING, State.PAUSED}:
            return []
        waits = []
        if tenant := known.tenant_paused():
            waits.append(tenant)
        sub_id, bot_id = str(row.get("sub_id") or ""), str(row.get("bot_id") or "")
        rule = known.rule(sub_id)
        if paused := known.paused(sub_id, rule.bot_id if isinstance(rule, Subscription) else bot_id):
            waits.append(paused)
        if row.get("kind") == LAUNCH and row.get("state") == State.PENDING:
            if isinstance(rule, str):
                waits.append(f"its rule cannot be read, and each try fails until that is mended: {rule}")
            elif rule is None and not paused:
                waits.append("its rule is gone: it will be dropped")
            elif rule is not None and not rule.enabled:
                waits.append("its rule is disabled: it will be dropped")
        return waits


def _matched(rules: Iterable[RuleVerdict]) -> list[RuleVerdict]:
    return [rule for rule in rules if rule.verdict is Verdict.MATCHED]


def _ran(effect_id: str, run: Mapping[str, Any]) -> LeftRow:
    """Tell of a row that has left by its run."""
    told = ran(run)
    text = "its bot had finished" if told.error is None else f"the last run of its bot had failed: {told.error}"
    sub_id = split_key(effect_id)[-1]
    return LeftRow(effect_id=effect_id, kind=LAUNCH, sub_id=sub_id, text=f"its row has left; {text}", run=told)


def _since(then: Subscription, now: Subscription | None) -> tuple[str, ...]:
    """Return what is different about a rule by now."""
    if now is None:
        return ("removed since",)
    told = [f"edited since: {one}" for one in differences(then, now)]
    if not now.enabled:
        told.append("disabled since")
    return tuple(told)
