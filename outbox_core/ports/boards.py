"""The boards of one tenant."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.domain.board import Binding, Board
    from outbox_core.ports.transactions import Transaction


class Boards(Protocol):
    """Every call may raise TransientError."""

    def get(self, board_id: str, transaction: Transaction | None = None) -> Board:
        """Return the board, or raise BoardNotFoundError."""
        ...

    def put(self, board: Board, transaction: Transaction) -> Board:
        """Store the board and return it with the next version.

        Raises ContentionError if the stored version differs from `board.version`.
        """
        ...

    def all(self) -> Sequence[Board]:
        """Return every board, by id."""
        ...

    def bindings(self, board_ids: Iterable[str]) -> Mapping[str, Binding | str]:
        """Return each board's binding or decoding error, in one read.

        Unbound and unknown boards are omitted. A damaged board does not affect the others.
        """
        ...
