"""A tenant's boards and cards in MongoDB."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any

from outbox_core.boards.store.codec import binding_or_error, decode_board, decode_card, encode_card
from outbox_core.common.ids import join_key, require_own
from outbox_core.engine.mongo.decoding import why_invalid
from outbox_core.engine.mongo.documents import decode, decode_leniently, raw
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.engine.mongo.transactions import collection_in, session_of
from outbox_core.errors import (
    BoardNotFoundError,
    CardNotFoundError,
    ContentionError,
    InvalidInputError,
    UnstorableRowError,
)

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from bson.raw_bson import RawBSONDocument
    from pymongo.collection import Collection

    from outbox_core.boards.model import Binding, Board
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.observers.cards import Card


class MongoBoards:
    """Every call may raise TransientError."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._boards = tenant.database["boards"]

    def get(self, board_id: str, transaction: Transaction | None = None) -> Board:
        """Return the board, or raise BoardNotFoundError."""
        boards = collection_in(transaction, self._boards)
        with translated():
            found = boards.find_one({"_id": self._key(board_id)}, session=session_of(transaction))
        if found is None:
            raise BoardNotFoundError(f"tenant {self._tenant} has no board {board_id!r}")
        return decode_board(found)

    def put(self, board: Board, transaction: Transaction) -> Board:
        """Store the board and return it with the next version.

        Raises ContentionError if the stored version differs from `board.version`.
        """
        require_own(self._tenant, board.tenant_id, "a board")
        stored = replace(board, version=board.version + 1)
        key = self._key(board.board_id)
        _write_version(self._boards, key, asdict(stored), f"board {board.board_id}", transaction)
        return stored

    def all(self) -> Sequence[Board]:
        """Return every board, by id."""
        with translated():
            found = self._boards.find({"tenant_id": self._tenant}).sort("board_id", 1)
            return [decode_board(document) for document in found]

    def bindings(self, board_ids: Iterable[str]) -> Mapping[str, Binding | str]:
        """Return each board's binding or decoding error, in one read.

        Unbound and unknown boards are omitted. A damaged board does not affect the others.

        Bindings are decoded one at a time, so a malformed one does not affect other boards.
        """
        keys = {self._key(board_id): board_id for board_id in board_ids}
        query = {"_id": {"$in": list(keys)}, "binding": {"$ne": None}}
        with translated():
            documents = list(raw(self._boards).find(query, {"binding": 1}))
        return {keys[decode_leniently(document)["_id"]]: _binding(document) for document in documents}

    def _key(self, board_id: str) -> str:
        return join_key(self._tenant, board_id)


class MongoCards:
    """Every call may raise TransientError."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._cards = tenant.database["board_cards"]

    def standing(self, card_ids: Iterable[str]) -> frozenset[str]:
        """Return the ids of cards that exist and are not deleted, in one majority read."""
        keys = {self._key(card_id): card_id for card_id in card_ids}
        query = {"_id": {"$in": list(keys)}, "deleted_at": None}
        with translated():
            return frozenset(keys[found["_id"]] for found in self._cards.find(query, {"_id": 1}))

    def deletions(self, card_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, datetime]:
        """Return `deleted_at` for each deleted card, in one majority read or within the transaction."""
        keys = {self._key(card_id): card_id for card_id in card_ids}
        query = {"_id": {"$in": list(keys)}, "deleted_at": {"$type": "date"}}
        with translated():
            found = self._cards.find(query, {"deleted_at": 1}, session=session_of(transaction))
            return {keys[card["_id"]]: card["deleted_at"] for card in found.batch_size(len(keys) + 1)}

    def live(self, *, after: str = "", limit: int = 1_000) -> Sequence[Card]:
        """Return cards that are not deleted, including archived ones, in id order after `after`.

        Uses the `live` index, which excludes deleted cards.
        """
        query = {"tenant_id": self._tenant, "card_id": {"$gt": after}, "deleted_at": None}
        with translated():
            found = self._cards.find(query, hint="live").sort("card_id", 1).limit(limit).batch_size(limit)
            return [decode_card(document) for document in found]

    def get(self, card_id: str, transaction: Transaction | None = None) -> Card:
        """Return the card, even if deleted, or raise CardNotFoundError."""
        cards = collection_in(transaction, self._cards)
        with translated():
            found = cards.find_one({"_id": self._key(card_id)}, session=session_of(transaction))
        if found is None:
            raise CardNotFoundError(f"tenant {self._tenant} has no card {card_id!r}")
        return decode_card(found)

    def linked(self, link: str) -> Card | None:
        """Return the last changed card with this external link, even if deleted, or None. Uses a majority read.

        A forge gives a pull request two ids but only one link.
        """
        with translated():
            query = {"tenant_id": self._tenant, "link": link}
            found = next(self._cards.find(query).sort([("changed_at", -1), ("card_id", -1)]).limit(1), None)
        return None if found is None else decode_card(found)

    def in_column(self, board_id: str, column: str, transaction: Transaction, limit: int) -> Sequence[Card]:
        """Return up to `limit` cards in a column, including archived but not deleted ones."""
        query = {"tenant_id": self._tenant, "board": board_id, "state": column, "deleted_at": None}
        with translated():
            found = self._cards.find(query, session=session_of(transaction)).limit(limit).batch_size(limit)
            return [decode_card(document) for document in found]

    def listed(self, board_id: str, *, after: str = "", limit: int = 100) -> Sequence[Card]:
        """Return a board's cards that are neither deleted nor archived, in id order after `after`."""
        query = {
            "tenant_id": self._tenant,
            "board": board_id,
            "card_id": {"$gt": after},
            "deleted_at": None,
            "archived_at": None,
        }
        with translated():
            found = self._cards.find(query).sort("card_id", 1).limit(limit).batch_size(limit)
            return [decode_card(document) for document in found]

    def put(self, card: Card, transaction: Transaction) -> Card:
        """Store the card and return it with the next version.

        Raises ContentionError if the stored version differs from `card.version`.
        """
        require_own(self._tenant, card.tenant_id, "a card")
        stored = replace(card, version=card.version + 1)
        key = self._key(card.card_id)
        try:
            _write_version(self._cards, key, encode_card(stored), f"card {card.card_id}", transaction)
        except UnstorableRowError as error:
            raise InvalidInputError(f"card {card.card_id} cannot be stored: {error}") from error
        return stored

    def _key(self, card_id: str) -> str:
        return join_key(self._tenant, card_id)


def _write_version(
    collection: Collection[dict[str, Any]], key: str, fields: dict[str, Any], what: str, transaction: Transaction
) -> None:
    """Insert the first version, or update the previous one and keep its unknown fields. Raises ContentionError."""
    session = session_of(transaction)
    collection = collection_in(transaction, collection)
    previous = fields["version"] - 1
    if previous:
        query = {"_id": key, "tenant_id": fields["tenant_id"], "version": previous}
        with translated():
            written = collection.update_one(query, {"$set": fields}, session=session).matched_count == 1
    else:
        rejections = insert_all(collection, [{"_id": key, **fields}], session)
        if rejections and rejections[0].code != DUPLICATE_KEY:
            raise InvalidInputError(f"{what} cannot be stored: {rejections[0].reason}")
        written = not rejections
    if not written:
        raise ContentionError(f"{what} was modified concurrently")


def _binding(document: RawBSONDocument) -> Binding | str:
    try:
        return binding_or_error(decode(document)["binding"])
    except ValueError as error:
        return why_invalid(error)
