"""The cards of one tenant's boards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.board import Card
    from outbox_core.ports.transactions import Transaction


class Cards(Protocol):
    """Every call may raise TransientError."""

    def standing(self, card_ids: Iterable[str]) -> frozenset[str]:
        """Return the ids of cards that exist and are not deleted, in one majority read."""
        ...

    def deletions(self, card_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, datetime]:
        """Return `deleted_at` for each deleted card, in one majority read or within the transaction."""
        ...

    def live(self, *, after: str = "", limit: int = 1_000) -> Sequence[Card]:
        """Return cards that are not deleted, including archived ones, in id order after `after`."""
        ...

    def get(self, card_id: str, transaction: Transaction | None = None) -> Card:
        """Return the card, even if deleted, or raise CardNotFoundError."""
        ...

    def linked(self, link: str) -> Card | None:
        """Return the last changed card with this external link, even if deleted, or None. Uses a majority read.

        A forge gives a pull request two ids but only one link.
        """
        ...

    def in_column(self, board_id: str, column: str, transaction: Transaction, limit: int) -> Sequence[Card]:
        """Return up to `limit` cards in a column, including archived but not deleted ones."""
        ...

    def listed(self, board_id: str, *, after: str = "", limit: int = 100) -> Sequence[Card]:
        """Return a board's cards that are neither deleted nor archived, in id order after `after`."""
        ...

    def put(self, card: Card, transaction: Transaction) -> Card:
        """Store the card and return it with the next version.

        Raises ContentionError if the stored version differs from `card.version`.
        """
        ...
