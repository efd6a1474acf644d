"""Decide how far a lifecycle stream can be pruned."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.domain.consumer import Consumer


@dataclass(frozen=True, slots=True, kw_only=True)
class Floor:
    """The pruning limit: events up to `acknowledged` can be removed once they are old enough.

    `held_by` names the consumers that need later events, and `why` explains this in one line.
    """

    acknowledged: int
    held_by: tuple[str, ...]
    why: str


def floor_of(consumers: Iterable[Consumer], head: int) -> Floor:
    """Return the pruning limit that these consumers allow (L13).

    A consumer with a missing or invalid cursor retains everything, a retired one nothing, and a paused one its unseen
    events. Without consumers, only age applies.
    """
    active = [consumer for consumer in consumers if consumer.retired_at is None]
    without_cursor = tuple(sorted(consumer.consumer_id for consumer in active if not _valid(consumer.cursor, head)))
    if without_cursor:
        return Floor(acknowledged=0, held_by=without_cursor, why=f"{', '.join(without_cursor)} has no cursor yet")
    reached = min((consumer.cursor for consumer in active if consumer.cursor is not None), default=head)
    holding = tuple(sorted(consumer.consumer_id for consumer in active if consumer.cursor == reached < head))
    behind = f"{', '.join(holding)} has acknowledged {reached} of {head}"
    why = behind if holding else "no consumer needs these events; they are kept for the retention period"
    return Floor(acknowledged=reached, held_by=holding, why=why)


def _valid(cursor: int | None, head: int) -> bool:
    return cursor is not None and 0 <= cursor <= head
