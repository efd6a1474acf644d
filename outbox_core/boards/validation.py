"""Validate the input to board and card changes before anything is read."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from outbox_core.common.ids import as_id, is_text, require_event_id
from outbox_core.engine.model.effect import MACHINE_REASONS
from outbox_core.errors import InvalidInputError

MAX_COLUMNS = 100
MAX_COLUMN_CHARS = 100
MAX_LABELS = 100
MAX_LABEL_CHARS = 100
MAX_TITLE_CHARS = 300
MAX_BODY_CHARS = 65_536
MAX_TARGET_CHARS = 1_000
MAX_NAME_CHARS = 200
_MAX_REASON_CHARS = 500


@dataclass(frozen=True, slots=True, kw_only=True)
class Cause:
    """Who changes a card, why, and under which event id. All fields are optional.

    `reason` is free text, except that reasons reserved for automated changes are rejected. A change with a
    `run_id` starts no tasks or bots. An `event_id` makes the change idempotent; without one,
    each call is a new change. It joins the transaction of a MongoDB `session`. Raises InvalidInputError.
    """

    author: str = ""
    reason: str = ""
    run_id: str = ""
    event_id: str = ""
    session: object = None

    def __post_init__(self) -> None:
        for name in ("author", "run_id", "event_id"):
            object.__setattr__(self, name, as_id(getattr(self, name)))
        require_text(self.author, "author", MAX_NAME_CHARS)
        require_text(self.reason, "reason", _MAX_REASON_CHARS)
        require_text(self.run_id, "run_id", _MAX_REASON_CHARS)
        if self.reason in MACHINE_REASONS:
            raise InvalidInputError(f"reason {self.reason!r} is reserved for automated changes; use another reason")
        if self.event_id != "":
            require_event_id(self.event_id)


def require_columns(columns: Iterable[str]) -> tuple[str, ...]:
    """Validate column names. Raises InvalidInputError for invalid names or case-insensitive duplicates."""
    names = tuple(require_column(column) for column in _require_iterable(columns, "columns"))
    if not names:
        raise InvalidInputError("a board needs at least one column")
    if len(names) > MAX_COLUMNS:
        raise InvalidInputError(f"a board has at most {MAX_COLUMNS} columns, not {len(names)}")
    if len({column.casefold() for column in names}) < len(names):
        raise InvalidInputError(f"column names must be unique, ignoring case: {', '.join(names)}")
    return names


def require_column(column: str) -> str:
    """Validate a column name. Raises InvalidInputError."""
    return require_line(column, "column", MAX_COLUMN_CHARS)


def require_labels(labels: Iterable[str]) -> tuple[str, ...]:
    """Validate labels. Raises InvalidInputError."""
    names = tuple(require_line(label, "label", MAX_LABEL_CHARS) for label in _require_iterable(labels, "labels"))
    if len(names) > MAX_LABELS:
        raise InvalidInputError(f"a card has at most {MAX_LABELS} labels, not {len(names)}")
    return names


def _require_iterable(values: Iterable[str], what: str) -> Iterable[str]:
    """Reject non-iterables and bare strings, which would be split into characters."""
    value: object = values
    if isinstance(value, str) or not isinstance(value, Iterable):
        actual = "a single string" if isinstance(value, str) else f"a {type(value).__name__}"
        raise InvalidInputError(f"{what} must be a list of strings, not {actual}")
    return values


def require_reference(text: object, what: str) -> str:
    """Validate a reference to a board, card or column. Raises InvalidInputError.

    The id syntax is not checked: a malformed id is simply not found.
    """
    return require_text(text, what, MAX_NAME_CHARS)


def require_line(text: object, what: str, max_chars: int) -> str:
    """Require one non-empty line without surrounding whitespace. Raises InvalidInputError naming `what`."""
    line = require_text(text, what, max_chars)
    if not line or line != line.strip() or not line.isprintable():
        raise InvalidInputError(f"{what} {line[:80]!r}: use one line of text, without space around it")
    return line


def require_text(text: object, what: str, max_chars: int) -> str:
    """Require valid Unicode of at most `max_chars` characters. Raises InvalidInputError naming `what`."""
    if not isinstance(text, str):
        raise InvalidInputError(f"{what} must be text, not a {type(text).__name__}")
    if len(text) > max_chars:
        raise InvalidInputError(f"{what} is {len(text):,} characters long; the limit is {max_chars:,}")
    if not is_text(text):
        raise InvalidInputError(f"{what} holds text that is not valid Unicode")
    return text
