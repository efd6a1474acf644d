"""The order in which effects are claimed, and positions in lists of effects."""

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
"""Under contention, a claim reads this multiple of its limit."""

_HEAD = 8
"""Under contention, one in this many effects (at least one) comes from the head of the queue."""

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
    """Return the id of the oldest effect if it must run alone, otherwise those of all that can share a batch."""
    if candidates and candidates[0].get("runs_alone"):
        return [candidates[0]["_id"]]
    return [effect["_id"] for effect in candidates if not effect.get("runs_alone")]


def select_candidates(due: Sequence[_T], limit: int, claim_id: str, *, crowded: bool) -> Sequence[_T]:
    """Return up to `limit` effects from `due`, which is sorted by due time.

    Normally these are the first ones. If `crowded`, workers would all compete for the head, so only an eighth of the
    batch is the oldest and the rest is sampled. No effect starves, because each eventually reaches that eighth.
    `claim_id` seeds the sample, which makes it repeatable.
    """
    if not crowded or len(due) <= limit:
        return due[:limit]
    head = -(-limit // _HEAD)
    indexes = Random(claim_id).sample(range(head, len(due)), limit - head)  # noqa: S311 - not used for security
    return [*due[:head], *(due[index] for index in sorted(indexes))]


def in_run_order(effects: Iterable[Effect], queued: Sequence[object]) -> tuple[Effect, ...]:
    """Sort claimed effects by rank, then by due time. Those due in the same millisecond keep the order of `queued`."""
    positions = {effect_id: position for position, effect_id in enumerate(queued) if isinstance(effect_id, str)}
    return tuple(sorted(effects, key=lambda effect: (effect.rank, effect.due_at, positions.get(effect.effect_id, 0))))


@dataclass(frozen=True, slots=True)
class EffectPosition:
    """A position `skip` effects past `number`, within `sub_id` if the listing is sorted by subscription first.

    `number` is a sequence number or a Unix time in milliseconds.
    """

    order: str
    number: int
    skip: int
    sub_id: str = ""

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
