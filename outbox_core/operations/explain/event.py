"""Explain what happened to one event, and why."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import launch_key, projection_key, split_key
from outbox_core.common.limits import DONE_TTL, duration_text
from outbox_core.effects.model import DEAD_EVENT, LAUNCH, PROJECTION
from outbox_core.effects.states import State
from outbox_core.errors import EventNotFoundError
from outbox_core.events.matching import BY_RULES
from outbox_core.events.model import Event, Undecodable, contiguous_length
from outbox_core.events.subscriptions import Subscription, differences
from outbox_core.operations.explain.context import ExplainContext
from outbox_core.operations.explain.history import describe_effect, moment, ran
from outbox_core.operations.explain.model import (
    Drained,
    EventExplanation,
    EventTold,
    LeftRow,
    RuleVerdict,
    Stands,
    Verdict,
    judged,
    nearness,
    skip_text,
)
from outbox_core.operations.listing import event_id_of, rows_of

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from outbox_core.common.limits import Limits
    from outbox_core.effects.pauses import Pause
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store import JournalEntry
    from outbox_core.operations.explain.model import RowStory
    from outbox_core.store import TenantStore


_MAX_LISTED = 3
_WORST_FIRST = (State.FAILED, State.PAUSED, State.BLOCKED, State.PENDING, State.CLAIMED, State.DONE)


def explain_event(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], event: str | int, *, data: bool = False
) -> EventExplanation:
    """Explain an event, given its id or sequence number. Read-only.

    Uses the journal and the subscriptions as they were at drain time. `data` includes the event's payload. Raises
    EventNotFoundError if the event is not in the log.
    """
    context = ExplainContext(store, limits, pauses)
    seq = event if isinstance(event, int) else store.log.find([event]).get(event)
    if seq is None:
        pruned = f"; events up to sequence {context.cursor.floor} were pruned" if context.cursor.floor else ""
        raise EventNotFoundError(f"tenant {store.tenant_id} has no event {str(event)[:100]!r} in its log{pruned}")
    if isinstance(event, str):
        # It may have been appended since the head was read.
        context.head = max(context.head, seq)
    if not 1 <= seq <= context.head:
        extent = f"has sequence numbers 1 to {context.head}" if context.head else "has no events yet"
        raise EventNotFoundError(f"tenant {store.tenant_id} has no event at sequence {seq}: its log {extent}")
    return explain_number(context, seq, data=data)


def explain_number(known: ExplainContext, seq: int, *, data: bool) -> EventExplanation:
    """Explain an allocated sequence number."""
    found = known.store.log.read_after(seq - 1, 1)
    if not found or found[0].seq != seq:
        return _EventExplainer(known, seq, None, data=data).explain((), {})
    return explain_entries(known, found, data=data)[0]


def explain_entries(known: ExplainContext, entries: Sequence[LogEntry], *, data: bool) -> Sequence[EventExplanation]:
    """Explain log entries, reading their effects and runs in bulk."""
    store = known.store
    rows = rows_of(store, entries)
    runs: dict[str, dict[str, Mapping[str, Any]]] = {}
    for effect_id, run in _runs_of(store, entries).items():
        runs.setdefault(split_key(effect_id)[1], {})[effect_id] = run
    return [
        _EventExplainer(known, entry.seq, entry, data=data).explain(
            rows.get(entry.seq, ()), runs.get(event_id_of(store.tenant_id, entry), {})
        )
        for entry in entries
    ]


def _runs_of(store: TenantStore, entries: Sequence[LogEntry]) -> Mapping[str, Mapping[str, Any]]:
    event_ids = [event_id for entry in entries if (event_id := event_id_of(store.tenant_id, entry))]
    return store.effects.runs_of(event_ids) if event_ids else {}


@dataclass(slots=True)
class _EventExplainer:
    """Builds the explanation of one sequence number."""

    context: ExplainContext
    seq: int
    entry: LogEntry | None
    data: bool

    def explain(self, rows: Sequence[Mapping[str, Any]], runs: Mapping[str, Mapping[str, Any]]) -> EventExplanation:
        """Return the explanation, given the event's stored effects and runs."""
        context, entry = self.context, self.entry
        effects = [describe_effect({**row, "run": runs.get(row["_id"])}, context.now, self._waits(row)) for row in rows]
        explanation = EventExplanation(
            tenant_id=context.store.tenant_id,
            seq=self.seq,
            event_id="" if entry is None else event_id_of(context.store.tenant_id, entry),
            verdict="",
            stands=Stands.DRAINED if self.seq <= context.cursor.seq else Stands.WAITING,
            text="",
            event=self._describe_event(),
            rows=tuple(effects),
        )
        if entry is None:
            explanation = replace(explanation, stands=Stands.MISSING)
        present = {story.effect_id for story in effects}
        finished = [
            _expired_effect(effect_id, run) for effect_id, run in sorted(runs.items()) if effect_id not in present
        ]
        if self.seq > context.cursor.seq:
            text, rules = self._why_waiting(), self._current_verdicts()
            verdict = of_waiting(text, rules, effects, finished)
            return replace(explanation, verdict=verdict, text=text, rules=rules, left=tuple(finished))
        if self.seq <= context.cursor.floor:
            text = f"{'its drain record' if entry else 'the event'} was pruned: it is older than OUTBOX_EVENT_RETENTION"
            verdict = of_drained(None, (), effects, finished, "") if effects or finished else text
            return replace(explanation, stands=Stands.DRAINED, verdict=verdict, text=text, left=tuple(finished))
        entries = context.entries_of(self.seq)
        drained = self._drained(entries)
        rules = self._rules(entries, drained)
        left = [*finished, *self._absent(entries, rules, present | {item.effect_id for item in finished})]
        notes = {item.sub_id: item.text for item in left if item.kind == LAUNCH}
        rules = tuple(replace(rule, row=notes.get(rule.sub_id, "")) for rule in rules)
        explanation = replace(explanation, drained=drained, rules=rules, left=tuple(left))
        if entry is None:
            text = "the cursor has passed this sequence number, but the log has no entry for it; run `outbox audit`"
            return replace(explanation, verdict=text, text=text)
        verdict = of_drained(drained, rules, effects, left, self._skip_reason(drained))
        if context.unreadable and not effects and not left:
            verdict += f"; an unreadable subscription matches nothing: {context.unreadable[0]}"
        return replace(explanation, verdict=verdict + self._below_cursor(), text=self._how_drained(drained))

    def _describe_event(self) -> EventTold:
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
            rules_known=any(self.context.rules_of(entry) is not None for entry in entries),
            skip=dict(last.skips).get(self.seq, ""),
            times=len(entries),
        )

    def _skip_reason(self, drained: Drained | None) -> str:
        if drained is None or not drained.skip:
            return ""
        error = f" ({self.entry.error})" if isinstance(self.entry, Undecodable) else ""
        return skip_text(drained.skip) + error

    def _how_drained(self, drained: Drained | None) -> str:
        if drained is None:
            explanation = "the cursor has passed this event, but no journal entry covers it; run `outbox audit`"
            return explanation + self._below_cursor()
        again = f" (latest of {drained.times} drains)" if drained.times > 1 else ""
        by = "" if drained.rules_known else "; no subscription snapshot was stored, so current versions are shown"
        skip = self._skip_reason(drained)
        explanation = f"drained at {moment(drained.at)}{again}{by}" + (f"; {skip}" if skip else "")
        return explanation + self._below_cursor()

    def _below_cursor(self) -> str:
        """Warn if drained sequence numbers are being reused, since the journal may describe a different event."""
        context = self.context
        if context.head >= context.cursor.seq:
            return ""
        return (
            f"; the sequence counter ({context.head}) is below the cursor ({context.cursor.seq}), so draining stopped"
            " and events that reuse a drained sequence number are missed; run `outbox audit`"
        )

    # Before the drain.

    def _why_waiting(self) -> str:
        """Return the first reason why a sequence number above the cursor is not drained yet."""
        context, cursor = self.context, self.context.cursor
        if paused := context.tenant_paused():
            return f"waiting for a drain: {paused}"
        if self._card_is_gone():
            return "waiting for a drain, which will skip it because its card no longer exists"
        ahead = context.ahead
        reached = cursor.seq + contiguous_length(cursor.seq, [item.seq for item in ahead])
        failing = min((seq for seq in cursor.poison.counts if cursor.seq < seq <= self.seq), default=None)
        if failing is not None and failing <= reached + 1:
            which = "it" if failing == self.seq else f"the earlier event at sequence {failing}"
            times = f"{cursor.poison.counts[failing]} of {context.limits.poison_ticks} attempts"
            return f"waiting for a drain: {which} has failed {times}; at the limit it is dead-lettered and skipped"
        at_end = len(ahead) < context.limits.event_batch
        if reached < self.seq and (at_end or reached < ahead[-1].seq):
            gap = reached + 1
            since = min((mark.at for mark in cursor.marks if mark.last_seq >= gap), default=None)
            detected = f"since {moment(since)}" if since else "not yet seen by a drain"
            grace = f"{context.limits.gap_grace.total_seconds():g} s"
            which = "this sequence number" if gap == self.seq else f"sequence {gap}"
            return f"waiting on a gap at {which} ({detected}); a drain skips it after {grace} unless its writer commits"
        before = self.seq - cursor.seq - 1
        ahead_of_it = "1 event" if before == 1 else f"{before} events"
        return f"waiting for a drain, with {ahead_of_it} ahead of it; if this persists, check the worker and beat"

    def _card_is_gone(self) -> bool:
        attributes = self.entry.attributes if isinstance(self.entry, Event) else None
        if attributes is None or not attributes.concerns_card or attributes.tells_of_deletion:
            return False
        return not self.context.stands(attributes.subject)

    # Subscriptions.

    def _current_verdicts(self) -> tuple[RuleVerdict, ...]:
        """Match an undrained event against the current subscriptions."""
        if not isinstance(self.entry, Event) or self._card_is_gone():
            return ()
        attributes = self.entry.attributes
        enabled = [rule for rule in self.context.rules.values() if rule.enabled]
        return tuple(judged(rule, attributes, self.seq, then=False) for rule in enabled)

    def _rules(self, entries: Sequence[JournalEntry], drained: Drained | None) -> tuple[RuleVerdict, ...]:
        """Match the subscriptions that were enabled at drain time, and explain why the others were not evaluated."""
        if not isinstance(self.entry, Event) or (drained is not None and drained.skip not in BY_RULES):
            return ()
        then = self._subscriptions_at_drain(entries)
        now = self.context.rules
        evaluated = {key: rule for key, rule in now.items() if rule.enabled} if then is None else then
        verdicts = [judged(rule, self.entry.attributes, self.seq, then=True) for rule in evaluated.values()]
        if then is not None:
            verdicts = [
                replace(item, since=_changes_since(then[item.sub_id], now.get(item.sub_id))) for item in verdicts
            ]
        verdicts += [self._not_evaluated(rule, drained) for key, rule in now.items() if key not in evaluated]
        return tuple(verdicts)

    def _subscriptions_at_drain(self, entries: Sequence[JournalEntry]) -> Mapping[str, Subscription] | None:
        """Return the subscriptions evaluated, each in the version that matched in any batch, or else the latest."""
        sets = [rules for entry in entries if (rules := self.context.rules_of(entry)) is not None]
        evaluated: dict[str, Subscription] = {}
        for rules in sets:
            for sub_id, rule in rules.items():
                before = evaluated.get(sub_id)
                if before is None or not self._matches(before):
                    evaluated[sub_id] = rule
        return evaluated if sets else None

    def _matches(self, rule: Subscription) -> bool:
        attributes = self.entry.attributes if isinstance(self.entry, Event) else None
        return attributes is not None and judged(rule, attributes, self.seq, then=True).verdict is Verdict.MATCHED

    def _not_evaluated(self, rule: Subscription, drained: Drained | None) -> RuleVerdict:
        """Explain why a current subscription was not evaluated at drain time."""
        at = None if drained is None else drained.at
        later = rule.created_at is not None and at is not None and rule.created_at >= at
        verdict = Verdict.LATER if later else Verdict.DISABLED
        when = f"was created at {moment(rule.created_at)}, after the event was drained"
        text = when if later else "was disabled or unreadable when the event was drained"
        return RuleVerdict(sub_id=rule.sub_id, bot_id=rule.bot_id, verdict=verdict, text=text, version=rule.version)

    def _absent(
        self, entries: Sequence[JournalEntry], rules: Sequence[RuleVerdict], present: Container[str]
    ) -> Iterator[LeftRow]:
        """Yield the expected effects that have neither a document nor a run record."""
        event = self.entry
        if not isinstance(event, Event):
            return
        tenant, attributes = self.context.store.tenant_id, event.attributes
        left = f"effect may have expired: done effects are kept for {DONE_TTL.days} days"
        old = self.context.now - event.recorded_at >= DONE_TTL
        text = left if old else "effect is missing; run `outbox audit`"
        expected = [(LAUNCH, item.sub_id, launch_key(tenant, event.event_id, item.sub_id)) for item in _matched(rules)]
        bound = any(
            attributes.snapshot.board in entry.boards and dict(entry.skips).get(self.seq, "") in BY_RULES
            for entry in entries
        )
        if attributes.tells_of_move and bound:
            expected.append((PROJECTION, "", projection_key(tenant, event.event_id)))
        for kind, sub_id, effect_id in expected:
            if effect_id not in present:
                yield LeftRow(effect_id=effect_id, kind=kind, sub_id=sub_id, text=text)

    # Effects.

    def _waits(self, row: Mapping[str, Any]) -> list[str]:
        """Return the reasons for an effect's delay that its document does not record."""
        context = self.context
        if row.get("state") not in (State.PENDING, State.PAUSED, State.BLOCKED):
            return []
        waits = [flow] if (flow := context.flow_wait(row)) else []
        if tenant := context.tenant_paused():
            waits.append(tenant)
        sub_id, bot_id = str(row.get("sub_id") or ""), str(row.get("bot_id") or "")
        rule = context.rule(sub_id)
        if paused := context.paused(sub_id, rule.bot_id if isinstance(rule, Subscription) else bot_id):
            waits.append(paused)
        if row.get("kind") == LAUNCH and row.get("state") == State.PENDING:
            if isinstance(rule, str):
                waits.append(f"its subscription is unreadable, so every attempt fails until it is fixed: {rule}")
            elif rule is None and not paused:
                waits.append("it will be dropped because its subscription was removed")
            elif rule is not None and not rule.enabled:
                waits.append("it will be dropped because its subscription is disabled")
            elif rule is not None and rule.delay and not row.get("claims") and _is_later(row, context):
                waits.append(f"its subscription has a delay of {duration_text(rule.delay)}")
        return waits


