"""Decide the order in which effects are claimed and run, and encode the pagination cursors of lists of effects."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from random import Random
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.common.ids import TASKS
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.model.effect import Effect


_T = TypeVar("_T")

_WINDOW = 4
"""How many times its limit a claim reads while workers compete for the same effects."""

_HEAD = 8
"""While workers compete, one in this many claimed effects (at least one) comes from the head of the queue."""

BY_EVENT = "events"
"""The listing of all effects by event sequence number. Other listings are named after a state."""

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MS = timedelta(milliseconds=1)
_CURSOR_PATTERN = re.compile(r"([a-z]+)@(-?[0-9]{1,18})\.([0-9]{1,9})(?:@(#?[A-Za-z0-9._-]{1,64}))?", re.ASCII)


def candidate_limit(limit: int, *, crowded: bool) -> int:
    """Return how many due effects to read for a claim. An extra one shows whether more are due."""
    # Widen the window only under contention: it costs a single claimer 12 to 23 µs of server CPU per effect.
    return _WINDOW * limit if crowded and limit > 1 else limit + 1


def batchable_ids(candidates: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Return the ids of the candidates that can be claimed together, or only the oldest if it must run alone."""
    if candidates and candidates[0].get("runs_alone"):
        return [candidates[0]["_id"]]
    return [effect["_id"] for effect in candidates if not effect.get("runs_alone")]


def select_candidates(due: Sequence[_T], limit: int, claim_id: str, *, crowded: bool) -> Sequence[_T]:
    """Choose up to `limit` effects to claim from `due`, which is sorted by due time.

    Normally these are the first ones. A worker is `crowded` if it has recently lost effects to another worker's claim.
    Both would choose the same effects again, so it takes only an eighth from the head, and samples the rest. No effect
    starves, because each eventually reaches the head. `claim_id` seeds the sample, which makes it repeatable.
    """
    if not crowded or len(due) <= limit:
        return due[:limit]
    head = -(-limit // _HEAD)
    indexes = Random(claim_id).sample(range(head, len(due)), limit - head)  # noqa: S311 - not used for security
    return [*due[:head], *(due[index] for index in sorted(indexes))]


def in_run_order(effects: Iterable[Effect], queued: Sequence[object]) -> tuple[Effect, ...]:
    """Sort claimed effects by rank, then by due time. Ties keep the order of their ids in `queued`."""
    positions = {effect_id: position for position, effect_id in enumerate(queued) if isinstance(effect_id, str)}
    return tuple(sorted(effects, key=lambda effect: (effect.rank, effect.due_at, positions.get(effect.effect_id, 0))))


@dataclass(frozen=True, slots=True)
class EffectPosition:
    """A pagination cursor in a list of effects."""

    order: str
    """The name of the list: BY_EVENT or a state."""
    number: int
    """The sort value at which the next page starts: a sequence number, or a Unix time in milliseconds."""
    skip: int
    """How many effects to skip from there."""
    sub_id: str = ""
    """The subscription in which the position lies, if the list is sorted by subscription first."""

    @property
    def at(self) -> datetime:
        """`number` as a datetime. Raises InvalidInputError if it is out of range."""
        try:
            return EPOCH + self.number * _MS
        except OverflowError:
            raise InvalidInputError(f"after: {position_text(self)!r} is not a valid pagination cursor") from None


def position_text(position: EffectPosition) -> str:
    """Serialize a pagination cursor as a shell-safe string."""
    return f"{position.order}@{position.number}.{position.skip}" + (f"@{position.sub_id}" if position.sub_id else "")


def parse_position(text: str, order: str, sub_id: str | None = None) -> EffectPosition | None:
    """Parse a pagination cursor, or return None for an empty string.

    Raises InvalidInputError if it is malformed or belongs to another listing or subscription.
    """
    if not text:
        return None
    parsed = _CURSOR_PATTERN.fullmatch(text)
    if parsed is None:
        raise InvalidInputError(
            f"after: {text[:100]!r} is not a valid pagination cursor; use next_after from the previous page"
        )
    if parsed[1] != order:
        raise InvalidInputError(
            f"after: {text!r} is a cursor for the list {parsed[1]!r}, not {order!r}; use the same filters as before"
        )
    if sub_id is not None and parsed[4] not in {None, sub_id, TASKS}:
        raise InvalidInputError(
            f"after: {text!r} is a cursor for subscription {parsed[4]}; use the same filters as before"
        )
    return EffectPosition(order, int(parsed[2]), int(parsed[3]), parsed[4] or "")


def in_ms(moment: datetime) -> int:
    """Return a time as milliseconds since 1970."""
    return (moment - EPOCH) // _MS
