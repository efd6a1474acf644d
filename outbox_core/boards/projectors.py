"""Projectors, the callables that mirror the moves of a bound board."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.common.handlers import Function, Registry, Wording, require_callable, require_name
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
    transactional = False
    time_limit = None

    def __post_init__(self) -> None:
        require_id(self.kind, "projector kind")

    @property
    def _wording(self) -> Wording:
        return Wording(self.kind, "projector", "the move", "two projectors are of kind")


projectors = Registry[Projector]()


def projector(kind: str) -> Callable[[Function], Function]:
    """Register `function(projection)` as the projector for a binding kind. It receives a `Projection`.

    It runs at least once per card move on a board bound to that kind, with the same `projection.effect_id` each time.
    Exceptions are handled as for bots. Raises ConfigurationError if the kind is taken or the function is unsuitable,
    and InvalidInputError for an invalid kind.
    """
    require_name(kind, "projector")

    def register(function: Function) -> Function:
        handler = Projector(kind=kind, function=function)
        require_callable(handler)
        projectors.add(handler)
        return function

    return register
