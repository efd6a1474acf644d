"""Convert GitHub project items and classic project cards to card changes.

An item is a separate card from the issue or pull request it links to, with its own column and lifecycle. Its board is
`gh.project.<id>`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from outbox_core.boards.model import CardChange
from outbox_core.common.ids import fitting_id
from outbox_core.effects.model import DELETION_ACTIONS, Snapshot
from outbox_core.errors import InvalidInputError
from outbox_core.sources.deliveries import Delivery
from outbox_core.sources.github_payloads import (
    MAX_BODY_CHARS,
    MAX_EXCERPT_CHARS,
    MAX_TITLE_CHARS,
    UNDATED,
    Instant,
    Name,
    Positive,
    cut,
    describe_error,
    present,
    url_of,
)

if TYPE_CHECKING:
    from datetime import datetime

_STATUS = "status"


class _Part(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)


class _User(_Part):
    login: Name
    type: Name | None = None


class _Repository(_Part):
    full_name: Name


class _Named(_Part):
    name: Name


class _Value(_Part):
    """A change to an item's field. GitHub includes the values only for some field types."""

    field_name: Name | None = None
    field_type: Name | None = None
    before: _Named | Any = Field(default=None, alias="from", union_mode="left_to_right")
    after: _Named | Any = Field(default=None, alias="to", union_mode="left_to_right")

    @property
    def is_status(self) -> bool:
        """Whether this is the Status field, which defines the board's columns, and a value is included."""
        included = {"before", "after"} & self.model_fields_set
        return self.field_type == "single_select" and (self.field_name or "").casefold() == _STATUS and bool(included)


class _From(_Part):
    before: Any = Field(default=None, alias="from")


class _Changes(_Part):
    column_id: _From | None = None
    field_value: _Value | None = None


class _ClassicCard(_Part):
    id: Positive
    column_id: Positive | None = None
    project_url: str | None = None
    note: str | None = None
    archived: bool | None = None
    creator: _User | None = None
    content_url: str | None = None
    url: str | None = None
    created_at: Instant | None = None
    updated_at: Instant | None = None


class _Item(_Part):
    id: Positive
    project_node_id: Name | None = None
    content_node_id: Name | None = None
    content_type: Name | None = None
    creator: _User | None = None
    archived_at: Instant | None = None
    created_at: Instant | None = None
    updated_at: Instant | None = None


class _Envelope(_Part):
    action: Annotated[Name, Field(min_length=1)]
    repository: _Repository | None = None
    sender: _User | None = None
    changes: _Changes | None = None


class _ClassicPayload(_Envelope):
    project_card: _ClassicCard


class _ItemPayload(_Envelope):
    projects_v2_item: _Item


@dataclass(frozen=True, slots=True, kw_only=True)
class _CardFields:
    """The card fields common to both payload types."""

    card_id: str
    board: str | None
    state: str | None
    from_state: str | None
    archived: bool | None
    creator: _User | None
    changed_at: datetime | None
    note: str | None = None
    has_note: bool = False
    data: dict[str, Any]


def read_item(event_id: str, kind: str, payload: dict[str, Any]) -> Delivery:
    """Parse a `project_card` or `projects_v2_item` payload.

    A classic card's state is its column id, because GitHub sends no name. An item's state is its `Status` field, if
    included. Raises InvalidInputError with the JSON path if the action or card id is missing or a field has the wrong
    type.
    """
    parsed: _ClassicPayload | _ItemPayload
    try:
        parsed = (
            _ClassicPayload.model_validate(payload) if kind == "project_card" else _ItemPayload.model_validate(payload)
        )
    except ValidationError as error:
        raise InvalidInputError(describe_error(error)) from None
    fields = _classic(parsed) if isinstance(parsed, _ClassicPayload) else _item(parsed)
    actor = parsed.sender.login if parsed.sender else ""
    repo = parsed.repository.full_name if parsed.repository else None
    change = CardChange(
        card_id=fields.card_id,
        at=fields.changed_at or UNDATED,
        board=fields.board,
        title=_title(fields.note) if fields.has_note else None,
        body=(cut(fields.note, MAX_BODY_CHARS) or "") if fields.has_note else None,
        state=fields.state,
        from_state=fields.from_state,
        archived=fields.archived,
        repo=repo,
        author=fields.creator.login if fields.creator else None,
        deletes=parsed.action in DELETION_ACTIONS,
    )
    return Delivery(
        event_id=event_id,
        type=kind,
        action=parsed.action,
        subject=fields.card_id,
        actor=actor,
        change=change,
        seen=Snapshot(state=fields.state or "", repo=repo or "", author=actor, board=fields.board or ""),
        data=present({**fields.data, "sender": actor or None, "sender_type": parsed.sender and parsed.sender.type}),
        occurred_at=fields.changed_at,
    )


def _classic(parsed: _ClassicPayload) -> _CardFields:
    card, moved = parsed.project_card, parsed.changes and parsed.changes.column_id
    project = (card.project_url or "").rstrip("/").rpartition("/")[2]
    return _CardFields(
        card_id=f"gh.card.{card.id}",
        board=_board(project),
        state=str(card.column_id) if card.column_id else None,
        from_state=str(moved.before) if moved and isinstance(moved.before, int) else None,
        archived=card.archived,
        creator=card.creator,
        changed_at=card.updated_at or card.created_at,
        note=card.note,
        has_note="note" in card.model_fields_set,
        data={
            "url": url_of(card.url),
            "project": cut(project, MAX_TITLE_CHARS),
            "column": card.column_id,
            "note": cut(card.note, MAX_EXCERPT_CHARS),
            "content_url": url_of(card.content_url),
        },
    )


def _item(parsed: _ItemPayload) -> _CardFields:
    item, value = parsed.projects_v2_item, parsed.changes and parsed.changes.field_value
    status = value if value and value.is_status else None
    return _CardFields(
        card_id=f"gh.item.{item.id}",
        board=_board(item.project_node_id or ""),
        state=_name(status.after) or "" if status else None,
        from_state=_name(status.before) if status else None,
        archived=item.archived_at is not None if "archived_at" in item.model_fields_set else None,
        creator=item.creator,
        changed_at=item.updated_at or item.created_at,
        data={
            "project": item.project_node_id,
            "content": item.content_node_id,
            "content_type": item.content_type,
            "field": value and value.field_name,
        },
    )


def _board(project: str) -> str | None:
    return fitting_id(f"gh.project.{project}") if project else None


def _name(value: object) -> str | None:
    return value.name if isinstance(value, _Named) else None


def _title(note: str | None) -> str:
    """Return a note's first line; a card that links to an issue has no note."""
    return cut(next(iter((note or "").strip().splitlines()), ""), MAX_TITLE_CHARS) or ""
