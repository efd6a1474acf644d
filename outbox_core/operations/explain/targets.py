"""Explain an event, card, subscription or effect."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.common.ids import is_event_id, launch_key, split_key, task_key
from outbox_core.effects.dead_letters import (
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    REPAIRED,
)
from outbox_core.effects.states import State
from outbox_core.errors import CardNotFoundError, EffectNotFoundError, InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.matching import BY_RULES
from outbox_core.events.model import Event
from outbox_core.operations.explain.context import ExplainContext
from outbox_core.operations.explain.event import explain_entries, explain_event, explain_number
from outbox_core.operations.explain.history import describe_effect, moment, ran
from outbox_core.operations.explain.model import (
    Asked,
    CardExplanation,
    EffectExplanation,
    EventExplanation,
    Reason,
    SubscriptionExplanation,
    Verdict,
    judged,
    names_alone,
    skip_text,
)
from outbox_core.operations.listing import event_id_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.boards.model import Card
    from outbox_core.common.limits import Limits
    from outbox_core.effects.pauses import Pause
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store import JournalEntry
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.operations.explain.model import Ran, RowStory
    from outbox_core.store import AuditRecord, TenantStore


Explanation: TypeAlias = EventExplanation | CardExplanation | SubscriptionExplanation | EffectExplanation

MOST = 1_000
"""Maximum events per explanation."""

_LAUNCH_PARTS = 3
_MAX_AUDIT_RECORDS = 100
_AUDITED = {
    AUDIT_REPLAYED: "replayed",
    AUDIT_DISCARDED: "discarded",
    AUDIT_REMATCHED: "matched again",
    AUDIT_CANCELLED: "cancelled",
    AUDIT_MADE_DUE: "made due",
    REPAIRED: "made again",
}

GONE = "gone"
_BATCHES_EACH = 10
"""Average batches read per sequence number. An event is drained again if the cursor is rewound."""

_NOT_ASKED = "not asked"
_UNKNOWN = "unknown"


def explain(  # noqa: PLR0913 - one keyword per target
    store: TenantStore,
    limits: Limits,
    pauses: Sequence[Pause],
    *,
    event: str | int | None = None,
    card: str | None = None,
    subscription: str | None = None,
    effect: str | None = None,
    task: str | None = None,
    before: int | None = None,
    limit: int | None = None,
    data: bool = False,
) -> Explanation:
    """Explain one target. Raises InvalidInputError unless exactly one is given and `limit` is in range."""
    if sum(item is not None for item in (event, card, subscription, effect, task)) != 1:
        raise InvalidInputError("explain: pass exactly one of event, card, subscription, effect or task")
    if limit is not None and not 1 <= limit <= MOST:
        raise InvalidInputError(f"limit: {limit} is not between 1 and {MOST}")
    if event is not None:
        return explain_event(store, limits, pauses, event, data=data)
    if card is not None:
        return explain_card(store, limits, pauses, card, before=before, limit=limit or 20, data=data)
    if subscription is not None:
        return explain_subscription(store, limits, pauses, subscription, limit=limit or 100)
    effect_id = str(effect) if task is None else task_key(store.tenant_id, str(task))
    if task is not None and not store.effects.rows([effect_id]):
        raise EffectNotFoundError(
            f"tenant {store.tenant_id} has no task {task!r:.200}; a chain's step is stored when the previous one ends"
        )
    return explain_effect(store, limits, pauses, effect_id, data=data)


def explain_card(
    store: TenantStore,
    limits: Limits,
    pauses: Sequence[Pause],
    card_id: str,
    *,
    before: int | None = None,
    limit: int = 20,
    data: bool = False,
) -> CardExplanation:
    """Explain a card and up to `limit` of its board events below sequence number `before`, newest first.

    Read-only. Raises CardNotFoundError if there is neither a card nor an event for it.
    """
    context = ExplainContext(store, limits, pauses)
    try:
        card = store.cards.get(card_id)
    except CardNotFoundError:
        card = None
    found = store.log.of_card(card_id, before=before, limit=limit + 1)
    entries = found[:limit]
    if card is None and not entries and (before is None or not store.log.of_card(card_id, limit=1)):
        raise CardNotFoundError(f"tenant {store.tenant_id} has no card {card_id[:100]!r} and no events for it")
    events = tuple(explain_entries(context, entries, data=data))
    return CardExplanation(
        tenant_id=store.tenant_id,
        card_id=card_id,
        verdict=_verdict(card, [event.verdict for event in events]),
        card=None if card is None else replace(card, bot_args=names_alone(card.bot_args)),
        events=events,
        next_before=entries[-1].seq if len(found) > limit else None,
    )


def _verdict(card: Card | None, verdicts: Sequence[str]) -> str:
    if card is None:
        status = "there is no such card"
    elif card.deleted_at is not None:
        status = f"deleted at {moment(card.deleted_at)}"
    else:
        archived = f", archived at {moment(card.archived_at)}" if card.archived_at else ""
        labels = f", labels [{', '.join(card.labels)}]" if card.labels else ""
        status = f"in {card.state or 'no column'}{labels}{archived}"
    return f"{status}; its newest event {verdicts[0]}" if verdicts else f"{status}; no events found"


def explain_effect(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], effect_id: str, *, data: bool = False
) -> EffectExplanation:
    """Explain an effect, or only its run record if the effect has expired.

    Read-only. Raises EffectNotFoundError if neither exists.
    """
    context = ExplainContext(store, limits, pauses)
    row = store.effects.rows([effect_id]).get(effect_id)
    run = store.effects.runs([effect_id]).get(effect_id)
    if row is None and run is None:
        raise EffectNotFoundError(
            f"tenant {store.tenant_id} has no effect or run {effect_id[:200]!r};"
            " find the id with `outbox effects list` and quote it in the shell"
        )
    event = _event(context, effect_id, row, data=data)
    effect = next((item for item in event.rows if item.effect_id == effect_id), None) if event is not None else None
    if effect is None and row is not None:
        pauses_of_row = context.tenant_paused(), context.paused(str(row.get("sub_id")), str(row.get("bot_id")))
        effect = describe_effect(
            {**row, "run": run}, context.now, filter(None, (context.flow_wait(row), *pauses_of_row))
        )
    parts = split_key(effect_id)
    sub_id = parts[2] if len(parts) == _LAUNCH_PARTS else ""
    run_summary = None if run is None else ran(run)
    return EffectExplanation(
        tenant_id=store.tenant_id,
        effect_id=effect_id,
        verdict=_effect_verdict(effect, run_summary),
        row=effect,
        run=run_summary,
        rule=next((item for item in event.rules if item.sub_id == sub_id), None) if event is not None else None,
        event=None if event is None else replace(event, rules=(), rows=(), left=()),
        card=_card(store, event),
        asked=tuple(
            _operator_action(audited)
            for audited in reversed(store.audit.rows(subject=effect_id, limit=_MAX_AUDIT_RECORDS))
        ),
    )


def _operator_action(row: AuditRecord) -> Asked:
    what = _AUDITED.get(row.code, row.code)
    return Asked(what=what, at=row.at, by=row.by, why=row.why, operation=str(row.detail.get("operation", "")))


def _event(
    context: ExplainContext, effect_id: str, row: Mapping[str, Any] | None, *, data: bool
) -> EventExplanation | None:
    """Explain an effect's event, found by the id in its key or else by sequence number. None if it is missing."""
    # The event id is the last part of a dead event's key and the second part of any other key.
    parts = split_key(effect_id)
    event_id = parts[-1] if len(parts) > _LAUNCH_PARTS else parts[1] if len(parts) > 1 else ""
    seq = context.store.log.find([event_id]).get(event_id) if is_event_id(event_id) else (row or {}).get("seq")
    if not isinstance(seq, int) or not 1 <= seq <= context.head:
        return None
    return explain_number(context, seq, data=data)


