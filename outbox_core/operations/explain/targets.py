"""Explain an event, card, subscription or effect."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.boards.store.boards import MongoCards
from outbox_core.common.ids import is_event_id, split_key, task_key
from outbox_core.engine.model.dead_letters import (
    AUDIT_CALLED_AGAIN,
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    AUDIT_SIGNALLED,
    AUDIT_TERMINATED,
    AUDIT_WAIT_ENDED,
    REPAIRED,
)
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.matches import call_key_of
from outbox_core.engine.model.outcomes import ENQUEUED
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.model.states import State
from outbox_core.engine.store.audit import MongoAuditLog
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.errors import CardNotFoundError, EffectNotFoundError, InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.operations.explain.context import ExplainContext
from outbox_core.operations.explain.event import explain_entries, explain_event, explain_number
from outbox_core.operations.explain.history import ACCEPTED, called_task_text, describe_effect, describe_run, moment
from outbox_core.operations.explain.model import (
    CardExplanation,
    EffectExplanation,
    EventExplanation,
    Explanation,
    MatchOutcome,
    MismatchReason,
    OperatorAction,
    SubscriptionExplanation,
    describe_match,
    skip_text,
)
from outbox_core.operations.explain.steps import (
    NONE_EARLIER,
    EarlierSteps,
    describe_patches,
    describe_questions,
    describe_started,
    describe_steps,
    describe_wait,
    unread_signals,
)
from outbox_core.operations.explain.task import own_reasons, task_status
from outbox_core.operations.explain.waiting import obstacles
from outbox_core.operations.listing import event_id_of
from outbox_core.subscriptions.backfill import launch_ids_of
from outbox_core.subscriptions.matching import MATCHING_SKIPS
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.tasks.display import name_mask, one_line
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.common.limits import Limits
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.engine.store.audit import AuditRecord
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import JournalEntry
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.observers.cards import Card
    from outbox_core.operations.explain.model import EffectSummary, RunSummary


MAX_EVENTS = 1_000
"""Maximum events per explanation."""

_LAUNCH_PARTS = 3
_MAX_AUDIT_RECORDS = 100
_AUDITED = {
    AUDIT_REPLAYED: "replayed",
    AUDIT_DISCARDED: "discarded",
    AUDIT_REMATCHED: "matched again",
    AUDIT_CANCELLED: "cancelled",
    AUDIT_MADE_DUE: "made due",
    AUDIT_TERMINATED: "terminated",
    AUDIT_SIGNALLED: "signalled",
    AUDIT_CALLED_AGAIN: "called again",
    REPAIRED: "made again",
}
_WITHOUT_UNDO = " without undo"
_RESTARTED = "replayed from the"
_WOKEN = "woken from the step"
_BATCHES_EACH = 10
"""Average batches read per sequence number. An event is drained again if the cursor is rewound."""


def explain(  # noqa: PLR0913 - one keyword per target
    store: Tenant,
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
    deployment: Store | None = None,
) -> Explanation:
    """Explain one target. Raises InvalidInputError unless exactly one is given and `limit` is in range."""
    if sum(item is not None for item in (event, card, subscription, effect, task)) != 1:
        raise InvalidInputError("explain: pass exactly one of event, card, subscription, effect or task")
    if limit is not None and not 1 <= limit <= MAX_EVENTS:
        raise InvalidInputError(f"limit: {limit} is not between 1 and {MAX_EVENTS}")
    context = ExplainContext(store, limits, pauses, deployment)
    if event is not None:
        return explain_event(context, event, data=data)
    if card is not None:
        return _explain_card(context, card, before=before, limit=limit or 20, data=data)
    if subscription is not None:
        return _explain_subscription(context, subscription, limit=limit or 100)
    effect_id = str(effect) if task is None else task_key(store.tenant_id, str(task))
    stored = store.part(MongoAdministeredEffects).stored([effect_id]).get(effect_id)
    if task is not None and stored is None:
        raise EffectNotFoundError(
            f"tenant {store.tenant_id} has no task {task!r:.200}; a chain's step is stored when the previous one ends"
        )
    return explain_stored(context, effect_id, stored and with_paged_steps(store, stored), data=data)


def _explain_card(
    context: ExplainContext, card_id: str, *, before: int | None, limit: int, data: bool
) -> CardExplanation:
    """Explain a card and up to `limit` of its board events below sequence number `before`, newest first.

    Raises CardNotFoundError if there is neither a card nor an event for it.
    """
    store = context.store
    card = _card(store, card_id)
    found = store.part(MongoEventLog).of_card(card_id, before=before, limit=limit + 1)
    entries = found[:limit]
    if card is None and not entries and (before is None or not store.part(MongoEventLog).of_card(card_id, limit=1)):
        raise CardNotFoundError(f"tenant {store.tenant_id} has no card {card_id[:100]!r} and no events for it")
    events = tuple(explain_entries(context, entries, data=data))
    return CardExplanation(
        tenant_id=store.tenant_id,
        card_id=card_id,
        verdict=_card_verdict(card, [event.verdict for event in events]),
        card=card,
        events=events,
        next_before=entries[-1].seq if len(found) > limit else None,
    )


def _card_verdict(card: Card | None, verdicts: Sequence[str]) -> str:
    if card is None:
        status = "there is no such card"
    elif card.deleted_at is not None:
        status = f"deleted at {moment(card.deleted_at)}"
    else:
        archived = f", archived at {moment(card.archived_at)}" if card.archived_at else ""
        labels = f", labels [{', '.join(card.labels)}]" if card.labels else ""
        status = f"in {card.state or 'no column'}{labels}{archived}"
    return f"{status}; its newest event {verdicts[0]}" if verdicts else f"{status}; no events found"


def explain_stored(
    context: ExplainContext,
    effect_id: str,
    stored: StoredEffect | None,
    *,
    data: bool = False,
    earlier: EarlierSteps = NONE_EARLIER,
) -> EffectExplanation:
    """Explain an effect, or only its run record if the effect has expired.

    Raises EffectNotFoundError if neither exists.
    """
    store = context.store
    run = store.part(MongoAdministeredEffects).runs([effect_id]).get(effect_id)
    if stored is None and run is None:
        raise EffectNotFoundError(
            f"tenant {store.tenant_id} has no effect or run {effect_id[:200]!r};"
            " find the id with `outbox effects list` and quote it in the shell"
        )
    event = _event(context, effect_id, stored, data=data)
    sub_id = _subscription_in(effect_id)
    effect = None
    match = None
    card = None
    if event is not None:
        effect = _summary_in(event, effect_id)
        match = next((item for item in event.rules if item.sub_id == sub_id), None)
        card = _card_of(store, event)
        event = replace(event, rules=(), rows=(), left=())
    status = ""
    reasons: tuple[str, ...] = ()
    signals, unread = unread_signals(store, stored) if stored else ((), 0)
    if stored is not None and (stored.is_task or (stored.is_match and not stored.has_made_call)):
        outside = obstacles(context, stored)
        effect = describe_effect(stored, context.now, outside, run)
        status = task_status(context, stored, unread)
        reasons = (*own_reasons(context, stored), *outside)
    elif effect is None and stored is not None:
        paused = context.paused(stored.sub_id, stored.name)
        waits = filter(None, (context.flow_wait(stored), context.tenant_paused(), paused))
        effect = describe_effect(stored, context.now, waits, run)
    run_summary = None if run is None else describe_run(run)
    records = store.part(MongoAuditLog).rows(subject=effect_id, limit=_MAX_AUDIT_RECORDS)
    mask = name_mask(stored) if stored else one_line
    asked = tuple(_operator_action(record, mask) for record in reversed(records))
    if effect is not None:
        effect = _with_restarts(effect, asked)
    return EffectExplanation(
        tenant_id=store.tenant_id,
        effect_id=effect_id,
        verdict=_effect_verdict(effect, run_summary),
        row=effect,
        run=run_summary,
        rule=match,
        event=event,
        card=card,
        asked=asked,
        steps=describe_steps(stored, context.now, earlier) if stored else (),
        earlier_steps=earlier.number,
        started=describe_started(stored) if stored else (),
        signals=signals,
        unread_signals=unread,
        questions=describe_questions(stored, earlier) if stored else (),
        wait=describe_wait(stored) if stored else None,
        status=status,
        reasons=reasons,
        skipped_wait=mask(stored.skipped_wait) if stored else "",
        patches=describe_patches(stored) if stored else {},
    )


def _subscription_in(effect_id: str) -> str:
    """Return the subscription in a launch's id."""
    parts = split_key(effect_id)
    return LaunchName.parse(effect_id).sub_id if len(parts) == _LAUNCH_PARTS else ""


