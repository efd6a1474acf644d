"""Encoding and decoding of in-memory documents, which use the same field names as MongoDB.

Unknown fields are ignored, and missing or null fields use defaults (O08). A value of the wrong type raises ValueError.
"""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any, TypeVar

from outbox_core.effects.model import Attributes, Snapshot
from outbox_core.errors import InvalidInputError
from outbox_core.stores.memory.clock import truncated

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.stores.memory.database import Document

_T = TypeVar("_T")
_MOST_NESTED = 100
_INTEGERS = range(-(2**63), 2**63)


class Fields:
    """Typed access to a document's fields."""

    def __init__(self, document: object, place: str = "") -> None:
        if not isinstance(document, dict):
            raise ValueError(f"{place or 'document'}: not a document")  # noqa: TRY004 - callers catch ValueError
        self._document = document
        self._place = f"{place}." if place else ""

    def text(self, name: str, default: str | None = "") -> str:
        """Return a string. The field is required if `default` is None."""
        value = self._document.get(name)
        if value is None and default is not None:
            return default
        return self._of(name, value, str)

    def text_or_none(self, name: str) -> str | None:
        """Return a string, or None if it is missing."""
        return None if self._document.get(name) is None else self.text(name)

    def number(self, name: str) -> int:
        """Return an integer."""
        value = self._document.get(name)
        if isinstance(value, bool):
            raise self._wrong(name, int)
        return self._of(name, value, int)

    def count(self, name: str) -> int:
        """Return a non-negative integer, or 0 if it is missing."""
        value = self.number(name) if name in self._document else 0
        if value < 0:
            raise ValueError(f"{self._place}{name}: below 0")
        return value

    def flag(self, name: str, *, default: bool) -> bool:
        """Return a boolean."""
        value = self._document.get(name)
        return default if value is None else self._of(name, value, bool)

    def instant(self, name: str) -> datetime:
        """Return a time."""
        return self._of(name, self._document.get(name), datetime)

    def instant_or_none(self, name: str) -> datetime | None:
        """Return a time, or None if it is missing."""
        return None if self._document.get(name) is None else self.instant(name)

    def texts(self, name: str) -> tuple[str, ...]:
        """Return a list of strings."""
        values = self.sequence(name)
        if not all(isinstance(value, str) for value in values):
            raise self._wrong(name, list)
        return tuple(values)

    def sequence(self, name: str) -> list[Any]:
        """Return a list."""
        value = self._document.get(name)
        return [] if value is None else self._of(name, value, list)

    def mapping(self, name: str) -> dict[str, Any]:
        """Return a nested document."""
        value = self._document.get(name)
        return {} if value is None else self._of(name, value, dict)

    def nested(self, name: str) -> Fields:
        """Return the fields of a nested document."""
        return Fields(self.mapping(name), f"{self._place}{name}")

    def carrier(self, name: str) -> dict[str, str]:
        """Return a nested document whose values are all strings."""
        value = self.mapping(name)
        if not all(isinstance(text, str) for text in value.values()):
            raise self._wrong(name, dict)
        return value

    def _of(self, name: str, value: object, kind: type[_T]) -> _T:
        if not isinstance(value, kind):
            raise self._wrong(name, kind)
        return value

    def _wrong(self, name: str, kind: type) -> ValueError:
        return ValueError(f"{self._place}{name}: not a {kind.__name__}")


def attributes_of(fields: Fields) -> Attributes:
    """Decode the attributes of an event or effect."""
    seen = fields.nested("snapshot")
    return Attributes(
        source=fields.text("source", None),
        type=fields.text("type", None),
        action=fields.text("action"),
        subject=fields.text("subject"),
        snapshot=Snapshot(
            state=seen.text("state"),
            from_state=seen.text("from_state"),
            labels=seen.texts("labels"),
            repo=seen.text("repo"),
            author=seen.text("author"),
            board=seen.text("board"),
        ),
        reason=fields.text("reason"),
        run_id=fields.text("run_id"),
    )


def document_id(document: Mapping[str, Any]) -> str:
    """Return the document's `_id` as a string."""
    identity = document.get("_id")
    return identity if isinstance(identity, str) else repr(identity)


def storable_document(document: Mapping[str, Any]) -> Document:
    """Return a document as MongoDB would read it back. Raises ValueError if it cannot be stored."""
    stored: Document = storable(dict(document))
    return stored


def require_storable(document: Mapping[str, Any], what: str) -> Document:
    """Like `storable_document`, for a caller's data. Raises InvalidInputError that names `what`."""
    try:
        return storable_document(document)
    except ValueError as error:
        raise InvalidInputError(f"{what} cannot be stored: {error}") from error


def storable(value: Any, depth: int = 0) -> Any:  # noqa: ANN401 - any value
    """Copy a value as MongoDB would read it back, with lists for tuples and times truncated to milliseconds.

    Raises ValueError for non-string keys, integers over 64 bits and unsupported types.
    """
    if depth > _MOST_NESTED:
        raise ValueError(f"nested deeper than {_MOST_NESTED}")
    match value:
        case None | bool() | float() | bytes():
            return value
        case int():
            if value not in _INTEGERS:
                raise ValueError("an integer over 64 bits")
            return int(value)
        case str():
            value.encode()  # A lone surrogate is a UnicodeEncodeError, which is a ValueError.
            return str.__str__(value)  # Bypass the __str__ of subclasses such as enums.
        case datetime():
            return truncated(value)
        case dict():
            return {_key(key): storable(item, depth + 1) for key, item in value.items()}
        case list() | tuple():
            return [storable(item, depth + 1) for item in value]
        case _:
            raise ValueError(f"a {type(value).__name__}")


def _key(key: object) -> str:
    if not isinstance(key, str) or "\0" in key:
        raise ValueError(f"the key {key!r:.80}")
    key.encode()
    return key