def _card(store: TenantStore, event: EventExplanation | None) -> Card | None:
    attributes = None if event is None else event.event.attributes
    if attributes is None or not attributes.concerns_card:
        return None
    try:
        card = store.cards.get(attributes.subject)
    except CardNotFoundError:
        return None
    return replace(card, bot_args=names_alone(card.bot_args))


def _effect_verdict(row: RowStory | None, run: Ran | None) -> str:
    if row is not None:
        claims = f"claimed {row.claims} times" if row.claims != 1 else "claimed once"
        return f"{row.state}: {row.text} ({claims}, attempts used: {row.attempts})"
    if run is not None and run.error is None:
        return f"effect expired; its bot finished at {moment(run.finished_at)}"
    return f"effect expired; its last run failed: {run.error if run is not None else ''}"


def explain_subscription(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], sub_id: str, *, limit: int = 100
) -> SubscriptionExplanation:
    """Explain how a subscription matched the last `limit` drained sequence numbers at the time.

    Read-only. Raises SubscriptionNotFoundError if no version of the subscription is stored.
    """
    context = ExplainContext(store, limits, pauses)
    rule = context.rules.get(sub_id)
    if rule is None and not store.subscriptions.versions(sub_id):
        unreadable = store.subscriptions.get([sub_id]).get(sub_id)
        why = f": it cannot be read: {unreadable}" if isinstance(unreadable, str) else ""
        raise SubscriptionNotFoundError(f"tenant {store.tenant_id} has no subscription {sub_id[:100]!r}{why}")
    entries = store.log.read_before(context.cursor.seq + 1, limit, bare=True) if context.head else ()
    entries = [entry for entry in entries if entry.seq > context.cursor.floor]
    journal = store.progress.journal(entries[-1].seq - 1, entries[0].seq, _BATCHES_EACH * limit) if entries else ()
    matched: list[Event] = []
    reasons: dict[str, Reason] = {}
    for entry in entries:
        name, text = _match_result(context, sub_id, entry, journal)
        if not name and isinstance(entry, Event):
            matched.append(entry)
            continue
        before = reasons.get(name)
        event_id = event_id_of(store.tenant_id, entry)
        reasons[name] = (
            Reason(name=name, count=1, text=text, seq=entry.seq, event_id=event_id)
            if before is None
            else Reason(name=name, count=before.count + 1, text=before.text, seq=before.seq, event_id=before.event_id)
        )
    rows = _effect_counts(store, sub_id, matched)
    by_frequency = tuple(sorted(reasons.values(), key=lambda reason: (-reason.count, reason.name)))
    paused = "" if rule is None else context.tenant_paused() or context.paused(sub_id, rule.bot_id)
    return SubscriptionExplanation(
        tenant_id=store.tenant_id,
        sub_id=sub_id,
        verdict=_summary(rule, paused, len(entries), len(matched), by_frequency, rows, pruned=context.cursor.floor > 0),
        rule=None if rule is None else replace(rule, vars=names_alone(rule.vars)),
        paused=paused,
        first_seq=entries[-1].seq if entries else 0,
        last_seq=entries[0].seq if entries else 0,
        matched=len(matched),
        reasons=by_frequency,
        rows=rows,
    )


