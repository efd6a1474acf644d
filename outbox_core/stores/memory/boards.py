"""A tenant's boards and cards in memory."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, require_own
from outbox_core.errors import BoardNotFoundError, CardNotFoundError, ContentionError
from outbox_core.stores.codec.boards import binding_or_error, decode_board, decode_card, encode_board, encode_card
from outbox_core.stores.memory.database import inside, require_storable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.boards.model import Binding, Board, Card
    from outbox_core.common.transactions import Transaction
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_BOARDS = "boards"

_CARDS = "board_cards"
_LONG_AGO = datetime.min.replace(tzinfo=UTC)


class MemoryBoards:
    """The BoardStore in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def get(self, board_id: str, transaction: Transaction | None = None) -> Board:
        with self._database.lock:
            document = self._database.get(_BOARDS, self._key(board_id), inside(transaction))
        if document is None:
            raise BoardNotFoundError(f"tenant {self._tenant_id} has no board {board_id!r}")
        return decode_board(document)

    def put(self, board: Board, transaction: Transaction) -> Board:
        require_own(self._tenant_id, board.tenant_id, "a board")
        stored = replace(board, version=board.version + 1)
        document = {"_id": self._key(board.board_id), **encode_board(stored)}
        _write_version(self._database, _BOARDS, document, f"board {board.board_id}", transaction)
        return stored

    def all(self) -> Sequence[Board]:
        documents = self._database.of_tenant(_BOARDS, self._tenant_id)
        return sorted(map(decode_board, documents), key=lambda board: board.board_id)

    def bindings(self, board_ids: Iterable[str]) -> Mapping[str, Binding | str]:
        with self._database.lock:
            found = {board_id: self._database.get(_BOARDS, self._key(board_id)) for board_id in board_ids}
        bound = {board_id: document.get("binding") for board_id, document in found.items() if document is not None}
        return {board_id: binding_or_error(stored) for board_id, stored in bound.items() if stored is not None}

    def _key(self, board_id: str) -> str:
        return join_key(self._tenant_id, board_id)


class MemoryCards:
    """The CardStore in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def standing(self, card_ids: Iterable[str]) -> frozenset[str]:
        with self._database.lock:
            found = {card_id: self._database.get(_CARDS, self._key(card_id)) for card_id in card_ids}
        return frozenset(
            card_id for card_id, document in found.items() if document and document.get("deleted_at") is None
        )

    def deletions(self, card_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, datetime]:
        with self._database.lock:
            opened = inside(transaction)
            found = {card_id: self._database.get(_CARDS, self._key(card_id), opened) for card_id in card_ids}
        deleted = {card_id: document.get("deleted_at") for card_id, document in found.items() if document}
        return {card_id: instant for card_id, instant in deleted.items() if isinstance(instant, datetime)}

    def live(self, *, after: str = "", limit: int = 1_000) -> Sequence[Card]:
        cards = map(decode_card, self._database.of_tenant(_CARDS, self._tenant_id))
        live = [card for card in cards if not card.gone and card.card_id > after]
        return sorted(live, key=lambda card: card.card_id)[:limit]

    def get(self, card_id: str, transaction: Transaction | None = None) -> Card:
        with self._database.lock:
            document = self._database.get(_CARDS, self._key(card_id), inside(transaction))
        if document is None:
            raise CardNotFoundError(f"tenant {self._tenant_id} has no card {card_id!r}")
        return decode_card(document)

    def linked(self, link: str) -> Card | None:
        documents = self._database.of_tenant(_CARDS, self._tenant_id)
        cards = [decode_card(document) for document in documents if document["link"] == link]
        return max(cards, key=lambda card: (card.changed_at or _LONG_AGO, card.card_id), default=None)

    def in_column(self, board_id: str, column: str, transaction: Transaction, limit: int) -> Sequence[Card]:
        with self._database.lock:
            opened = inside(transaction)
            cards = [self._database.get(_CARDS, key, opened) for key in self._database.documents(_CARDS)]
        own = [decode_card(found) for found in cards if found is not None and found["tenant_id"] == self._tenant_id]
        return [card for card in own if (card.board, card.state) == (board_id, column) and not card.gone][:limit]

    def listed(self, board_id: str, *, after: str = "", limit: int = 100) -> Sequence[Card]:
        own = map(decode_card, self._database.of_tenant(_CARDS, self._tenant_id))
        shown = [card for card in own if card.board == board_id and not card.gone and card.archived_at is None]
        return sorted((card for card in shown if card.card_id > after), key=lambda card: card.card_id)[:limit]

    def put(self, card: Card, transaction: Transaction) -> Card:
        require_own(self._tenant_id, card.tenant_id, "a card")
        stored = replace(card, version=card.version + 1)
        document = {"_id": self._key(card.card_id), **encode_card(stored)}
        _write_version(self._database, _CARDS, document, f"card {card.card_id}", transaction)
        return stored

    def _key(self, card_id: str) -> str:
        return join_key(self._tenant_id, card_id)


def _write_version(
    database: MemoryDatabase, collection: str, document: Document, what: str, transaction: Transaction
) -> None:
    """Insert the first version, or update the previous one and keep its unknown fields. Raises ContentionError."""
    opened = inside(transaction)
    document = require_storable(document, what)
    with database.lock:
        previous = database.get(collection, document["_id"], opened) or {"version": 0}
        if previous["version"] != document["version"] - 1:
            if opened is not None:
                opened.undo()
            raise ContentionError(f"{what} was modified concurrently")
        database.put(collection, {**previous, **document}, opened)
