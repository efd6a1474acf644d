"""Explain what happened to one event, and why."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.ids import projection_key, split_key
from outbox_core.common.limits import DONE_TTL, duration_text
from outbox_core.common.redaction import redact_value
from outbox_core.engine.model.effect import DEAD_EVENT, LAUNCH, PROJECTION, TASK
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.states import State
from outbox_core.errors import EventNotFoundError
from outbox_core.events.model import Event, Undecodable, contiguous_length
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.staged import MongoStagedEvents
from outbox_core.events.subscriptions import Subscription, differences
from outbox_core.operations.explain.history import called_task_text, describe_effect, describe_run, moment
from outbox_core.operations.explain.model import (
    AbsentEffect,
    DrainBatch,
    DrainStatus,
    EventExplanation,
    EventSummary,
    MatchOutcome,
    SubscriptionMatch,
    describe_match,
    nearness,
    skip_text,
)
from outbox_core.operations.explain.waiting import obstacles
from outbox_core.operations.listing import effects_of, event_id_of, seqs_by_event_id
from outbox_core.subscriptions.backfill import launch_ids_of
from outbox_core.subscriptions.matching import MATCHING_SKIPS
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import JournalEntry
    from outbox_core.operations.explain.context import ExplainContext
    from outbox_core.operations.explain.model import EffectSummary


_MAX_LISTED = 3
_WORST_FIRST = (State.FAILED, State.PAUSED, State.BLOCKED, State.PENDING, State.CLAIMED, State.DONE)


def explain_event(context: ExplainContext, event: str | int, *, data: bool) -> EventExplanation:
    """Explain an event, given its id or sequence number.

    Uses the journal and the subscriptions as they were at drain time. `data` includes the event's payload. Raises
    EventNotFoundError if the event is not in the log.
    """
    store = context.store
    seq = event if isinstance(event, int) else store.part(MongoEventLog).find([event]).get(event)
    if seq is None:
        pruned = f"; events up to sequence {context.cursor.floor} were pruned" if context.cursor.floor else ""
        staged = (
            "; some of its published events still wait for a worker to add them"
            if store.part(MongoStagedEvents).exist()
            else ""
        )
        missing = f"tenant {store.tenant_id} has no event {str(event)[:100]!r} in its log"
        raise EventNotFoundError(missing + pruned + staged)
    if isinstance(event, str):
        # It may have been appended since the head was read.
        context.head = max(context.head, seq)
    if not 1 <= seq <= context.head:
        extent = f"has sequence numbers 1 to {context.head}" if context.head else "has no events yet"
        raise EventNotFoundError(f"tenant {store.tenant_id} has no event at sequence {seq}: its log {extent}")
    return explain_number(context, seq, data=data)


def explain_number(context: ExplainContext, seq: int, *, data: bool) -> EventExplanation:
    """Explain an allocated sequence number."""
    found = context.store.part(MongoEventLog).read_after(seq - 1, 1)
    if not found or found[0].seq != seq:
        return _EventExplainer(context, seq, None, data=data, tasks={}).explain((), {})
    return explain_entries(context, found, data=data)[0]


def explain_entries(context: ExplainContext, entries: Sequence[LogEntry], *, data: bool) -> Sequence[EventExplanation]:
    """Explain log entries, reading their effects and runs in bulk."""
    store = context.store
    stored = effects_of(store, entries)
    event_ids = list(seqs_by_event_id(store.tenant_id, entries))
    stored_runs = store.part(MongoAdministeredEffects).runs_of(event_ids) if event_ids else {}
    runs: dict[str, dict[str, Mapping[str, Any]]] = {}
    for effect_id, run in stored_runs.items():
        runs.setdefault(split_key(effect_id)[1], {})[effect_id] = run
    tasks = context.tasks_of(stored_runs)
    return [
        _EventExplainer(context, entry.seq, entry, data=data, tasks=tasks).explain(
            stored.get(entry.seq, ()), runs.get(event_id_of(store.tenant_id, entry), {})
        )
        for entry in entries
    ]


@dataclass(slots=True)
class _EventExplainer:
    """Builds the explanation of one sequence number."""

    context: ExplainContext
    seq: int
    entry: LogEntry | None
    data: bool
    tasks: Mapping[str, StoredEffect]

    def explain(self, stored: Sequence[StoredEffect], runs: Mapping[str, Mapping[str, Any]]) -> EventExplanation:
        """Return the explanation, given the event's stored effects and runs."""
        context = self.context
        entry = self.entry
        stored = [effect.with_subscribed(context.subscribed_tasks) for effect in stored]
        effects = [
            describe_effect(effect, context.now, self._waits(effect), runs.get(effect.effect_id)) for effect in stored
        ]
        effects += [self._describe_task(launch_id) for launch_id in sorted(runs) if launch_id in self.tasks]
        explanation = EventExplanation(
            tenant_id=context.store.tenant_id,
            seq=self.seq,
            event_id="" if entry is None else event_id_of(context.store.tenant_id, entry),
            verdict="",
            stands=DrainStatus.DRAINED if self.seq <= context.cursor.seq else DrainStatus.WAITING,
            text="",
            event=self._describe_event(),
            rows=tuple(effects),
        )
        if entry is None:
            explanation = replace(explanation, stands=DrainStatus.MISSING)
        present = {effect.effect_id for effect in effects}
        finished = [
            _expired_effect(effect_id, run) for effect_id, run in sorted(runs.items()) if effect_id not in present
        ]
        explanation = replace(explanation, left=tuple(finished))
        if self.seq > context.cursor.seq:
            return self._as_waiting(explanation)
        if self.seq <= context.cursor.floor:
            return self._as_pruned(explanation)
        return self._as_drained(explanation)

    def _as_waiting(self, explanation: EventExplanation) -> EventExplanation:
        """Complete the explanation of an event that no drain has passed yet."""
        text = self._why_waiting()
        matches = self._with_backfills(self._current_verdicts())
        verdict = _waiting_summary(text, matches, explanation.rows, explanation.left)
        return replace(explanation, verdict=verdict, text=text, rules=matches)

    def _as_pruned(self, explanation: EventExplanation) -> EventExplanation:
        """Complete the explanation of an event whose journal entry has been pruned."""
        text = "the event was pruned: it is older than OUTBOX_EVENT_RETENTION"
        if self.entry:
            text = (
                "it is older than OUTBOX_EVENT_RETENTION, and is kept only while its work is unfinished or failed; "
                "that includes the tasks that its subscribers have called"
            )
        verdict = text
        if explanation.rows or explanation.left:
            verdict = _drained_summary(None, (), explanation.rows, explanation.left, "")
        return replace(explanation, stands=DrainStatus.DRAINED, verdict=verdict, text=text)

    def _as_drained(self, explanation: EventExplanation) -> EventExplanation:
        """Complete the explanation from what the journal says about the event's drain."""
        context = self.context
        effects = explanation.rows
        known_ids = {effect.effect_id for effect in effects} | {expired.effect_id for expired in explanation.left}
        entries = context.entries_of(self.seq)
        drained = self._drained(entries)
        matches = self._with_backfills(self._drained_verdicts(entries, drained))
        absent = [*explanation.left, *self._absent(entries, matches, known_ids)]
        notes = {item.sub_id: item.text for item in absent if item.kind == LAUNCH}
        matches = tuple(replace(match, row=notes.get(match.sub_id, "")) for match in matches)
        explanation = replace(explanation, drained=drained, rules=matches, left=tuple(absent))
        if self.entry is None:
            text = "the cursor has passed this sequence number, but the log has no entry for it; run `outbox audit`"
            return replace(explanation, verdict=text, text=text)
        verdict = _drained_summary(drained, matches, effects, absent, self._skip_reason(drained))
        if context.unreadable and not effects and not absent:
            verdict += f"; an unreadable subscription matches nothing: {context.unreadable[0]}"
        return replace(explanation, verdict=verdict + self._below_cursor(), text=self._how_drained(drained))

    def _describe_task(self, launch_id: str) -> EffectSummary:
        task = self.tasks[launch_id]
        summary = describe_effect(task, self.context.now, obstacles(self.context, task))
        return replace(summary, sub_id=LaunchName.parse(launch_id).sub_id)

    def _describe_event(self) -> EventSummary:
        if not isinstance(self.entry, Event):
            return EventSummary(attributes=None)
        return EventSummary(
            attributes=self.entry.attributes,
            recorded_at=self.entry.recorded_at,
            occurred_at=self.entry.occurred_at,
            data=cast("Mapping[str, Any]", redact_value(self.entry.data)) if self.data else None,
        )

    def _drained(self, entries: Sequence[JournalEntry]) -> DrainBatch | None:
        if not entries:
            return None
        last = entries[-1]
        return DrainBatch(
            entry_id=last.entry_id,
            at=last.drained_at,
            rules_known=any(self.context.subscriptions_of(entry) is not None for entry in entries),
            skip=dict(last.skips).get(self.seq, ""),
            times=len(entries),
        )

    def _skip_reason(self, drained: DrainBatch | None) -> str:
        if drained is None or not drained.skip:
            return ""
        error = f" ({self.entry.error})" if isinstance(self.entry, Undecodable) else ""
        return skip_text(drained.skip) + error

    def _how_drained(self, drained: DrainBatch | None) -> str:
        if drained is None:
            explanation = "the cursor has passed this event, but no journal entry covers it; run `outbox audit`"
            return explanation + self._below_cursor()
        again = f" (latest of {drained.times} drains)" if drained.times > 1 else ""
        by = "" if drained.rules_known else "; no subscription snapshot was stored, so current versions are shown"
        skip = self._skip_reason(drained)
        explanation = f"compared with the subscriptions at {moment(drained.at)}{again}{by}"
        if skip:
            explanation += f"; {skip}"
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
        context = self.context
        cursor = context.cursor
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
            return f"waiting for a drain: {which} has failed {times}; at the limit it is marked as failed and skipped"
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
        return not self.context.card_exists(attributes.subject)

    # Subscriptions.

    def _with_backfills(self, matches: Sequence[SubscriptionMatch]) -> tuple[SubscriptionMatch, ...]:
        """Replace the drain's verdicts on the subscriptions that were given the event later."""
        by_id = {match.sub_id: match for match in matches}
        backfilled = self.entry.backfilled_launches if isinstance(self.entry, Event) else ()
        for sub_id, _repeat in backfilled:
            is_repeat = sub_id in by_id and by_id[sub_id].verdict is MatchOutcome.MATCHED
            current = self.context.subscriptions.get(sub_id)
            by_id[sub_id] = SubscriptionMatch(
                sub_id=sub_id,
                bot_id=current.bot_id if current else "",
                verdict=MatchOutcome.MATCHED,
                text="matched again in a backfill" if is_repeat else "matched in a backfill",
                since=() if current else ("removed since",),
            )
        return tuple(by_id.values())

    def _current_verdicts(self) -> tuple[SubscriptionMatch, ...]:
        """Match an undrained event against the current subscriptions."""
        if not isinstance(self.entry, Event) or self._card_is_gone():
            return ()
        enabled = [subscription for subscription in self.context.subscriptions.values() if subscription.enabled]
        return tuple(
            describe_match(subscription, self.entry, drained=False, beside=enabled) for subscription in enabled
        )

    def _drained_verdicts(
        self, entries: Sequence[JournalEntry], drained: DrainBatch | None
    ) -> tuple[SubscriptionMatch, ...]:
        """Match the subscriptions that were enabled at drain time, and explain why the others were not evaluated."""
        if not isinstance(self.entry, Event) or (drained is not None and drained.skip not in MATCHING_SKIPS):
            return ()
        then = self._subscriptions_at_drain(entries)
        now = self.context.subscriptions
        evaluated = (
            {key: subscription for key, subscription in now.items() if subscription.enabled} if then is None else then
        )
        verdicts = [
            describe_match(subscription, self.entry, drained=True, beside=evaluated.values())
            for subscription in evaluated.values()
        ]
        if then is not None:
            verdicts = [
                replace(item, since=_changes_since(then[item.sub_id], now.get(item.sub_id))) for item in verdicts
            ]
        verdicts += [
            self._not_evaluated(subscription, drained) for key, subscription in now.items() if key not in evaluated
        ]
        return tuple(verdicts)

    def _subscriptions_at_drain(self, entries: Sequence[JournalEntry]) -> Mapping[str, Subscription] | None:
        """Return the subscriptions evaluated, each in the version that matched in any batch, or else the latest."""
        sets = [
            subscriptions for subscriptions in map(self.context.subscriptions_of, entries) if subscriptions is not None
        ]
        evaluated: dict[str, Subscription] = {}
        for subscriptions in sets:
            for sub_id, subscription in subscriptions.items():
                before = evaluated.get(sub_id)
                if before is None or not self._matches(before):
                    evaluated[sub_id] = subscription
        return evaluated if sets else None

    def _matches(self, subscription: Subscription) -> bool:
        return (
            isinstance(self.entry, Event)
            and describe_match(subscription, self.entry, drained=True).verdict is MatchOutcome.MATCHED
        )

    def _not_evaluated(self, subscription: Subscription, drained: DrainBatch | None) -> SubscriptionMatch:
        """Explain why a current subscription was not evaluated at drain time."""
        at = None if drained is None else drained.at
        if subscription.created_at is not None and at is not None and subscription.created_at >= at:
            verdict = MatchOutcome.LATER
            text = f"was created at {moment(subscription.created_at)}, after the event was processed"
        else:
            verdict = MatchOutcome.DISABLED
            text = "was disabled or unreadable when the event was processed"
        return SubscriptionMatch(
            sub_id=subscription.sub_id,
            bot_id=subscription.bot_id,
            verdict=verdict,
            text=text,
            version=subscription.version,
        )

    def _absent(
        self, entries: Sequence[JournalEntry], matches: Sequence[SubscriptionMatch], present: Container[str]
    ) -> Iterator[AbsentEffect]:
        """Yield the expected effects that have neither a document nor a run record."""
        event = self.entry
        if not isinstance(event, Event):
            return
        tenant = self.context.store.tenant_id
        attributes = event.attributes
        text = "call is missing; run `outbox audit`"
        if self.context.now - event.recorded_at >= DONE_TTL:
            text = f"call may have been deleted: finished calls are kept for {DONE_TTL.days} days"
        expected = [(LAUNCH, item.sub_id, launch_ids_of(event, item.sub_id)[-1]) for item in _matched(matches)]
        bound = any(
            attributes.snapshot.board in entry.boards and dict(entry.skips).get(self.seq, "") in MATCHING_SKIPS
            for entry in entries
        )
        if attributes.tells_of_move and bound:
            expected.append((PROJECTION, "", projection_key(tenant, event.event_id)))
        for kind, sub_id, effect_id in expected:
            if effect_id not in present:
                yield AbsentEffect(effect_id=effect_id, kind=kind, sub_id=sub_id, text=text)

    # Effects.

    def _waits(self, effect: StoredEffect) -> list[str]:
        """Return the reasons for an effect's delay that its document does not record."""
        context = self.context
        if effect.state not in (State.PENDING, State.PAUSED, State.BLOCKED):
            return []
        sub_id = effect.sub_id
        subscription = context.subscription(sub_id)
        bot_id = subscription.bot_id if isinstance(subscription, Subscription) else effect.name
        paused = context.paused(sub_id, bot_id)
        waits = [wait for wait in (context.flow_wait(effect), context.tenant_paused(), paused) if wait]
        if effect.kind == LAUNCH and effect.state == State.PENDING:
            if isinstance(subscription, str):
                waits.append(
                    f"its subscription is unreadable, so every attempt fails until it is fixed: {subscription}"
                )
            elif subscription is None and not paused:
                waits.append("it will be dropped because its subscription was removed")
            elif subscription is not None and not (subscription.enabled or subscription.declared):
                waits.append("it will be dropped because its subscription is disabled")
            elif (
                subscription is not None
                and subscription.delay
                and not effect.claims
                and effect.is_later_than(context.now)
            ):
                waits.append(f"its subscription has a delay of {duration_text(subscription.delay)}")
        return waits


