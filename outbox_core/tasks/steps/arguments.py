"""A short hash of what a step is called with, which tells the items of a loop apart."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import sha256
from itertools import islice
from pathlib import PurePath
from types import FunctionType, MethodType
from typing import TYPE_CHECKING, Any
from uuid import UUID

if TYPE_CHECKING:
    from collections.abc import Sequence

MAX_ITEMS = 100
_MAX_ARGUMENTS = 8
_NAME_CHARS = 4
_VALUE_CHARS = 6
_MAX_DEPTH = 3
_MAX_CHARS = 1_000
_ID_NAMES = ("id", "_id", "pk")
_AS_TEXT = (Decimal, UUID, date, PurePath, Enum)


def hash_arguments(function: object, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Return a short entry for each argument, including those that the function is bound to."""
    values = {**{str(position): value for position, value in enumerate(args)}, **kwargs}
    plain = {name: _plain(value, _MAX_DEPTH) for name, value in islice(values.items(), _MAX_ARGUMENTS)}
    # A step's function may fill a list of its closure, which then differs when the step is not run again.
    bound = {f"bound {name}": _plain(value, 0) for name, value in _bound_values(function).items()}
    known = [(name, value) for name, value in {**plain, **bound}.items() if value is not None]
    return "".join(_hash(name, _NAME_CHARS) + _hash(value, _VALUE_CHARS) for name, value in known[:_MAX_ARGUMENTS])


def by_name(hashes: str) -> dict[str, str]:
    """Split the result of `hash_arguments`."""
    size = _NAME_CHARS + _VALUE_CHARS
    entries = (hashes[start : start + size] for start in range(0, len(hashes), size))
    return {entry[:_NAME_CHARS]: entry[_NAME_CHARS:] for entry in entries}


def _hash(value: object, chars: int) -> str:
    return sha256(ascii(value).encode()).hexdigest()[:chars]


def _bound_values(function: Any) -> dict[object, object]:
    """Return the values of a partial, the object of a method, or what a local function has captured."""
    kind = type(function)
    if kind is partial:
        return {**dict(enumerate(function.args)), **function.keywords}
    if kind is MethodType:
        return {"self": function.__self__}
    if kind is not FunctionType or "<locals>" not in function.__qualname__:
        return {}
    values: dict[object, object] = dict(enumerate(function.__defaults__ or ()))
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has no value yet.
            values[name] = cell.cell_contents
    return values


def _plain(value: Any, depth: int) -> object:
    """Leave out what may differ between runs: times, floats, and everything of an object or a record but its id."""
    kind = type(value)  # `isinstance` would evaluate a lazy object.
    if issubclass(kind, str | bytes):
        return value[:_MAX_CHARS]
    if issubclass(kind, int):
        return hex(value)
    if issubclass(kind, _AS_TEXT) or kind.__name__ == "ObjectId":
        return None if issubclass(kind, datetime) else str(value)
    if kind in {list, tuple} and depth > 0:
        return [_plain(item, depth - 1) for item in value[:MAX_ITEMS]]
    return _of_record(value, depth) if depth >= 0 else None


def _of_record(value: Any, depth: int) -> object:
    fields = value if type(value) is dict else _attributes(value)
    for name in _ID_NAMES:
        if name in fields:
            return _plain(fields[name], -1)
    if type(value) is not dict or depth == 0:
        return None
    return sorted(ascii([_plain(part, depth - 1) for part in item]) for item in islice(value.items(), MAX_ITEMS))


def _attributes(value: object) -> Mapping[str, object]:
    """This runs none of the object's code, which might query a database."""
    try:
        found = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return found if isinstance(found, Mapping) else {}
