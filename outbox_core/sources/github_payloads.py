"""Convert GitHub issue, pull request, comment and project item payloads to deliveries.

Unknown fields are ignored, missing fields leave the card unchanged, and a wrong type is an error. Text is truncated and
names are limited, so event data never exceeds `MAX_DATA_BYTES`.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Annotated, Any, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError

from outbox_core.boards.model import CardChange
from outbox_core.common.ids import fitting_id
from outbox_core.common.limits import whole_milliseconds
from outbox_core.common.times import Time
from outbox_core.engine.model.effect import DELETION_ACTIONS, Snapshot
from outbox_core.errors import InvalidInputError
from outbox_core.events.model import CARD_KINDS
from outbox_core.sources.deliveries import Delivery

MAX_TITLE_CHARS = 300
MAX_BODY_CHARS = 65_536
"""GitHub's limit on body length, also applied to cards."""

MAX_EXCERPT_CHARS = 2_000
MAX_URL_CHARS = 1_000
MAX_LABELS = 100
"""GitHub's limit on labels per issue."""

MAX_DATA_BYTES = 64 * 1024
"""Maximum size of event data with every character escaped: a quarter of the default event size limit."""

_UNDATED = datetime(1970, 1, 1, tzinfo=UTC)
"""The time used for deliveries without a timestamp, so that they sort first."""

_MAX_INT64 = 2**63 - 1

_Model = TypeVar("_Model", bound=BaseModel)


def _as_utc(instant: datetime) -> datetime:
    """Convert to UTC with the store's millisecond precision. Naive times are treated as UTC."""
    try:
        utc = instant.replace(tzinfo=UTC) if instant.tzinfo is None else instant.astimezone(UTC)
    except OverflowError:
        raise ValueError("is outside the years 1 to 9999") from None
    return whole_milliseconds(utc)


Name = Annotated[str, Field(max_length=200)]
Instant = Annotated[Time, AfterValidator(_as_utc)]
Positive = Annotated[int, Field(strict=True, gt=0, le=_MAX_INT64)]


class _Part(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)


class _User(_Part):
    login: Name
    type: Name | None = None


class _Label(_Part):
    name: Annotated[str, Field(max_length=100)]


class _Named(_Part):
    title: str | None = None


class _PullLinks(_Part):
    html_url: str | None = None
    merged_at: Instant | None = None


class _Branch(_Part):
    ref: str | None = None
    sha: Name | None = None


class _Subject(_Part):
    """An issue or a pull request. `pull_request` is set in an issue that represents a pull request."""

    id: Positive
    number: Positive
    title: str | None = None
    body: str | None = None
    state: Name | None = None
    html_url: str | None = None
    user: _User | None = None
    assignee: _User | None = None
    labels: Annotated[list[_Label], Field(max_length=MAX_LABELS)] | None = None
    draft: bool | None = None
    merged: bool | None = None
    head: _Branch | None = None
    base: _Branch | None = None
    pull_request: _PullLinks | None = None
    created_at: Instant | None = None
    updated_at: Instant | None = None
    closed_at: Instant | None = None
    merged_at: Instant | None = None

    @property
    def last_changed(self) -> datetime | None:
        """The time of the last change, if included."""
        return self.updated_at or self.merged_at or self.closed_at or self.created_at

    @property
    def card_state(self) -> str | None:
        """`open`, `closed` or `merged`; None if the payload has no state."""
        merged = self.merged or self.merged_at or (self.pull_request and self.pull_request.merged_at)
        return "merged" if merged and self.state != "open" else self.state

    @property
    def label_names(self) -> tuple[str, ...]:
        """The label names, in payload order."""
        return tuple(label.name for label in self.labels or ())


class _Comment(_Part):
    """A comment or a review."""

    id: Positive | None = None
    html_url: str | None = None
    body: str | None = None
    user: _User | None = None
    state: Name | None = None
    path: str | None = None
    created_at: Instant | None = None
    updated_at: Instant | None = None
    submitted_at: Instant | None = None

    @property
    def last_changed(self) -> datetime | None:
        """The time of the last change, if included."""
        return self.updated_at or self.submitted_at or self.created_at


class _Repository(_Part):
    full_name: Name


class _Payload(_Part):
    action: Annotated[Name, Field(min_length=1)]
    issue: _Subject | None = None
    pull_request: _Subject | None = None
    comment: _Comment | None = None
    review: _Comment | None = None
    label: _Label | None = None
    milestone: _Named | None = None
    assignee: _User | None = None
    requested_reviewer: _User | None = None
    repository: _Repository | None = None
    sender: _User | None = None
    changes: dict[str, Any] | None = None
    before: Name | None = None
    after: Name | None = None


class _Option(_Part):
    name: Name


