"""The one line at the top of an explanation: what a person most wants to know."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.domain.effect import DEAD_EVENT, PROJECTION
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.explanation import Verdict, nearness

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.domain.explanation import Drained, LeftRow, RowStory, RuleVerdict

_MOST_NAMED = 3
_WORST_FIRST = (State.FAILED, State.PAUSED, State.PENDING, State.CLAIMED, State.DONE)


def of_waiting(
    why: str, rules: Sequence[RuleVerdict], rows: Sequence[RowStory] = (), left: Sequence[LeftRow] = ()
) -> str:
    """Return the line of an event that the cursor has not passed; a drain that died may have made its rows."""
    if fired := _fired(rows, left):
        return f"{fired}; its log is not drained up to it yet: {why}"
    matching = [rule.sub_id for rule in rules if rule.verdict is Verdict.MATCHED]
    if not matching:
        return f"has not fired: {why}"
    return f"has not fired: {why}; as the rules are now, {_named(matching)} will match"


def of_drained(
    drained: Drained | None,
    rules: Sequence[RuleVerdict],
    rows: Sequence[RowStory],
    left: Sequence[LeftRow],
    skip_said: str,
) -> str:
    """Return the line of an event that a drain has passed."""
    if fired := _fired(rows, left):
        return fired + _besides(rules)
    dead = [row for row in rows if row.kind == DEAD_EVENT]
    if dead:
        return f"did not fire: {skip_said or dead[0].text}" + (f"; {dead[0].text}" if skip_said else "")
    if skip_said:
        return f"did not fire: {skip_said}"
    if drained is None:
        return "did not fire, as far as is known: no entry of the journal tells of it; `outbox audit` looks into it"
    return _unmatched(rules)


def _fired(rows: Sequence[RowStory], left: Sequence[LeftRow]) -> str:
    """Return what came of the rows that were made, "" where there were none; a dead event's own is none of them."""
    owed = _worst_first([row for row in rows if row.kind != DEAD_EVENT])
    told = [_row_said(row) for row in owed] + [_left_said(one) for one in left]
    more = f"; and {len(told) - _MOST_NAMED} more" if len(told) > _MOST_NAMED else ""
    return f"fired: {'; '.join(told[:_MOST_NAMED])}{more}" if told else ""


def _besides(rules: Sequence[RuleVerdict]) -> str:
    """Return which rule did not match an event that another one took: somebody may be asking for that one."""
    others = [rule for rule in rules if rule.verdict in {Verdict.TERM, Verdict.HORIZON}]
    if not others:
        return ""
    nearest = max(others, key=nearness)
    if len(others) == 1:
        return f"; rule {nearest.sub_id} did not match: it {nearest.text}"
    return f"; {len(others)} rules did not match, the nearest, {nearest.sub_id}: it {nearest.text}"


def _unmatched(rules: Sequence[RuleVerdict]) -> str:
    if not rules:
        return "did not fire: there was no rule"
    nearest = max(rules, key=nearness)
    if len(rules) == 1:
        return f"did not fire: rule {nearest.sub_id} {nearest.text}"
    return f"did not fire: none of {len(rules)} rules matched; the nearest, {nearest.sub_id}, {nearest.text}"


def _row_said(row: RowStory) -> str:
    if row.kind == PROJECTION:
        return f"the board's projection: {row.text}"
    return f"rule {row.sub_id}, bot {row.bot_id}: {row.text}"


def _left_said(left: LeftRow) -> str:
    return f"the board's projection: {left.text}" if left.kind == PROJECTION else f"rule {left.sub_id}: {left.text}"


def _worst_first(rows: Sequence[RowStory]) -> list[RowStory]:
    order = {state.value: place for place, state in enumerate(_WORST_FIRST)}
    return sorted(rows, key=lambda row: (order.get(row.state, -1), row.outcome == "delivered", row.effect_id))


def _named(names: Sequence[str]) -> str:
    more = f" and {len(names) - _MOST_NAMED} more" if len(names) > _MOST_NAMED else ""
    return ", ".join(names[:_MOST_NAMED]) + more