def _matched(matches: Iterable[SubscriptionMatch]) -> list[SubscriptionMatch]:
    return [match for match in matches if match.verdict is MatchOutcome.MATCHED]


def _expired_effect(effect_id: str, run: Mapping[str, Any]) -> AbsentEffect:
    """Describe an expired effect from its run record."""
    summary = describe_run(run)
    ending = "its bot finished" if summary.error is None else f"its last run failed: {summary.error}"
    text = called_task_text(summary) or f"call is no longer stored; {ending}"
    sub_id = LaunchName.parse(effect_id).sub_id
    return AbsentEffect(effect_id=effect_id, kind=LAUNCH, sub_id=sub_id, text=text, run=summary)


def _changes_since(then: Subscription, now: Subscription | None) -> tuple[str, ...]:
    """Return how a subscription has changed since the drain."""
    if now is None:
        return ("removed since",)
    changes = [f"edited since: {item}" for item in differences(then, now)]
    if not now.enabled:
        changes.append("disabled since")
    return tuple(changes)


def _waiting_summary(
    why: str, matches: Sequence[SubscriptionMatch], effects: Sequence[EffectSummary], absent: Sequence[AbsentEffect]
) -> str:
    """Summarize an undrained event. It may already have effects if a drain crashed after creating them."""
    if fired := _fired(effects, absent):
        return f"{fired}; the cursor has not reached it yet: {why}"
    matching = [match.sub_id for match in _matched(matches)]
    if not matching:
        return f"has not fired: {why}"
    return f"has not fired: {why}; currently matches {_join_names(matching)}"


