"""Choose which due effects a claim takes."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Sequence

Row = TypeVar("Row")

_WINDOW = 4
"""Under contention, a claim reads this multiple of its limit."""

_HEAD = 8
"""Under contention, one in this many effects (at least one) comes from the head of the queue."""


def candidate_limit(limit: int, *, crowded: bool) -> int:
    """Return how many due effects to read for a claim. An extra one shows whether more are due."""
    # Widen the window only under contention: it costs a single claimer 12 to 23 µs of server CPU per effect.
    return _WINDOW * limit if crowded and limit > 1 else limit + 1


def select_candidates(line: Sequence[Row], limit: int, claim_id: str, *, crowded: bool) -> Sequence[Row]:
    """Return up to `limit` effects from `line`, which is sorted by due time.

    Normally these are the first ones. If `crowded`, workers would all compete for the head, so only an eighth of the
    batch is the oldest and the rest is sampled. No effect starves, because each eventually reaches that eighth (E30).
    `claim_id` seeds the sample, which makes it repeatable.
    """
    if not crowded or len(line) <= limit:
        return line[:limit]
    head = -(-limit // _HEAD)
    indexes = Random(claim_id).sample(range(head, len(line)), limit - head)  # noqa: S311 - not used for security
    return [*line[:head], *(line[index] for index in sorted(indexes))]
