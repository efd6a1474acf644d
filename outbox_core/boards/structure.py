"""Make a board."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.boards.changes import CardEventDraft, card_event
from outbox_core.boards.validation import require_column, require_columns
from outbox_core.domain.board import Board
from outbox_core.domain.errors import BoardNotFoundError, InvalidInputError
from outbox_core.domain.event import STATE_DELETE, STATE_RENAME
from outbox_core.domain.identity import fitting_id, require_id
from outbox_core.domain.limits import MAX_COLUMN_CARDS
from outbox_core.events.transaction import retry_transaction

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from outbox_core.boards.validation import Cause
    from outbox_core.domain.board import Binding, Card
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore
    from outbox_core.ports.transactions import Transaction


def create_board(
    store: TenantStore, runtime: Runtime, board_id: str, columns: Iterable[str], binding: Binding | None = None
) -> Board:
    """Store a board with its columns in this order; the same board again is left as it is, and returned.

    Raises InvalidInputError where a column is no name, or the board exists and is another one.
    """
    require_id(board_id, "board")
    named = require_columns(columns)

    def body(transaction: OutboxTransaction) -> Board:
        try:
            found = store.boards.get(board_id, transaction.transaction)
        except BoardNotFoundError:
            made = Board(tenant_id=store.tenant_id, board_id=board_id, columns=named, binding=binding)
            return store.boards.put(made, transaction.transaction)
        if (found.columns, found.binding) != (named, binding):
            raise InvalidInputError(
                f"there is a board {board_id!r} already; its columns are {', '.join(found.columns)}"
            )
        return found

    return retry_transaction(store, runtime, body)


def bind_board(store: TenantStore, runtime: Runtime, board_id: str, binding: Binding | None) -> Board:
    """Store what the board is bound to; the same again writes nothing. Raises BoardNotFoundError.

    Moves that are drained from now on are owed a projection. Those that wait already go where the board is bound when
    their turn comes; without a binding they have nowhere to go, and fail (E22).
    """

    def body(transaction: OutboxTransaction) -> Board:
        board = store.boards.get(board_id, transaction.transaction)
        if board.binding == binding:
            return board
        return store.boards.put(replace(board, binding=binding), transaction.transaction)

    return retry_transaction(store, runtime, body)


def rename_column(
    store: TenantStore, runtime: Runtime, board_id: str, column: str, name: str, cause: Cause
) -> ColumnChanged:
    """Rename a column; each of its cards moves along in the same transaction, with the reason `state_rename` (E18).

    A column that is called so already is left as it is. Raises BoardNotFoundError where there is no such board or
    column, and InvalidInputError where another column has the name, or more than MAX_COLUMN_CARDS cards stand in it.
    """
    require_column(name)

    def decide(board: Board) -> tuple[Board, str]:
        require_column_of(board, column)
        renamed = require_columns(name if one == column else one for one in board.columns)
        return replace(board, columns=renamed), name

    return change_columns(store, runtime, board_id, column, cause, decide, reason=STATE_RENAME)


def remove_column(
    store: TenantStore, runtime: Runtime, board_id: str, column: str, into: str, cause: Cause
) -> ColumnChanged:
    """Remove a column; each of its cards moves to `into` in the same transaction, with the reason `state_delete` (E18).

    `into` may be "" for a column without cards. Raises BoardNotFoundError where there is no such board or column, and
    InvalidInputError for a board's last column, for cards with nowhere to go, or for more than MAX_COLUMN_CARDS.
    """
    if into == column:
        raise InvalidInputError(f"column {column!r} cannot take its own cards when it is removed; name another one")

    def decide(board: Board) -> tuple[Board, str]:
        require_column_of(board, column)
        if into:
            require_column_of(board, into)
        left = require_columns(one for one in board.columns if one != column)
        return replace(board, columns=left), into

    return change_columns(store, runtime, board_id, column, cause, decide, reason=STATE_DELETE)


@dataclass(frozen=True, slots=True)
class ColumnChanged:
    """A board as it is now, and how many cards moved along."""

    board: Board
    cards: int


def change_columns(
    store: TenantStore,
    runtime: Runtime,
    board_id: str,
    column: str,
    cause: Cause,
    decide: Callable[[Board], tuple[Board, str]],
    *,
    reason: str,
) -> ColumnChanged:
    """Store the board that `decide` returns, and move the cards of `column` to the one that it names.

    Archived cards move along; deleted ones stay, and `restore_card` finds them a column. Raises what `decide` raises,
    InvalidInputError where the cause gives a reason or an event id of its own (each card has its own event, and the
    reason is a machine's), and TransientError where the store did not answer for GAP_GRACE.
    """
    if cause.reason or cause.event_id:
        raise InvalidInputError("a change of columns takes no reason and no event id: each of its cards has its own")
    wrote: list[ColumnChanged] = []

    def body(transaction: OutboxTransaction) -> ColumnChanged:
        board = store.boards.get(board_id, transaction.transaction)
        if wrote and wrote[-1].board.columns == board.columns:
            # The commit whose answer was lost had happened.
            return ColumnChanged(board, wrote[-1].cards)
        changed, into = decide(board)
        if changed == board:
            return ColumnChanged(board, 0)
        cards = _cards_of(store, board, column, transaction)
        if cards and not into:
            raise InvalidInputError(
                f"column {column!r} of board {board_id!r} holds {len(cards)} cards; name the column that takes them"
            )
        # Ids of each try's own: a try that had happened, and that others undid since, must not silence this one.
        operation = runtime.entropy.token()
        wrote.append(ColumnChanged(store.boards.put(changed, transaction.transaction), len(cards)))
        for card in cards:
            moved = store.cards.put(replace(card, state=into), transaction.transaction)
            event_id = fitting_id(f"{operation}.{card.card_id}")
            transaction.append_event(
                card_event(event_id, cause, CardEventDraft(action="moved", reason=reason), card, moved)
            )
        return wrote[-1]

    return retry_transaction(store, runtime, body)


def _cards_of(store: TenantStore, board: Board, column: str, transaction: OutboxTransaction) -> Sequence[Card]:
    cards = store.cards.in_column(board.board_id, column, transaction.transaction, MAX_COLUMN_CARDS + 1)
    if len(cards) > MAX_COLUMN_CARDS:
        raise InvalidInputError(
            f"column {column!r} of board {board.board_id!r} holds more than {MAX_COLUMN_CARDS:,} cards, which is what "
            "can move along in one transaction; move or delete some first"
        )
    return cards


def enter_column(store: TenantStore, board: Board, column: str, transaction: Transaction) -> str:
    """Return the column, "" being the board's first one; raise BoardNotFoundError where the board does not have it.

    The board is written, unchanged: a transaction that renames the column, and therefore does not see a card that
    enters it at the same time, collides with this one on the board. Cards that enter a board so run one by one.
    """
    entered = column or next(iter(board.columns), "")
    require_column_of(board, entered)
    store.boards.put(board, transaction)
    return entered


def require_column_of(board: Board, column: str) -> None:
    """Raise BoardNotFoundError where the board has no such column."""
    if column not in board.columns:
        has = ", ".join(board.columns) or "none"
        raise BoardNotFoundError(f"board {board.board_id!r} has no column {column!r}; it has {has}")
