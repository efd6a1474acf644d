"""Split a value into plain data and the types that this loses, and join the two again.

Undos and operators read only the plain data. The types are stored beside it, as a dict from each type's
name to the paths at which it occurs, such as `{"tuple": ["['size']"]}`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from outbox_core.common.pickles import present_module, stored_module

Types = dict[str, list[str]]

_OWN = "outbox_core."
_COLLECTIONS = (tuple, set, frozenset, deque)
_TYPES: dict[str, tuple[type, Callable[[Any], object]]] = {
    **{kind.__name__: (kind, kind) for kind in (*_COLLECTIONS, Decimal, UUID, Path, complex)},
    "datetime": (datetime, datetime.fromisoformat),  # It precedes its base class.
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
    "timedelta": (timedelta, TypeAdapter(timedelta).validate_python),
}
"""Each stored name's class, and the function that builds it from plain data."""
_PAIRS = "pairs"
"""The name for a dict with keys other than strings, which is stored as a list of its items."""
_ZONED = "zoned:"
"""The start of the name for a datetime with a ZoneInfo. Its `fold` and the zone's key follow."""


def is_own(value: object) -> bool:
    """Return whether a value is one of the outbox's dataclasses, named tuples or enums."""
    return type(value).__module__.startswith(_OWN) and (isinstance(value, tuple | Enum) or is_dataclass(value))


def has_own(types: Types) -> bool:
    """Return whether any of the types is the outbox's own."""
    return any(name.startswith(_OWN) for name in types)


def to_plain(value: object, convert_other: Callable[[Any], object] = lambda other: other) -> tuple[Any, Types]:
    """Return a value's plain data and its types. `convert_other` gets the parts whose types cannot be restored."""
    types: Types = {}

    def convert(part: Any, path: str) -> Any:
        if is_own(part):
            name = f"{stored_module(type(part))}:{type(part).__qualname__}"
            part = _content(part)
        elif isinstance(part, Mapping) and not all(isinstance(key, str) for key in part):
            name, part = _PAIRS, [list(pair) for pair in part.items()]
        elif isinstance(part, datetime) and isinstance(part.tzinfo, ZoneInfo) and part.tzinfo.key:
            name, part = f"{_ZONED}{part.fold}:{part.tzinfo.key}", to_jsonable_python(part)
        elif name := next((one for one, (kind, _) in _TYPES.items() if isinstance(part, kind)), ""):
            part = list(part) if isinstance(part, _COLLECTIONS) else to_jsonable_python(part)
        if name:
            types.setdefault(name, []).append(path)
        if isinstance(part, Mapping):
            return {str.__str__(key): convert(item, f"{path}[{str.__repr__(key)}]") for key, item in part.items()}
        if isinstance(part, list):
            return [convert(item, f"{path}[{index}]") for index, item in enumerate(part)]
        return convert_other(part)

    return convert(value, ""), types


def from_plain(plain: object, types: Types) -> Any:
    """Return the value that `to_plain` has split."""
    if not types:
        return plain
    names = {path: name for name, paths in types.items() for path in paths}

    def restore(part: Any, path: str) -> Any:
        if isinstance(part, dict):
            part = {key: restore(item, f"{path}[{key!r}]") for key, item in part.items()}
        elif isinstance(part, list | tuple):
            part = [restore(item, f"{path}[{index}]") for index, item in enumerate(part)]
        name = names.get(path, "")
        if name.startswith(_OWN):
            return _own(name, part)
        if name.startswith(_ZONED):
            _, fold, key = name.split(":", 2)
            return datetime.fromisoformat(part).replace(fold=int(fold), tzinfo=ZoneInfo(key))
        if name == _PAIRS:
            return dict(part)
        return _TYPES[name][1](part) if name else part

    return restore(plain, "")


def _content(own: Any) -> object:
    if isinstance(own, Enum):
        return own.value if isinstance(own.value, str) else own.name
    return list(own) if isinstance(own, tuple) else {one.name: getattr(own, one.name) for one in fields(own)}


def _own(name: str, content: Any) -> object:
    """Rebuild one of the outbox's objects. If a release has moved or changed its class, it keeps its attributes."""
    with suppress(ImportError, AttributeError, TypeError, StopIteration):
        module, _, qualified_name = name.partition(":")
        kind = resolve_name(f"{present_module(module)}:{qualified_name}")
        if issubclass(kind, Enum):
            return next(member for member in kind if _content(member) == content)
        if issubclass(kind, tuple):
            return kind(*content)
        own = object.__new__(kind)  # Its values were validated when it was first made.
        for one in fields(kind):
            default = one.default if one.default_factory is MISSING else one.default_factory()
            object.__setattr__(own, one.name, content.get(one.name, None if default is MISSING else default))
        return own
    return SimpleNamespace(**content) if isinstance(content, dict) else content
