"""The public API for a tenant's boards and cards."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, TypedDict, Unpack

from outbox_core.boards.changes import (
    CardEventDraft,
    as_deleted,
    change_board,
    change_card,
    change_columns,
    enter_column,
    require_card,
    require_column_of,
)
from outbox_core.boards.model import Binding, Board, with_labels
from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.boards.validation import (
    MAX_BODY_CHARS,
    MAX_NAME_CHARS,
    MAX_TARGET_CHARS,
    MAX_TITLE_CHARS,
    Cause,
    require_column,
    require_columns,
    require_labels,
    require_line,
    require_reference,
    require_text,
)
from outbox_core.common.ids import Id, as_id, fitting_id, require_id
from outbox_core.engine.model.effect import STATE_DELETE, STATE_RENAME, WATCHDOG
from outbox_core.errors import BoardNotFoundError, InvalidInputError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.observers.cards import Card

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.boards.changes import CardChanged, ColumnChanged, Decision
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.observers.runtime import ObserverRuntime


MAX_LISTED = 10_000
"""Maximum cards per page."""


class CauseKeywords(TypedDict, total=False):
    """Keyword arguments accepted by every card change; see `boards.validation.Cause`."""

    author: str
    reason: str
    run_id: str
    event_id: str
    session: object


class Boards:
    """A tenant's boards, returned by `Outbox.boards(tenant)`. Each change commits atomically with its event.

    Any call may raise TransientError. Retry it with the same `event_id` if the change must not happen twice. Nothing
    changes if a call raises InvalidInputError, BoardNotFoundError or CardNotFoundError.
    """

    def __init__(self, store: Tenant, runtime: ObserverRuntime) -> None:
        self._store = store
        self._runtime = runtime

    def board(self, board_id: Id) -> Board:
        """Return a board."""
        return self._store.part(MongoBoards).get(_board(board_id))

    def card(self, card_id: Id) -> Card:
        """Return a card, even if it is deleted."""
        return self._store.part(MongoCards).get(_card(card_id))

    def cards(self, board_id: Id, *, after: str = "", limit: int = 100) -> Sequence[Card]:
        """Return a board's cards with ids above `after`, in id order, excluding deleted and archived cards."""
        value: object = limit
        if not isinstance(value, int) or not 1 <= value <= MAX_LISTED:
            raise InvalidInputError(f"limit must be a number from 1 to {MAX_LISTED:,}, not {limit!r:.40}")
        return self._store.part(MongoCards).listed(_board(board_id), after=_card(after), limit=limit)

    def create_board(self, board_id: Id, columns: Iterable[str]) -> Board:
        """Create a board with the columns in the given order. Idempotent if it has these columns."""
        board = Board(
            tenant_id=self._store.tenant_id,
            board_id=require_id(as_id(board_id), "board"),
            columns=require_columns(columns),
        )

        def body(transaction: OutboxTransaction) -> Board:
            try:
                found = self._store.part(MongoBoards).get(board.board_id, transaction.transaction)
            except BoardNotFoundError:
                return self._store.part(MongoBoards).put(board, transaction.transaction)
            if found.columns != board.columns:
                raise InvalidInputError(
                    f"board {board.board_id!r} already exists; its columns are {', '.join(found.columns)}"
                )
            return found

        return change_board(self._store, self._runtime, body)

    def bind(self, board_id: Id, kind: str, target: str) -> Board:
        """Mirror the board's moves to `target` with the projector registered for `kind`. Idempotent.

        Moves drained while the board is bound get a projection, which uses the binding at the time it runs.
        """
        board_id = _board(board_id)
        require_id(kind, "projector kind")
        require_line(target, "target of a binding", MAX_TARGET_CHARS)
        return self._set_binding(board_id, Binding(kind=kind, target=target))

    def unbind(self, board_id: Id) -> Board:
        """Stop mirroring the board's moves. Its pending projections then fail."""
        return self._set_binding(_board(board_id), None)

    def _set_binding(self, board_id: str, binding: Binding | None) -> Board:
        def body(transaction: OutboxTransaction) -> Board:
            board = self._store.part(MongoBoards).get(board_id, transaction.transaction)
            if board.binding == binding:
                return board
            return self._store.part(MongoBoards).put(replace(board, binding=binding), transaction.transaction)

        return change_board(self._store, self._runtime, body)

    def rename_column(
        self, board_id: Id, column: str, name: str, *, author: str = "", run_id: str = ""
    ) -> ColumnChanged:
        """Rename a column and move its cards, at most MAX_COLUMN_CARDS, without launching bots."""
        cause = Cause(author=author, run_id=run_id)
        board_id = _board(board_id)
        require_reference(column, "column")
        require_column(name)

        def decide(board: Board) -> tuple[str, ...]:
            return require_columns(name if existing == column else existing for existing in board.columns)

        return change_columns(
            self._store, self._runtime, board_id, column, cause, decide, into=name, reason=STATE_RENAME
        )

    def remove_column(
        self, board_id: Id, column: str, *, into: str = "", author: str = "", run_id: str = ""
    ) -> ColumnChanged:
        """Remove a column and move its cards, at most MAX_COLUMN_CARDS, to `into` without launching bots.

        `into` may be omitted for a column without cards. A board's last column cannot be removed.
        """
        cause = Cause(author=author, run_id=run_id)
        board_id = _board(board_id)
        require_reference(column, "column")
        require_reference(into, "column")
        if into == column:
            raise InvalidInputError(
                f"cannot move cards into {column!r}, the column being removed; choose another column"
            )

        def decide(board: Board) -> tuple[str, ...]:
            if into:
                require_column_of(board, into)
            return require_columns(existing for existing in board.columns if existing != column)

        return change_columns(
            self._store, self._runtime, board_id, column, cause, decide, into=into, reason=STATE_DELETE
        )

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
        **cause: Unpack[CauseKeywords],
    ) -> CardChanged:
        """Create a card, by default in the board's first column and with the id of its `created` event.

        Raises InvalidInputError if the card exists, even if it is deleted.
        """
        labels = require_labels(labels)
        draft = Card(
            tenant_id=self._store.tenant_id,
            board=require_id(as_id(board_id), "board"),
            title=require_line(title, "title", MAX_TITLE_CHARS),
            card_id="" if card_id == "" else require_id(as_id(card_id), "card id"),
            body=require_text(body, "body", MAX_BODY_CHARS),
            labels=with_labels((), labels, ()),
            assignee=require_text(assignee, "assignee", MAX_NAME_CHARS),
            link=require_text(link, "link", MAX_TARGET_CHARS),
        )
        given = Cause(**cause)
        event_id = given.event_id or self._runtime.entropy.token()
        card_id = draft.card_id or fitting_id(event_id)

        def decide(card: Card | None, transaction: Transaction) -> Decision:
            if card is not None:
                raise InvalidInputError(f"card {card_id!r} already exists{'; it is deleted' if card.gone else ''}")
            board = self._store.part(MongoBoards).get(draft.board, transaction)
            state = enter_column(self._store, board, column, transaction)
            return replace(draft, card_id=card_id, state=state, author=given.author), [CardEventDraft(action="created")]

        return change_card(self._store, self._runtime, card_id, replace(given, event_id=event_id), decide)

    def move_card(
        self, card_id: Id, column: str, *, watchdog: bool = False, **cause: Unpack[CauseKeywords]
    ) -> CardChanged:
        """Move a card to another column. `watchdog` marks an automated move, which is projected but launches no bots.

        Does nothing if the card is already there. Raises InvalidInputError for an archived card.
        """
        card_id = _card(card_id)
        require_reference(column, "column")
        given = Cause(**cause)
        require_column(column)
        if watchdog and given.reason:
            raise InvalidInputError("a watchdog move sets its own reason; omit reason")

        def decide(stored: Card | None, transaction: Transaction) -> Decision:
            card = require_card(stored, self._store.tenant_id, card_id)
            if card.archived_at is not None:
                raise InvalidInputError(f"card {card_id!r} is archived; restore it first")
            if not card.board:
                raise InvalidInputError(f"card {card_id!r} is not on a board, so it cannot be moved")
            board = self._store.part(MongoBoards).get(card.board, transaction)
            if card.state == column:
                require_column_of(board, column)
                return card, []
            state = enter_column(self._store, board, column, transaction)
            return replace(card, state=state), [CardEventDraft(action="moved", reason=WATCHDOG if watchdog else "")]

        return change_card(self._store, self._runtime, card_id, given, decide)

    def label_card(
        self, card_id: Id, *, add: Iterable[str] = (), remove: Iterable[str] = (), **cause: Unpack[CauseKeywords]
    ) -> CardChanged:
        """Add and remove the given labels, ignoring case. Others are unchanged, so concurrent edits converge.

        Appends one `labeled` event for the additions and one `unlabeled` for the removals, both with the final labels.
        """
        card_id = _card(card_id)
        given = Cause(**cause)
        add = require_labels(add)
        remove = require_labels(remove)
        if not require_labels((*add, *remove)):
            raise InvalidInputError("name at least one label to add or to remove")
        both = set(map(str.casefold, add)) & set(map(str.casefold, remove))
        if both:
            raise InvalidInputError(f"label {min(both)!r} is both added and removed; choose one")

        def decide(stored: Card | None, _transaction: Transaction) -> Decision:
            card = require_card(stored, self._store.tenant_id, card_id)
            labels = require_labels(with_labels(card.labels, add, remove))
            added = [label for label in labels if label not in card.labels]
            removed = [label for label in card.labels if label not in labels]
            drafts = []
            if added:
                drafts.append(CardEventDraft(action="labeled", data={"labels_added": added}))
            if removed:
                drafts.append(CardEventDraft(action="unlabeled", data={"labels_removed": removed}))
            return replace(card, labels=labels), drafts

        return change_card(self._store, self._runtime, card_id, given, decide)

    def archive_card(self, card_id: Id, **cause: Unpack[CauseKeywords]) -> CardChanged:
        """Hide a card from the board's listing. Idempotent."""
        card_id = _card(card_id)

        def decide(stored: Card | None, _transaction: Transaction) -> Decision:
            card = require_card(stored, self._store.tenant_id, card_id)
            if card.archived_at is not None:
                return card, []
            return replace(card, archived_at=self._store.part(MongoEventLog).head().now), [
                CardEventDraft(action="archived")
            ]

        return change_card(self._store, self._runtime, card_id, Cause(**cause), decide)

    def restore_card(self, card_id: Id, **cause: Unpack[CauseKeywords]) -> CardChanged:
        """Restore a deleted or archived card, to the board's first column if its own no longer exists.

        Undoing a deletion also writes a lifecycle event, and raises ObserverActedError inside an observer.
        """
        card_id = _card(card_id)

        def decide(stored: Card | None, transaction: Transaction) -> Decision:
            card = require_card(stored, self._store.tenant_id, card_id, deleted_too=True)
            if not card.gone and card.archived_at is None:
                return card, []
            state = self._column_to_restore(card, transaction) if card.gone else card.state
            # External deletions do not set `last_deleted_at`.
            last_deleted_at = max(filter(None, (card.deleted_at, card.last_deleted_at)), default=None)
            restored = replace(card, state=state, archived_at=None, deleted_at=None, last_deleted_at=last_deleted_at)
            return restored, [CardEventDraft(action="restored")]

        return change_card(self._store, self._runtime, card_id, Cause(**cause), decide)

    def _column_to_restore(self, card: Card, transaction: Transaction) -> str:
        """Return a deleted card's column. Renaming or removing a column does not move deleted cards."""
        try:
            board = self._store.part(MongoBoards).get(card.board, transaction)
        except BoardNotFoundError:
            return card.state
        if not board.columns:
            return card.state
        return enter_column(self._store, board, card.state if card.state in board.columns else "", transaction)

    def delete_card(self, card_id: Id, **cause: Unpack[CauseKeywords]) -> CardChanged:
        """Mark a card deleted, and write its `deleted` event, audit record and lifecycle event atomically.

        Repeated calls write nothing and return the same `deleted_at`. Raises ObserverActedError inside an observer.
        """
        card_id = _card(card_id)

        def decide(stored: Card | None, _transaction: Transaction) -> Decision:
            card = require_card(stored, self._store.tenant_id, card_id, deleted_too=True)
            if card.gone:
                return card, []
            return as_deleted(card, self._store.part(MongoEventLog).head().now), [CardEventDraft(action="deleted")]

        return change_card(self._store, self._runtime, card_id, Cause(**cause), decide)


def _board(board_id: object) -> str:
    return require_reference(as_id(board_id), "board")


def _card(card_id: object) -> str:
    return require_reference(as_id(card_id), "card")
