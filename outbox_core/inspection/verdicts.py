"""The one-line summary at the top of an explanation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.domain.effect import DEAD_EVENT, PROJECTION
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.explanation import Verdict, nearness

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.domain.explanation import Drained, LeftRow, RowStory, RuleVerdict

_MAX_LISTED = 3
_WORST_FIRST = (State.FAILED, State.PAUSED, State.BLOCKED, State.PENDING, State.CLAIMED, State.DONE)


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