def _drained_summary(
    drained: DrainBatch | None,
    matches: Sequence[SubscriptionMatch],
    effects: Sequence[EffectSummary],
    absent: Sequence[AbsentEffect],
    skip_reason: str,
) -> str:
    """Summarize a drained event."""
    if fired := _fired(effects, absent):
        return fired + _near_miss(matches)
    dead = [effect.text for effect in effects if effect.kind == DEAD_EVENT]
    reasons = [text for text in (skip_reason, *dead[:1]) if text]
    if reasons:
        return f"did not fire: {'; '.join(reasons)}"
    if drained is None:
        return "did not fire, as far as is known: no journal entry covers the event; run `outbox audit`"
    return _unmatched(matches)


def _fired(effects: Sequence[EffectSummary], absent: Sequence[AbsentEffect]) -> str:
    """Summarize the event's effects, excluding dead-event records. Return "" if there are none."""
    with_task = {effect.sub_id for effect in effects if effect.kind == TASK}
    latest = [
        effect
        for effect in effects
        if effect.kind == TASK or effect.sub_id not in with_task or effect.state != State.DONE
    ]
    launched = _worst_first([effect for effect in latest if effect.kind != DEAD_EVENT])
    parts = [*map(_effect_text, launched), *(_absent_text(one) for one in absent if one.sub_id not in with_task)]
    more = f"; and {len(parts) - _MAX_LISTED} more" if len(parts) > _MAX_LISTED else ""
    return f"fired: {'; '.join(parts[:_MAX_LISTED])}{more}" if parts else ""