class _Value(_Part):
    """A change to an item's field. GitHub includes the values only for some field types."""

    field_name: Name | None = None
    field_type: Name | None = None
    before: _Option | Any = Field(default=None, alias="from", union_mode="left_to_right")
    after: _Option | Any = Field(default=None, alias="to", union_mode="left_to_right")

    @property
    def is_status(self) -> bool:
        """Whether this is the Status field, which defines the board's columns, and a value is included."""
        included = {"before", "after"} & self.model_fields_set
        return self.field_type == "single_select" and (self.field_name or "").casefold() == "status" and bool(included)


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


def read_payload(event_id: str, kind: str, subject_key: str, payload: dict[str, Any]) -> Delivery:
    """Parse a payload of type `kind` whose issue or pull request is under the key `subject_key`.

    Raises InvalidInputError with the JSON path if the action or the subject's id or number is missing, or a field has
    the wrong type.

    An issue that represents a pull request has a different id from that pull request. Its deliveries refer to the card
    by URL and do not change it, because GitHub also sends each change as `pull_request`.
    """
    parsed = validate(_Payload, payload)
    subject = parsed.issue if subject_key == "issue" else parsed.pull_request
    if subject is None:
        raise InvalidInputError(f"$.{subject_key}: Field required")
    card_id = f"gh.pr.{subject.id}" if subject_key == "pull_request" else f"gh.issue.{subject.id}"
    pull_links = subject.pull_request if subject_key == "issue" else None
    comment = parsed.comment or parsed.review
    occurred_at = (comment.last_changed if comment else None) or subject.last_changed
    actor = parsed.sender.login if parsed.sender else ""
    return Delivery(
        event_id=event_id,
        type=kind,
        action=parsed.action,
        subject=card_id,
        card_link=(_url(pull_links.html_url) or _url(subject.html_url) or "") if pull_links else "",
        actor=actor,
        change=_card_change(card_id, parsed, subject) if kind in CARD_KINDS and pull_links is None else None,
        seen=Snapshot(
            state=subject.card_state or "",
            labels=subject.label_names,
            repo=parsed.repository.full_name if parsed.repository else "",
            author=actor,
        ),
        data=_extract(parsed, subject, comment),
        occurred_at=occurred_at,
    )


def _card_change(card_id: str, parsed: _Payload, subject: _Subject) -> CardChange:
    """Build the card change.

    The label list applies only if this delivery creates the card, because later lists may include consumed labels. A
    delivery without a timestamp is treated as the oldest.
    """
    label = (parsed.label.name,) if parsed.label else ()
    return CardChange(
        card_id=card_id,
        at=subject.last_changed or _UNDATED,
        title=_cut(subject.title, MAX_TITLE_CHARS),
        body=_if_present(subject, "body", _cut(subject.body, MAX_BODY_CHARS)),
        state=subject.card_state,
        assignee=_if_present(subject, "assignee", subject.assignee.login if subject.assignee else None),
        link=_url(subject.html_url),
        repo=parsed.repository.full_name if parsed.repository else None,
        author=subject.user.login if subject.user else None,
        opening_labels=subject.label_names if "labels" in subject.model_fields_set else None,
        dated=subject.last_changed is not None,
        labels_added=label if parsed.action == "labeled" else (),
        labels_removed=label if parsed.action == "unlabeled" else (),
        deletes=parsed.action in DELETION_ACTIONS,
    )


def _if_present(part: _Part, name: str, value: str | None) -> str | None:
    """Return "" for a null field, which clears the card's value, and None for a missing one, which keeps it."""
    return (value or "") if name in part.model_fields_set else None


def _extract(parsed: _Payload, subject: _Subject, comment: _Comment | None) -> dict[str, Any]:
    """Return the event's data: the payload fields that bots commonly need, omitting those without a value.

    - `number`, `title`, `url`, `body` (an excerpt), `author`, `draft` of the issue or pull request
    - `head`, `base` (branch names) and `head_sha` of a pull request
    - `comment`: {`id`, `url`, `author`, `body` (an excerpt), `path`, `state` (of a review)}
    - what the action is about: `label`, `milestone`, `assignee`, `reviewer`, `before` and `after`, `changed` (names)
    - `sender` and `sender_type`
    """
    return _present(
        {
            "number": subject.number,
            "title": _cut(subject.title, MAX_TITLE_CHARS),
            "url": _url(subject.html_url),
            "body": _cut(subject.body, MAX_EXCERPT_CHARS),
            "author": subject.user and subject.user.login,
            "draft": subject.draft,
            "head": subject.head and _cut(subject.head.ref, MAX_TITLE_CHARS),
            "head_sha": subject.head and subject.head.sha,
            "base": subject.base and _cut(subject.base.ref, MAX_TITLE_CHARS),
            "comment": comment
            and _present(
                {
                    "id": comment.id,
                    "url": _url(comment.html_url),
                    "author": comment.user and comment.user.login,
                    "body": _cut(comment.body, MAX_EXCERPT_CHARS),
                    "path": _cut(comment.path, MAX_TITLE_CHARS),
                    "state": comment.state,
                }
            ),
            "label": parsed.label and parsed.label.name,
            "milestone": parsed.milestone and _cut(parsed.milestone.title, MAX_TITLE_CHARS),
            "assignee": parsed.assignee and parsed.assignee.login,
            "reviewer": parsed.requested_reviewer and parsed.requested_reviewer.login,
            "before": parsed.before,
            "after": parsed.after,
            "changed": [name[:40] for name in sorted(parsed.changes)[:10]] if parsed.changes else None,
            "sender": parsed.sender and parsed.sender.login,
            "sender_type": parsed.sender and parsed.sender.type,
        }
    )