def _summary_in(event: EventExplanation, effect_id: str) -> EffectSummary | None:
    """Return one of an event's effects. The text of a launch includes that of the task which it has called."""
    sub_id = _subscription_in(effect_id)
    effect = next((item for item in event.rows if item.effect_id == effect_id), None)
    tasks = [item for item in event.rows if item.kind == TASK and item.sub_id == sub_id]
    if sum(item.kind != TASK and item.sub_id == sub_id for item in event.rows) > 1:  # A backfill has repeated it.
        tasks = [item for item in tasks if item.effect_id == call_key_of(event.tenant_id, effect_id)]
    task = next(iter(tasks), None)
    if effect is None or task is None:
        return effect
    return replace(effect, text=f"{effect.text}; task {split_key(task.effect_id)[-1]}: {task.text}")


def _card_of(store: Tenant, event: EventExplanation) -> Card | None:
    attributes = event.event.attributes
    if attributes is None or not attributes.concerns_card:
        return None
    return _card(store, attributes.subject)


def _with_restarts(effect: EffectSummary, audited: Sequence[OperatorAction]) -> EffectSummary:
    """Add what only the audit log records: the step of a retry or an ended wait, and which stop skipped the undos."""
    restarts = {
        action.operation: action
        for action in audited
        if action.what.startswith((_RESTARTED, _WOKEN)) or action.what.endswith(_WITHOUT_UNDO)
    }
    return replace(effect, asked=tuple(restarts.get(action.operation, action) for action in effect.asked))


