"""Explain an event, card, subscription or effect."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, TypeAlias

from outbox_core.domain.dead_letter import (
    AUDIT_CANCELLED,
    AUDIT_DISCARDED,
    AUDIT_MADE_DUE,
    AUDIT_REMATCHED,
    AUDIT_REPLAYED,
    REPAIRED,
)
from outbox_core.domain.errors import CardNotFoundError, EffectNotFoundError, InvalidInputError
from outbox_core.domain.explanation import (
    Asked,
    CardExplanation,
    EffectExplanation,
    EventExplanation,
    SubscriptionExplanation,
    names_alone,
)
from outbox_core.domain.identity import is_event_id, split_key, task_key
from outbox_core.inspection.context import ExplainContext
from outbox_core.inspection.event import explain_entries, explain_event, explain_number
from outbox_core.inspection.history import describe_effect, moment, ran
from outbox_core.inspection.subscription import explain_subscription

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.board import Card
    from outbox_core.domain.explanation import Ran, RowStory
    from outbox_core.domain.limits import Limits
    from outbox_core.domain.pause import Pause
    from outbox_core.ports.audit import AuditRow
    from outbox_core.ports.store import TenantStore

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


def _operator_action(row: AuditRow) -> Asked:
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
