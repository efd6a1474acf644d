"""Webhook deliveries: their headers, their GitHub event types and their parsed form."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.effect import BOARD, FORGE, Snapshot
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.boards.model import CardChange


CONCERNS_NO_CARD = "concerns no card"


@dataclass(frozen=True, slots=True, kw_only=True)
class Ignored:
    """A delivery that produces no event. `reason` is one of a few fixed strings, suitable for counting."""

    event_id: str
    kind: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """A delivery that produces an event, and changes a card if `change` is set.

    `event_id` derives from the forge's delivery id, so a redelivery is the same event. `subject` is the card id.
    If the delivery lacks that id, the card is found by `card_link`, with `subject` as the fallback. `seen` is the
    subject as the delivery describes it, used if no card is stored.
    """

    event_id: str
    type: str
    action: str
    subject: str
    actor: str
    change: CardChange | None = None
    card_link: str = ""
    seen: Snapshot = field(default_factory=Snapshot)
    data: Mapping[str, Any] = field(default_factory=dict)
    occurred_at: datetime | None = None

    @property
    def source(self) -> str:
        """The event's source: `board` if the delivery changes its card, otherwise `forge`."""
        return FORGE if self.change is None else BOARD


def named_headers(headers: object, body: object) -> dict[str, str]:
    """Return the headers with lower-case names. Raises InvalidInputError if either argument has the wrong type.

    Bytes (as in ASGI) and lists of pairs are rejected here, to avoid a misleading error about a missing header.
    """
    items = getattr(headers, "items", None)  # The header classes of Flask and http.server are not Mappings.
    if not callable(items):
        raise InvalidInputError(f"headers: expected a mapping of strings, not a {type(headers).__name__}")
    if not isinstance(body, bytes):
        raise InvalidInputError(f"body: expected the raw bytes, not a {type(body).__name__}")
    named: dict[str, str] = {}
    for name, value in items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise InvalidInputError(f"headers: {name!r:.60} is {value!r:.20}; decode names and values to str")
        named[name.lower()] = value
    return named