def _near_miss(matches: Sequence[SubscriptionMatch]) -> str:
    """Describe the closest subscription that did not match, which may be the one the operator is looking for."""
    others = [match for match in matches if match.verdict in {MatchOutcome.TERM, MatchOutcome.HORIZON}]
    if not others:
        return ""
    nearest = max(others, key=nearness)
    if len(others) == 1:
        return f"; subscription {nearest.sub_id} did not match: it {nearest.text}"
    return f"; {len(others)} subscriptions did not match; the closest, {nearest.sub_id}, {nearest.text}"


def _unmatched(matches: Sequence[SubscriptionMatch]) -> str:
    if not matches:
        return "did not fire: there were no subscriptions"
    nearest = max(matches, key=nearness)
    if len(matches) == 1:
        return f"did not fire: subscription {nearest.sub_id} {nearest.text}"
    return f"did not fire: none of {len(matches)} subscriptions matched; the closest, {nearest.sub_id}, {nearest.text}"


def _effect_text(effect: EffectSummary) -> str:
    if effect.kind == PROJECTION:
        return f"the board's projection: {effect.text}"
    if effect.kind == TASK:
        return f"subscription {effect.sub_id}, task {effect.bot_id}[{split_key(effect.effect_id)[-1]}]: {effect.text}"
    if effect.call_id:
        return f"subscription {effect.sub_id}, task {effect.bot_id}[{effect.call_id}]: {effect.text}"
    return f"subscription {effect.sub_id}, bot {effect.bot_id}: {effect.text}"


def _absent_text(absent: AbsentEffect) -> str:
    if absent.kind == PROJECTION:
        return f"the board's projection: {absent.text}"
    return f"subscription {absent.sub_id}: {absent.text}"


def _worst_first(effects: Sequence[EffectSummary]) -> list[EffectSummary]:
    order = {state.value: rank for rank, state in enumerate(_WORST_FIRST)}
    return sorted(
        effects, key=lambda effect: (order.get(effect.state, -1), effect.outcome == "delivered", effect.effect_id)
    )


def _join_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED} more" if len(names) > _MAX_LISTED else ""
    return ", ".join(names[:_MAX_LISTED]) + more
