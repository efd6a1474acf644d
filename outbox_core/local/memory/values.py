"""MongoDB's values: their order, their type names, and dotted paths into documents."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from bson import DatetimeMS, Int64, MinKey, ObjectId

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

Document = dict[str, Any]


class _Missing:
    """The value of a field that a document lacks."""


MISSING = _Missing()

_DATE = (10, "date")
_DATETIME = next(kind for kind in datetime.__mro__ if kind.__module__ == "datetime")
"""The real class, even if freezegun has replaced it with a subclass."""

_TYPES: dict[type, tuple[int, str]] = {
    MinKey: (0, "minKey"),
    _Missing: (1, "missing"),
    type(None): (2, "null"),
    int: (3, "int"),
    Int64: (3, "long"),
    float: (3, "double"),
    str: (4, "string"),
    dict: (5, "object"),
    list: (6, "array"),
    bytes: (7, "binData"),
    ObjectId: (8, "objectId"),
    bool: (9, "bool"),
    _DATETIME: _DATE,
    DatetimeMS: _DATE,
}
"""Each type's rank in MongoDB's order, and its name."""

_OTHER = (11, "other")
_NATIVE = frozenset({int, Int64, float, str, bytes, ObjectId, bool, _DATETIME})
_LATEST = datetime.max.replace(tzinfo=UTC)


def type_name(value: object) -> str:
    """Return the name that `$type` gives a value."""
    return _TYPES.get(type(value), _DATE if isinstance(value, datetime) else _OTHER)[1]


def order(value: Any) -> tuple[Any, ...]:
    """Return a hashable key that compares as MongoDB does: by type, then by value."""
    kind = type(value)
    rank = _TYPES.get(kind, _OTHER)[0]
    if kind in _NATIVE:
        return rank, value
    if kind is list:
        return rank, tuple(map(order, value))
    if kind is dict:
        return rank, tuple((name, order(item)) for name, item in value.items())
    if kind is DatetimeMS:  # It is outside the range of datetime.
        return (rank, _LATEST) if int(value) > 0 else (rank,)
    if isinstance(value, datetime):
        return _DATE[0], value
    return (rank,) if kind in _TYPES else (rank, repr(value))


def is_null(value: object) -> bool:
    """Return whether a value is null or missing."""
    return value is None or value is MISSING


def is_number(value: object) -> bool:
    """Return whether a value is a number, which a Boolean is not."""
    return type(value) in {int, Int64, float}


def or_null(value: object) -> object:
    """Return None for a missing value."""
    return None if value is MISSING else value


def value_at(value: Any, path: str) -> Any:
    """Return the value at a dotted path. A path through an array gives the array of its items' values."""
    if type(value) is dict:
        if "." not in path:
            return value.get(path, MISSING)
        name, _, rest = path.partition(".")
        return value_at(value.get(name, MISSING), rest)
    if type(value) is list:
        return [found for item in value if (found := value_at(item, path)) is not MISSING]
    return MISSING


def with_values(document: Document, changes: Iterable[tuple[str, Any]]) -> Document:
    """Return a copy of a document with the values at these paths. MISSING removes a field."""
    changed = dict(document)
    for path, value in changes:
        if "." in path:
            name, _, rest = path.partition(".")
            inner = changed.get(name)
            changed[name] = with_values(inner if type(inner) is dict else {}, [(rest, value)])
        elif value is MISSING:
            changed.pop(path, None)
        else:
            changed[path] = value
    return changed


def sorted_by(documents: Iterable[Document], keys: Sequence[tuple[str, int]]) -> list[Document]:
    """Sort as an index scan does, so that a descending sort also reverses the order of ties."""
    ordered = list(documents)
    if len(ordered) > 1:
        if keys[0][1] < 0:
            ordered.reverse()
        for path, direction in reversed(keys):
            ordered.sort(key=_sort_key(path), reverse=direction < 0)
    return ordered


def _sort_key(path: str) -> Callable[[Document], tuple[Any, ...]]:
    if "." in path:
        return lambda document: order(or_null(value_at(document, path)))
    return lambda document: order(document.get(path))
