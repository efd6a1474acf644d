"""Projectors, the callables that mirror the moves of a bound board."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import require_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.events.model import Event


@dataclass(frozen=True, slots=True, kw_only=True)
class Projection:
    """One attempt of a projection: the move event and the board's target.

    `effect_id` is its idempotency key; `attempt` counts from 1. Moves of one card may arrive out of order: compare
    `event.seq` with the last one seen.
    """

    effect_id: str
    tenant: str
    event: Event
    board: str
    target: str
    attempt: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Projector:
    """A registered projector. It returns nothing, and its exceptions are handled like a bot's."""

    kind: str
    function: Callable[[Projection], Any]

    def __post_init__(self) -> None:
        require_id(self.kind, "projector kind")
