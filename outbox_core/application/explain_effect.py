"""Explain a row, or the run of its bot, backwards: its tries, its rule as it was then, its event and the card."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.application.explain_event import explain_number
from outbox_core.application.known_then import KnownThen
from outbox_core.domain.dead_letter import AUDIT_DISCARDED, AUDIT_REMATCHED, AUDIT_REPLAYED, REPAIRED
from outbox_core.domain.errors import CardNotFoundError, EffectNotFoundError
from outbox_core.domain.explanation import Asked, EffectExplanation, names_alone
from outbox_core.domain.identity import is_event_id, split_key
from outbox_core.domain.row_story import moment, ran, story_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.board import Card
    from outbox_core.domain.explanation import EventExplanation, Ran, RowStory
    from outbox_core.domain.limits import Limits
    from outbox_core.domain.pause import Pause
    from outbox_core.ports.audit import AuditRow
    from outbox_core.ports.store import TenantStore

_LAUNCH_PARTS = 3
_MOST_AUDITED = 100
_AUDITED = {
    AUDIT_REPLAYED: "replayed",
    AUDIT_DISCARDED: "discarded",
    AUDIT_REMATCHED: "matched again",
    REPAIRED: "made again",
}


def explain_effect(
    store: TenantStore, limits: Limits, pauses: Sequence[Pause], effect_id: str, *, data: bool = False
) -> EffectExplanation:
    """Explain the row of this id, which names its run too: that may have stayed where the row has left.

    Raises EffectNotFoundError where there is neither; changes nothing.
    """
    known = KnownThen(store, limits, pauses)
    row = store.effects.rows([effect_id]).get(effect_id)
    run = store.effects.runs([effect_id]).get(effect_id)
    if row is None and run is None:
        raise EffectNotFoundError(
            f"tenant {store.tenant_id} has neither an effect {effect_id[:200]!r} nor a run of one;"
            " `outbox effects list` prints their ids, quote them for the shell"
        )
    event = _event(known, effect_id, row, data=data)
    story = next((one for one in event.rows if one.effect_id == effect_id), None) if event is not None else None
    if story is None and row is not None:
        story = story_of({**row, "run": run}, known.now)
    parts = split_key(effect_id)
    sub_id = parts[2] if len(parts) == _LAUNCH_PARTS else ""
    told = None if run is None else ran(run)
    return EffectExplanation(
        tenant_id=store.tenant_id,
        effect_id=effect_id,
        verdict=_verdict(story, told),
        row=story,
        run=told,
        rule=next((one for one in event.rules if one.sub_id == sub_id), None) if event is not None else None,
        event=None if event is None else replace(event, rules=(), rows=(), left=()),
        card=_card(store, event),
        asked=tuple(_asked(audited) for audited in reversed(store.audit.rows(subject=effect_id, limit=_MOST_AUDITED))),
    )


def _asked(row: AuditRow) -> Asked:
    what = _AUDITED.get(row.code, row.code)
    return Asked(what=what, at=row.at, by=row.by, why=row.why, operation=str(row.detail.get("operation", "")))


def _event(known: KnownThen, effect_id: str, row: Mapping[str, Any] | None, *, data: bool) -> EventExplanation | None:
    """Explain the event that a row's key names, or its number where the key names none; None where it is not there."""
    # The last part of a dead event's key, the second of any other.
    parts = split_key(effect_id)
    event_id = parts[-1] if len(parts) > _LAUNCH_PARTS else parts[1] if len(parts) > 1 else ""
    seq = known.store.log.find([event_id]).get(event_id) if is_event_id(event_id) else (row or {}).get("seq")
    if not isinstance(seq, int) or not 1 <= seq <= known.head:
        return None
    return explain_number(known, seq, data=data)


def _card(store: TenantStore, event: EventExplanation | None) -> Card | None:
    seen = None if event is None else event.event.attributes
    if seen is None or not seen.concerns_card:
        return None
    try:
        card = store.cards.get(seen.subject)
    except CardNotFoundError:
        return None
    return replace(card, bot_args=names_alone(card.bot_args))


def _verdict(row: RowStory | None, run: Ran | None) -> str:
    if row is not None:
        claims = f"claimed {row.claims} times" if row.claims != 1 else "claimed once"
        return f"{row.state}: {row.text} ({claims}, {row.attempts} tries spent)"
    if run is not None and run.error is None:
        return f"its row has left; its bot finished at {moment(run.finished_at)}"
    return f"its row has left; the last run of its bot failed: {run.error if run is not None else ''}"
