"""The public API for a tenant's boards and cards."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict, Unpack

from outbox_core.boards.cards import archive_card, create_card, delete_card, label_card, move_card, restore_card
from outbox_core.boards.structure import bind_board, create_board, remove_column, rename_column
from outbox_core.boards.validation import CardDraft, Cause, require_binding, require_labels, require_reference
from outbox_core.common.ids import Id, as_id
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.boards.changes import CardChanged
    from outbox_core.boards.model import Board, Card
    from outbox_core.boards.structure import ColumnChanged
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore


MOST_LISTED = 10_000
"""Maximum cards per page."""


class CauseWords(TypedDict, total=False):
    """Keyword arguments accepted by every card change; see `boards.validation.Cause`."""

    author: str
    reason: str
    run_id: str
    event_id: str


class Boards:
    """A tenant's boards, returned by `Outbox.boards(tenant)`. Each change commits atomically with its event.

    Any call may raise TransientError. Retry it with the same `event_id` if the change must not happen twice. Nothing
    changes if a call raises InvalidInputError, BoardNotFoundError or CardNotFoundError.
    """

    def __init__(self, store: TenantStore, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime

    def board(self, board_id: Id) -> Board:
        """Return a board."""
        return self._store.boards.get(_board(board_id))

    def card(self, card_id: Id) -> Card:
        """Return a card, even if it is deleted."""
        return self._store.cards.get(_card(card_id))

    def cards(self, board_id: Id, *, after: str = "", limit: int = 100) -> Sequence[Card]:
        """Return a board's cards with ids above `after`, in id order, excluding deleted and archived cards."""
        value: object = limit
        if not isinstance(value, int) or not 1 <= value <= MOST_LISTED:
            raise InvalidInputError(f"limit must be a number from 1 to {MOST_LISTED:,}, not {limit!r:.40}")
        return self._store.cards.listed(_board(board_id), after=_card(after), limit=limit)

    def create_board(self, board_id: Id, columns: Iterable[str]) -> Board:
        """Create a board. Idempotent for an identical board."""
        return create_board(self._store, self._runtime, as_id(board_id), columns)

    def bind(self, board_id: Id, kind: str, target: str) -> Board:
        """Mirror the board's moves to `target` with the projector registered for `kind`."""
        return bind_board(self._store, self._runtime, _board(board_id), require_binding(kind, target))

    def unbind(self, board_id: Id) -> Board:
        """Stop mirroring the board's moves."""
        return bind_board(self._store, self._runtime, _board(board_id), None)

    def rename_column(
        self, board_id: Id, column: str, name: str, *, author: str = "", run_id: str = ""
    ) -> ColumnChanged:
        """Rename a column and move its cards without launching bots."""
        cause = Cause(author=author, run_id=run_id)
        return rename_column(self._store, self._runtime, _board(board_id), _column(column), name, cause)

    def remove_column(
        self, board_id: Id, column: str, *, into: str = "", author: str = "", run_id: str = ""
    ) -> ColumnChanged:
        """Remove a column and move its cards to `into` without launching bots."""
        cause = Cause(author=author, run_id=run_id)
        return remove_column(self._store, self._runtime, _board(board_id), _column(column), _column(into), cause)

    def create_card(  # noqa: PLR0913 - the fields of a card
        self,
        board_id: Id,
        title: str,
        *,
        card_id: Id = "",
        column: str = "",
        body: str = "",
        labels: Iterable[str] = (),
        assignee: str = "",
        link: str = "",
        **cause: Unpack[CauseWords],
    ) -> CardChanged:
        """Create a card, by default in the board's first column."""
        draft = CardDraft(
            board_id=as_id(board_id),
            title=title,
            card_id=as_id(card_id),
            column=column,
            body=body,
            labels=require_labels(labels),
            assignee=assignee,
            link=link,
        )
        return create_card(self._store, self._runtime, draft, Cause(**cause))

    def move_card(
        self, card_id: Id, column: str, *, watchdog: bool = False, **cause: Unpack[CauseWords]
    ) -> CardChanged:
        """Move a card to another column. `watchdog` marks an automated move, which launches no bots."""
        return move_card(self._store, self._runtime, _card(card_id), _column(column), Cause(**cause), watchdog=watchdog)

    def label_card(
        self,
        card_id: Id,
        *,
        add: Iterable[str] = (),
        remove: Iterable[str] = (),
        **cause: Unpack[CauseWords],
    ) -> CardChanged:
        """Add and remove the given labels, leaving the others unchanged."""
        return label_card(self._store, self._runtime, _card(card_id), Cause(**cause), add=add, remove=remove)

    def archive_card(self, card_id: Id, **cause: Unpack[CauseWords]) -> CardChanged:
        """Hide a card from the board's listing."""
        return archive_card(self._store, self._runtime, _card(card_id), Cause(**cause))

    def restore_card(self, card_id: Id, **cause: Unpack[CauseWords]) -> CardChanged:
        """Restore a deleted or archived card."""
        return restore_card(self._store, self._runtime, _card(card_id), Cause(**cause))

    def delete_card(self, card_id: Id, **cause: Unpack[CauseWords]) -> CardChanged:
        """Mark a card deleted. Idempotent: repeated calls return the same `deleted_at`."""
        return delete_card(self._store, self._runtime, _card(card_id), Cause(**cause))


def _board(board_id: object) -> str:
    return require_reference(as_id(board_id), "board")


def _card(card_id: object) -> str:
    return require_reference(as_id(card_id), "card")


def _column(column: object) -> str:
    return require_reference(column, "column")
