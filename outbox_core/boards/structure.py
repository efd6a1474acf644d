"""Create and bind boards, and rename or remove their columns."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.boards.changes import CardEventDraft, card_event
from outbox_core.boards.model import Board
from outbox_core.boards.validation import require_column, require_columns
from outbox_core.common.ids import fitting_id, require_id
from outbox_core.common.limits import MAX_COLUMN_CARDS
from outbox_core.effects.model import STATE_DELETE, STATE_RENAME
from outbox_core.errors import BoardNotFoundError, InvalidInputError
from outbox_core.events.transaction import retry_transaction

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from outbox_core.boards.model import Binding, Card
    from outbox_core.boards.validation import Cause
    from outbox_core.common.transactions import Transaction
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore


def create_board(
    store: TenantStore, runtime: Runtime, board_id: str, columns: Iterable[str], binding: Binding | None = None
) -> Board:
    """Create a board with the columns in the given order, or return an identical existing board.

    Raises InvalidInputError if a column name is invalid or a different board has this id.
    """
    require_id(board_id, "board")
    names = require_columns(columns)

    def body(transaction: OutboxTransaction) -> Board:
        try:
            found = store.boards.get(board_id, transaction.transaction)
        except BoardNotFoundError:
            board = Board(tenant_id=store.tenant_id, board_id=board_id, columns=names, binding=binding)
            return store.boards.put(board, transaction.transaction)
        if (found.columns, found.binding) != (names, binding):
            raise InvalidInputError(f"board {board_id!r} already exists; its columns are {', '.join(found.columns)}")
        return found

    return retry_transaction(store, runtime, body)


def bind_board(store: TenantStore, runtime: Runtime, board_id: str, binding: Binding | None) -> Board:
    """Set or clear a board's binding. Idempotent. Raises BoardNotFoundError.

    Moves drained while the board is bound get a projection. Pending projections use the binding at the time they run,
    and fail if there is none (E22).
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
    """Rename a column and move its cards in the same transaction, with the reason `state_rename` (E18).

    Does nothing if the name is unchanged. Raises BoardNotFoundError for an unknown board or column, and
    InvalidInputError if the name is taken or the column has more than MAX_COLUMN_CARDS cards.
    """
    require_column(name)

    def decide(board: Board) -> tuple[Board, str]:
        require_column_of(board, column)
        renamed = require_columns(name if existing == column else existing for existing in board.columns)
        return replace(board, columns=renamed), name

    return change_columns(store, runtime, board_id, column, cause, decide, reason=STATE_RENAME)


def remove_column(
    store: TenantStore, runtime: Runtime, board_id: str, column: str, into: str, cause: Cause
) -> ColumnChanged:
    """Remove a column; each of its cards moves to `into` in the same transaction, with the reason `state_delete` (E18).

    `into` may be "" for a column without cards. Raises BoardNotFoundError if there is no such board or column, and
    InvalidInputError for a board's last column, for cards with nowhere to go, or for more than MAX_COLUMN_CARDS.
    """
    if into == column:
        raise InvalidInputError(f"cannot move cards into {column!r}, the column being removed; choose another column")

    def decide(board: Board) -> tuple[Board, str]:
        require_column_of(board, column)
        if into:
            require_column_of(board, into)
        remaining = require_columns(existing for existing in board.columns if existing != column)
        return replace(board, columns=remaining), into

    return change_columns(store, runtime, board_id, column, cause, decide, reason=STATE_DELETE)


@dataclass(frozen=True, slots=True)
class ColumnChanged:
    """The updated board and the count of cards moved."""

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
    """Store the board that `decide` returns, and move the cards in `column` to the column that it returns.

    Archived cards move too. Deleted cards stay until `restore_card` assigns them a column. Propagates errors from
    `decide`. Raises InvalidInputError if the cause has a reason or event id (both are generated per card), and
    TransientError if the store is unavailable for GAP_GRACE.
    """
    if cause.reason or cause.event_id:
        raise InvalidInputError("a column change generates a reason and event id for each card; omit both")
    attempts: list[ColumnChanged] = []

    def body(transaction: OutboxTransaction) -> ColumnChanged:
        board = store.boards.get(board_id, transaction.transaction)
        if attempts and attempts[-1].board.columns == board.columns:
            # An earlier attempt committed, but its response was lost.
            return ColumnChanged(board, attempts[-1].cards)
        changed, into = decide(board)
        if changed == board:
            return ColumnChanged(board, 0)
        cards = _cards_of(store, board, column, transaction)
        if cards and not into:
            raise InvalidInputError(
                f"column {column!r} of board {board_id!r} holds {len(cards)} cards; specify a column to move them into"
            )
        # Use new ids per attempt, or one that committed and was since reverted would make these events duplicates.
        operation = runtime.entropy.token()
        attempts.append(ColumnChanged(store.boards.put(changed, transaction.transaction), len(cards)))
        for card in cards:
            moved = store.cards.put(replace(card, state=into), transaction.transaction)
            event_id = fitting_id(f"{operation}.{card.card_id}")
            transaction.append_event(
                card_event(event_id, cause, CardEventDraft(action="moved", reason=reason), card, moved)
            )
        return attempts[-1]

    return retry_transaction(store, runtime, body)


def _cards_of(store: TenantStore, board: Board, column: str, transaction: OutboxTransaction) -> Sequence[Card]:
    cards = store.cards.in_column(board.board_id, column, transaction.transaction, MAX_COLUMN_CARDS + 1)
    if len(cards) > MAX_COLUMN_CARDS:
        raise InvalidInputError(
            f"column {column!r} of board {board.board_id!r} holds more than {MAX_COLUMN_CARDS:,} cards, the most that "
            "can move in one transaction; move or delete some first"
        )
    return cards


def enter_column(store: TenantStore, board: Board, column: str, transaction: Transaction) -> str:
    """Return the column, or the board's first column for "". Raises BoardNotFoundError if it does not exist.

    Rewrites the unchanged board to force a conflict with a concurrent column rename, which would otherwise miss the
    arriving card. As a result, card arrivals on one board are serialized.
    """
    entered = column or next(iter(board.columns), "")
    require_column_of(board, entered)
    store.boards.put(board, transaction)
    return entered


def require_column_of(board: Board, column: str) -> None:
    """Raise BoardNotFoundError if the board has no such column."""
    if column not in board.columns:
        columns = ", ".join(board.columns) or "none"
        raise BoardNotFoundError(f"board {board.board_id!r} has no column {column!r}; it has {columns}")