def _match_result(
    context: ExplainContext, sub_id: str, entry: LogEntry, journal: Sequence[JournalEntry]
) -> tuple[str, str]:
    """Return a match if the entry matched in any batch, otherwise the result of its latest batch."""
    covering = [item for item in journal if item.first_seq <= entry.seq <= item.last_seq]
    covering.sort(key=lambda item: (item.drained_at is not None, item.drained_at or context.now))
    batches: Sequence[JournalEntry | None] = covering or [None]
    results = [_batch_result(context, sub_id, entry, item) for item in batches]
    return next((item for item in results if not item[0]), results[-1])


def _batch_result(
    context: ExplainContext, sub_id: str, entry: LogEntry, drained: JournalEntry | None
) -> tuple[str, str]:
    """Return the name and description of the reason for a mismatch, or empty strings for a match."""
    skip = "" if drained is None else dict(drained.skips).get(entry.seq, "")
    if not isinstance(entry, Event) or skip not in BY_RULES:
        return skip or _UNKNOWN, skip_text(skip) if skip else "no journal entry covers the event"
    snapshot = None if drained is None else context.rules_of(drained)
    if snapshot is None:
        rule = context.rules.get(sub_id)
        rule = rule if rule is not None and rule.enabled else None
    else:
        rule = snapshot.get(sub_id)
    if rule is None:
        return _NOT_ASKED, "the subscription did not exist or was disabled"
    verdict = judged(rule, entry.attributes, entry.seq, then=True)
    if verdict.verdict is Verdict.MATCHED:
        return "", ""
    return verdict.term or verdict.verdict.value, f"the subscription {verdict.text}"


def _effect_counts(store: TenantStore, sub_id: str, matched: Sequence[Event]) -> Mapping[str, int]:
    keys = [launch_key(store.tenant_id, event.event_id, sub_id) for event in matched]
    found = store.effects.rows(keys)
    counted = Counter(
        f"{row['state']}:{row.get('outcome')}" if row.get("state") == State.DONE else str(row.get("state"))
        for row in found.values()
    )
    if len(found) < len(keys):
        counted[GONE] = len(keys) - len(found)
    return dict(sorted(counted.items()))


def _summary(
    rule: Subscription | None,
    paused: str,
    scanned: int,
    matched: int,
    reasons: Sequence[Reason],
    rows: Mapping[str, int],
    *,
    pruned: bool,
) -> str:
    if rule is None:
        status = "was removed"
    elif not rule.enabled:
        status = "is disabled"
    else:
        status = f"is enabled, but {paused}" if paused else "is enabled"
    if not scanned:
        return f"{status}; no events have been drained {'since the last pruning' if pruned else 'yet'}"
    text = f"{status}; matched {matched} of the last {scanned} events"
    if rows:
        text += " (" + ", ".join(f"{count} {name}" for name, count in rows.items()) + ")"
    if reasons and not matched:
        text += f"; most common reason: {reasons[0].text}"
    return text