def _operator_action(record: AuditRecord, mask: Callable[[str], str]) -> OperatorAction:
    what = _AUDITED.get(record.code, record.code)
    if record.detail.get("from_start"):
        what = f"{_RESTARTED} start"
    elif step := record.detail.get("from_step"):
        what = f"{_RESTARTED} step {mask(str(step))!r}"
    elif record.code == AUDIT_WAIT_ENDED:
        what = f"{_WOKEN} {mask(str(record.detail.get('step')))!r}"
    elif record.detail.get("accept_changes"):
        what = ACCEPTED
    elif record.detail.get("without_undo"):
        what += _WITHOUT_UNDO
    return OperatorAction(
        what=what, at=record.at, by=record.by, why=record.why, operation=str(record.detail.get("operation", ""))
    )


def _event(
    context: ExplainContext, effect_id: str, stored: StoredEffect | None, *, data: bool
) -> EventExplanation | None:
    """Explain an effect's event, found by the id in its key or else by sequence number. None if it is missing."""
    # The event id is the last part of a dead event's key and the second part of any other key.
    parts = split_key(effect_id)
    event_id = parts[1] if len(parts) > 1 else ""
    if len(parts) > _LAUNCH_PARTS:
        event_id = parts[-1]
    seq = stored.seq if stored else None
    if is_event_id(event_id):
        seq = context.store.part(MongoEventLog).find([event_id]).get(event_id)
    if seq is None or not 1 <= seq <= context.head:
        return None
    return explain_number(context, seq, data=data)


def _card(store: Tenant, card_id: str) -> Card | None:
    try:
        card = store.part(MongoCards).get(card_id)
    except CardNotFoundError:
        return None
    return replace(card, bot_args=_without_values(card.bot_args))


def _without_values(arguments: Mapping[str, Any]) -> Mapping[str, Any]:
    """Hide the values of bot arguments, because they may be secrets."""
    return dict.fromkeys(arguments, "***")


def _effect_verdict(effect: EffectSummary | None, run: RunSummary | None) -> str:
    if effect is not None:
        claims = f"claimed {effect.claims} times" if effect.claims != 1 else "claimed once"
        return f"{effect.state}: {effect.text} ({claims}, attempts used: {effect.attempts})"
    if run is not None and run.error is None:
        return called_task_text(run) or f"call is no longer stored; its bot finished at {moment(run.finished_at)}"
    return f"call is no longer stored; its last run failed: {run.error if run is not None else ''}"