def _is_later(row: Mapping[str, Any], context: ExplainContext) -> bool:
    return isinstance(due := row.get("not_before"), datetime) and due > context.now


def _matched(rules: Iterable[RuleVerdict]) -> list[RuleVerdict]:
    return [rule for rule in rules if rule.verdict is Verdict.MATCHED]


def _expired_effect(effect_id: str, run: Mapping[str, Any]) -> LeftRow:
    """Describe an expired effect from its run record."""
    summary = ran(run)
    text = "its bot finished" if summary.error is None else f"its last run failed: {summary.error}"
    sub_id = split_key(effect_id)[-1]
    return LeftRow(effect_id=effect_id, kind=LAUNCH, sub_id=sub_id, text=f"effect expired; {text}", run=summary)


def _changes_since(then: Subscription, now: Subscription | None) -> tuple[str, ...]:
    """Return how a subscription has changed since the drain."""
    if now is None:
        return ("removed since",)
    changes = [f"edited since: {item}" for item in differences(then, now)]
    if not now.enabled:
        changes.append("disabled since")
    return tuple(changes)


def of_waiting(
    why: str, rules: Sequence[RuleVerdict], rows: Sequence[RowStory] = (), left: Sequence[LeftRow] = ()
) -> str:
    """Summarize an undrained event. It may already have effects if a drain crashed after creating them."""
    if fired := _fired(rows, left):
        return f"{fired}; the cursor has not reached it yet: {why}"
    matching = [rule.sub_id for rule in rules if rule.verdict is Verdict.MATCHED]
    if not matching:
        return f"has not fired: {why}"
    return f"has not fired: {why}; currently matches {_join_names(matching)}"


