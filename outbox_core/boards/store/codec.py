"""The stored form of boards and cards."""

from __future__ import annotations

from dataclasses import asdict
from typing import Any

from outbox_core.boards.model import Binding, Board
from outbox_core.common.times import Time
from outbox_core.engine.mongo.decoding import StoredDocument, Text, Whole, why_invalid
from outbox_core.errors import DefinitiveError
from outbox_core.observers.cards import Card, LabelChange


class StoredBinding(StoredDocument):
    """`binding` of a board."""

    kind: str
    target: str


class BoardDocument(StoredDocument):
    """A board in boards."""

    tenant_id: str
    board_id: str
    columns: list[str] = []
    binding: StoredBinding | None = None
    version: Whole = 0


def decode_board(document: dict[str, Any]) -> Board:
    """Decode a board. Raises DefinitiveError if it is malformed."""
    try:
        stored = BoardDocument.model_validate(document)
    except ValueError as error:
        raise DefinitiveError(f"board {document.get('board_id')!r} is malformed: {why_invalid(error)}") from error
    values = dict(stored)
    values["columns"] = tuple(stored.columns)
    if stored.binding is not None:
        values["binding"] = Binding(**dict(stored.binding))
    return Board(**values)


def binding_or_error(binding: object) -> Binding | str:
    """Return the binding, or why it cannot be read."""
    try:
        return Binding(**dict(StoredBinding.model_validate(binding)))
    except ValueError as error:
        return why_invalid(error)


class StoredLabelChange(StoredDocument):
    """An entry of a card's `label_changes`."""

    label: str
    at: Time
    present: bool


class CardDocument(StoredDocument):
    """A card in board_cards."""

    tenant_id: str
    card_id: str
    board: Text = ""
    title: Text = ""
    body: Text = ""
    state: Text = ""
    labels: list[str] = []
    assignee: Text = ""
    link: Text = ""
    repo: Text = ""
    author: Text = ""
    bot: Text = ""
    bot_args: dict[str, Any] = {}
    label_changes: list[StoredLabelChange] = []
    changed_at: Time | None = None
    archived_at: Time | None = None
    deleted_at: Time | None = None
    last_deleted_at: Time | None = None
    version: Whole = 0


def encode_card(card: Card) -> dict[str, Any]:
    """Return the fields of a card's document."""
    return {**asdict(card), "bot_args": dict(card.bot_args)}


def decode_card(document: dict[str, Any]) -> Card:
    """Decode a card, which shares no value with the document. Raises DefinitiveError if it is malformed."""
    try:
        values = CardDocument.model_validate(document).model_dump()
    except ValueError as error:
        raise DefinitiveError(f"card {document.get('card_id')!r} is malformed: {why_invalid(error)}") from error
    values["labels"] = tuple(values["labels"])
    values["label_changes"] = tuple(LabelChange(**change) for change in values["label_changes"])
    return Card(**values)
