"""A card as it is stored. Reconciliation gives an observer its records in this form."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime


@dataclass(frozen=True, slots=True)
class LabelChange:
    """The last reported change to a case-folded label. The empty label is the default for labels without an entry."""

    label: str
    at: datetime
    present: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Card:
    """A stored card. `version` increases with each write; 0 means not stored yet.

    `changed_at` is the external timestamp of the newest change to its fields. A promotion sets `bot` and `bot_args`.
    `last_deleted_at` survives a restore.
    """

    tenant_id: str
    card_id: str
    board: str = ""
    title: str = ""
    body: str = ""
    state: str = ""
    labels: tuple[str, ...] = ()
    assignee: str = ""
    link: str = ""
    repo: str = ""
    author: str = ""
    bot: str = ""
    bot_args: Mapping[str, Any] = field(default_factory=dict)
    changed_at: datetime | None = None
    archived_at: datetime | None = None
    deleted_at: datetime | None = None
    last_deleted_at: datetime | None = None
    label_changes: tuple[LabelChange, ...] = ()
    version: int = 0

    @property
    def gone(self) -> bool:
        """Whether the card is deleted. Its events are then skipped, except those that report the deletion."""
        return self.deleted_at is not None
