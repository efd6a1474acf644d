"""A short hash of what a step is called with, which tells the items of a loop apart."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from itertools import islice
from pathlib import PurePath
from typing import TYPE_CHECKING, Any
from uuid import UUID

if TYPE_CHECKING:
    from collections.abc import Sequence

MAX_ITEMS = 100
_MAX_ARGUMENTS = 8
_MAX_DEPTH = 3
_MAX_CHARS = 1_000
_ID_NAMES = ("id", "_id", "pk")
_AS_TEXT = (Decimal, UUID, date, PurePath, Enum)


def hash_arguments(function: object, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Return a few characters for each argument, including those that a partial or a method is bound to."""
    values = [*args, *kwargs.values()]
    if isinstance(function, partial):
        values = [*function.args, *function.keywords.values(), *values]
    elif inspect.ismethod(function):
        values = [function.__self__, *values]
    texts = (ascii(_plain(value, _MAX_DEPTH)) for value in values[:_MAX_ARGUMENTS])
    return "".join(sha256(text.encode()).hexdigest()[:6] for text in texts)


def differ(stored: str, given: str) -> bool:
    """Return whether two hashes are of different arguments. A release may add or remove the last ones."""
    return not (stored.startswith(given) or given.startswith(stored))


def _plain(value: Any, depth: int) -> object:
    """Leave out what may differ between runs: times, floats, and everything of an object or a record but its id."""
    kind = type(value)  # `isinstance` would evaluate a lazy object.
    if issubclass(kind, str | bytes):
        return value[:_MAX_CHARS]
    if issubclass(kind, int):
        return hex(value)
    if issubclass(kind, _AS_TEXT) or kind.__name__ == "ObjectId":
        return None if issubclass(kind, datetime) else str(value)
    if depth == 0:
        return None
    if kind in {list, tuple}:
        return [_plain(item, depth - 1) for item in value[:MAX_ITEMS]]
    return _of_record(value, depth)


def _of_record(value: Any, depth: int) -> object:
    fields = value if type(value) is dict else _attributes(value)
    for name in _ID_NAMES:
        if name in fields:
            return _plain(fields[name], depth - 1)
    if type(value) is not dict:
        return None
    return sorted(ascii([_plain(part, depth - 1) for part in item]) for item in islice(value.items(), MAX_ITEMS))


def _attributes(value: object) -> Mapping[str, object]:
    """This runs none of the object's code, which might query a database."""
    try:
        found = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return found if isinstance(found, Mapping) else {}