def read_item(event_id: str, kind: str, payload: dict[str, Any]) -> Delivery:
    """Parse a `project_card` or `projects_v2_item` payload. Raises InvalidInputError as `read_payload` does.

    An item is a separate card from the issue or pull request it links to, with its own column and lifecycle. Its board
    is `gh.project.<id>`.
    """
    parsed: _Envelope
    item: _ClassicCard | _Item
    if kind == "project_card":
        parsed = validate(_ClassicPayload, payload)
        item = parsed.project_card
        change, data = _classic_change(item, parsed.changes or _Changes())
    else:
        parsed = validate(_ItemPayload, payload)
        item = parsed.projects_v2_item
        change, data = _item_change(item, parsed.changes or _Changes())
    actor = parsed.sender.login if parsed.sender else ""
    changed_at = item.updated_at or item.created_at
    change = replace(
        change,
        at=changed_at or _UNDATED,
        repo=parsed.repository.full_name if parsed.repository else None,
        author=item.creator.login if item.creator else None,
        deletes=parsed.action in DELETION_ACTIONS,
    )
    return Delivery(
        event_id=event_id,
        type=kind,
        action=parsed.action,
        subject=change.card_id,
        actor=actor,
        change=change,
        seen=Snapshot(state=change.state or "", repo=change.repo or "", author=actor, board=change.board or ""),
        data=_present({**data, "sender": actor or None, "sender_type": parsed.sender and parsed.sender.type}),
        occurred_at=changed_at,
    )


def _classic_change(card: _ClassicCard, changes: _Changes) -> tuple[CardChange, dict[str, Any]]:
    """Return a classic card's change and event data. Its state is its column id, because GitHub sends no name."""
    project = (card.project_url or "").rstrip("/").rpartition("/")[2]
    old_column = changes.column_id and changes.column_id.before
    first_line = next(iter((card.note or "").strip().splitlines()), "")
    change = CardChange(
        card_id=f"gh.card.{card.id}",
        at=_UNDATED,
        board=_board(project),
        title=_if_present(card, "note", _cut(first_line, MAX_TITLE_CHARS)),
        body=_if_present(card, "note", _cut(card.note, MAX_BODY_CHARS)),
        state=str(card.column_id) if card.column_id else None,
        from_state=str(old_column) if isinstance(old_column, int) else None,
        archived=card.archived,
    )
    data = {
        "url": _url(card.url),
        "project": _cut(project, MAX_TITLE_CHARS),
        "column": card.column_id,
        "note": _cut(card.note, MAX_EXCERPT_CHARS),
        "content_url": _url(card.content_url),
    }
    return change, data


def _item_change(item: _Item, changes: _Changes) -> tuple[CardChange, dict[str, Any]]:
    """Return an item's change and event data. Its state is its `Status` field, if that is included."""
    value = changes.field_value
    status = value if value and value.is_status else None
    change = CardChange(
        card_id=f"gh.item.{item.id}",
        at=_UNDATED,
        board=_board(item.project_node_id),
        state=(_option_name(status.after) or "") if status else None,
        from_state=_option_name(status.before) if status else None,
        archived=(item.archived_at is not None) if "archived_at" in item.model_fields_set else None,
    )
    data = {
        "project": item.project_node_id,
        "content": item.content_node_id,
        "content_type": item.content_type,
        "field": value and value.field_name,
    }
    return change, data


def _board(project: str | None) -> str | None:
    return fitting_id(f"gh.project.{project}") if project else None


def _option_name(value: object) -> str | None:
    return value.name if isinstance(value, _Option) else None


def _present(fields: dict[str, Any]) -> dict[str, Any]:
    """Drop None values."""
    return {name: value for name, value in fields.items() if value is not None}


def _cut(text: str | None, max_chars: int) -> str | None:
    """Truncate a long string with an ellipsis."""
    return text if text is None or len(text) <= max_chars else text[: max_chars - 1] + "…"


def _url(text: str | None) -> str | None:
    """Return the string if it is an HTTP(S) URL within MAX_URL_CHARS, otherwise None."""
    return text if text and len(text) <= MAX_URL_CHARS and text.startswith(("https://", "http://")) else None


def validate(model: type[_Model], value: object) -> _Model:
    """Build a model. Raises InvalidInputError with the first error's JSON path and message, but not the input."""
    try:
        return model.model_validate(value)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False, include_context=False)[0]
        path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"])
        raise InvalidInputError(f"${path}: {first['msg']}") from None
