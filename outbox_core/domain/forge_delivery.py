"""Parsed webhook deliveries from a forge."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from outbox_core.domain.event import BOARD, FORGE, Snapshot

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.domain.board import CardChange


@dataclass(frozen=True, slots=True, kw_only=True)
class Ignored:
    """A delivery that produces no event. `reason` is one of a few fixed strings, suitable for counting."""

    event_id: str
    kind: str
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Delivery:
    """A delivery that produces an event, and changes a card if `change` is set.

    `event_id` derives from the forge's delivery id, so a redelivery is the same event (E46). `subject` is the card id.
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