def _explain_subscription(context: ExplainContext, sub_id: str, *, limit: int) -> SubscriptionExplanation:
    """Explain how a subscription matched the last `limit` drained sequence numbers at the time.

    Raises SubscriptionNotFoundError if no version of the subscription is stored.
    """
    store = context.store
    subscription = context.subscriptions.get(sub_id)
    if subscription is None:
        disabled = store.part(MongoSubscriptions).get([sub_id]).get(sub_id)
        if disabled is not None and not isinstance(disabled, str) and disabled.shared:
            subscription = disabled
    if subscription is None and not store.part(MongoSubscriptions).versions(sub_id):
        unreadable = store.part(MongoSubscriptions).get([sub_id]).get(sub_id)
        why = f": it cannot be read: {unreadable}" if isinstance(unreadable, str) else ""
        raise SubscriptionNotFoundError(f"tenant {store.tenant_id} has no subscription {sub_id[:100]!r}{why}")
    entries = store.part(MongoEventLog).read_before(context.cursor.seq + 1, limit, bare=True) if context.head else ()
    entries = [entry for entry in entries if entry.seq > context.cursor.floor]
    journal = (
        store.part(MongoDrainProgress).journal(entries[-1].seq - 1, entries[0].seq, _BATCHES_EACH * limit)
        if entries
        else ()
    )
    matched: list[Event] = []
    reasons: dict[str, MismatchReason] = {}
    for entry in entries:
        name, text = _match_result(context, sub_id, entry, journal)
        if not name and isinstance(entry, Event):
            matched.append(entry)
        elif name in reasons:
            reasons[name] = replace(reasons[name], count=reasons[name].count + 1)
        else:
            event_id = event_id_of(store.tenant_id, entry)
            reasons[name] = MismatchReason(name=name, count=1, text=text, seq=entry.seq, event_id=event_id)
    counts = _effect_counts(context, sub_id, matched)
    by_frequency = tuple(sorted(reasons.values(), key=lambda reason: (-reason.count, reason.name)))
    paused = "" if subscription is None else context.tenant_paused() or context.paused(sub_id, subscription.bot_id)
    return SubscriptionExplanation(
        tenant_id=store.tenant_id,
        sub_id=sub_id,
        verdict=_summary(
            subscription, paused, len(entries), len(matched), by_frequency, counts, pruned=context.cursor.floor > 0
        ),
        rule=None if subscription is None else replace(subscription, vars=_without_values(subscription.vars)),
        paused=paused,
        first_seq=entries[-1].seq if entries else 0,
        last_seq=entries[0].seq if entries else 0,
        matched=len(matched),
        reasons=by_frequency,
        rows=counts,
    )


def _match_result(
    context: ExplainContext, sub_id: str, entry: LogEntry, journal: Sequence[JournalEntry]
) -> tuple[str, str]:
    """Return a match if the entry matched in a backfill or any batch, otherwise the result of its latest batch."""
    if isinstance(entry, Event) and any(name.sub_id == sub_id for name in entry.backfilled_launches):
        return "", ""
    batches: Sequence[JournalEntry | None] = context.covering(journal, entry.seq) or [None]
    results = [_batch_result(context, sub_id, entry, item) for item in batches]
    return next((item for item in results if not item[0]), results[-1])


def _batch_result(
    context: ExplainContext, sub_id: str, entry: LogEntry, drained: JournalEntry | None
) -> tuple[str, str]:
    """Return the name and description of the reason for a mismatch, or empty strings for a match."""
    skip = "" if drained is None else dict(drained.skips).get(entry.seq, "")
    if not isinstance(entry, Event) or skip not in MATCHING_SKIPS:
        return skip or "unknown", skip_text(skip) if skip else "no journal entry covers the event"
    snapshot = None if drained is None else context.subscriptions_of(drained)
    if snapshot is None:
        subscription = context.subscriptions.get(sub_id)
        subscription = subscription if subscription is not None and subscription.enabled else None
    else:
        subscription = snapshot.get(sub_id)
    if subscription is None:
        return "not asked", "the subscription did not exist or was disabled"
    verdict = describe_match(subscription, entry, drained=True, beside=(snapshot or {}).values())
    if verdict.verdict is MatchOutcome.MATCHED:
        return "", ""
    return verdict.term or verdict.verdict.value, f"the subscription {verdict.text}"


def _effect_counts(context: ExplainContext, sub_id: str, matched: Sequence[Event]) -> Mapping[str, int]:
    store = context.store
    keys = [launch_ids_of(event, sub_id)[-1] for event in matched]
    found = dict(store.part(MongoAdministeredEffects).stored(keys))
    enqueued = [key for key in keys if key not in found or found[key].outcome == ENQUEUED]
    found |= context.tasks_of(store.part(MongoAdministeredEffects).runs(enqueued))
    counted = Counter(
        f"{stored.state}:{stored.outcome}" if stored.state == State.DONE else str(stored.stored_state)
        for stored in found.values()
    )
    if len(found) < len(keys):
        counted["gone"] = len(keys) - len(found)
    return dict(sorted(counted.items()))


def _summary(
    subscription: Subscription | None,
    paused: str,
    scanned: int,
    matched: int,
    reasons: Sequence[MismatchReason],
    counts: Mapping[str, int],
    *,
    pruned: bool,
) -> str:
    if subscription is None:
        status = "was removed"
    elif not subscription.enabled:
        status = "is disabled"
    else:
        status = f"is enabled, but {paused}" if paused else "is enabled"
    if not scanned:
        return f"{status}; no events have been drained {'since the last pruning' if pruned else 'yet'}"
    text = f"{status}; matched {matched} of the last {scanned} events"
    if counts:
        text += " (" + ", ".join(f"{count} {name}" for name, count in counts.items()) + ")"
    if reasons and not matched:
        text += f"; most common reason: {reasons[0].text}"
    return text