def of_drained(
    drained: Drained | None,
    rules: Sequence[RuleVerdict],
    rows: Sequence[RowStory],
    left: Sequence[LeftRow],
    skip_said: str,
) -> str:
    """Summarize a drained event."""
    if fired := _fired(rows, left):
        return fired + _near_miss(rules)
    dead = [row for row in rows if row.kind == DEAD_EVENT]
    if dead:
        return f"did not fire: {skip_said or dead[0].text}" + (f"; {dead[0].text}" if skip_said else "")
    if skip_said:
        return f"did not fire: {skip_said}"
    if drained is None:
        return "did not fire, as far as is known: no journal entry covers the event; run `outbox audit`"
    return _unmatched(rules)


def _fired(rows: Sequence[RowStory], left: Sequence[LeftRow]) -> str:
    """Summarize the event's effects, excluding dead-event records. Return "" if there are none."""
    effects = _worst_first([row for row in rows if row.kind != DEAD_EVENT])
    parts = [_effect_text(row) for row in effects] + [_absent_text(absent) for absent in left]
    more = f"; and {len(parts) - _MAX_LISTED} more" if len(parts) > _MAX_LISTED else ""
    return f"fired: {'; '.join(parts[:_MAX_LISTED])}{more}" if parts else ""


def _near_miss(rules: Sequence[RuleVerdict]) -> str:
    """Describe the closest subscription that did not match, which may be the one the operator is looking for."""
    others = [rule for rule in rules if rule.verdict in {Verdict.TERM, Verdict.HORIZON}]
    if not others:
        return ""
    nearest = max(others, key=nearness)
    if len(others) == 1:
        return f"; subscription {nearest.sub_id} did not match: it {nearest.text}"
    return f"; {len(others)} subscriptions did not match; the closest, {nearest.sub_id}, {nearest.text}"


def _unmatched(rules: Sequence[RuleVerdict]) -> str:
    if not rules:
        return "did not fire: there were no subscriptions"
    nearest = max(rules, key=nearness)
    if len(rules) == 1:
        return f"did not fire: subscription {nearest.sub_id} {nearest.text}"
    return f"did not fire: none of {len(rules)} subscriptions matched; the closest, {nearest.sub_id}, {nearest.text}"


def _effect_text(row: RowStory) -> str:
    if row.kind == PROJECTION:
        return f"the board's projection: {row.text}"
    return f"subscription {row.sub_id}, bot {row.bot_id}: {row.text}"


def _absent_text(left: LeftRow) -> str:
    return (
        f"the board's projection: {left.text}"
        if left.kind == PROJECTION
        else f"subscription {left.sub_id}: {left.text}"
    )


def _worst_first(rows: Sequence[RowStory]) -> list[RowStory]:
    order = {state.value: rank for rank, state in enumerate(_WORST_FIRST)}
    return sorted(rows, key=lambda row: (order.get(row.state, -1), row.outcome == "delivered", row.effect_id))


def _join_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more
