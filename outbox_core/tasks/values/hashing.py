"""A short hash of what a step is called with, which tells the items of a loop apart."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from inspect import getattr_static
from itertools import chain, islice, starmap
from pathlib import PurePath
from types import FunctionType, MemberDescriptorType, MethodType
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_ITEMS = 100
_MAX_ARGUMENTS = 8
_POSITIONS = [str(position) for position in range(_MAX_ARGUMENTS)]
_NAME_CHARS = 4
_VALUE_CHARS = 6
_CONTENT_CHARS = 12
_MAX_PARTS = 200
_MAX_DEPTH = 3
_MAX_CHARS = 1_000
_ID_CHARS = 200
_LARGE_CHARS = 4_096
_NESTED = "*"
_ID_NAMES = ("id", "_id", "pk")
_TIMESTAMP = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(?::\d\d(?:\.\d+)?)?(?:Z|[+-]\d\d:?\d\d)?")
_AS_TEXT = (Decimal, UUID, date, PurePath, Enum)


class Arguments(NamedTuple):
    """The hashes of what a step is called with."""

    values: str = ""
    """See `hash_arguments`."""
    keys: str = ""
    """The same for the primary keys, and the fields of dataclasses and models, that `values` omits."""
    content: str = ""
    """One hash of all that can be read. It may differ between correct runs, so only equality is evidence."""


NO_ARGUMENTS = Arguments()


class Given(NamedTuple):
    """What a step is called with."""

    function: object = None
    args: Sequence[object] = ()
    kwargs: Mapping[str, object] = {}


class _Reading(NamedTuple):
    """Whether to read the `fields` of models, and how many `items` of each list. `lengths` gets each list's length."""

    fields: bool = False
    items: int = MAX_ITEMS
    lengths: list[int] | None = None


_BRIEFLY = _Reading()


class LoopArguments:
    """Compares the arguments of one name's finished steps with their stored hashes, without reading all of them."""

    def __init__(self) -> None:
        self._large: dict[str, dict[int, object]] = {}
        """The parts of each argument's last large value, by their ids."""
        self._previous: dict[str, object] = {}

    def match(self, stored: str, given: Given) -> bool:
        """Return whether each simple argument has its stored hash, and no other argument could be the loop's item."""
        function, args, kwargs = given
        values = [*zip(_POSITIONS, args, strict=False), *kwargs.items()]
        if len(values) > _MAX_ARGUMENTS:
            return False
        for name, value in values:
            if self._entry(name, value, _MAX_DEPTH) not in stored:
                return False
        bound = _bound_values(function)
        return not bound or all(self._entry(f"bound {name}", value, 0) in stored for name, value in bound.items())

    def _entry(self, name: str, value: object, depth: int) -> str:
        """Return the text that the stored hashes must contain for an argument."""
        if type(value) is int or (type(value) is str and len(value) <= _ID_CHARS):
            return _entry_of_id(name, value)
        if name in self._large and any(id(part) in self._large[name] for part in _parts(value)):
            return ""  # It continues the large value, as a conversation does.
        plain = _plain(value, depth)
        if plain is not None:
            if len(ascii(plain)) > _LARGE_CHARS:
                self._large[name] = {id(part): part for part in _parts(value)}
            return _entry(name, plain)
        is_same = self._previous.get(name) is value
        self._previous[name] = value
        return "" if is_same or _content(value, iter(range(_MAX_PARTS))) is None else "no hash"


def _parts(value: Any) -> Iterator[object]:
    """Yield the containers and long texts in a list or a dictionary."""
    items = value.values() if type(value) is dict else value if type(value) in {list, tuple} else ()
    for item in islice(items, MAX_ITEMS):
        if type(item) in {dict, list} or (type(item) is str and len(item) > _ID_CHARS):
            yield item


@lru_cache(maxsize=8_192)
def _entry_of_id(name: str, value: int | str) -> str:
    return _entry(name, _plain(value, 0))


def hash_arguments(function: object, args: Sequence[object], kwargs: Mapping[str, object]) -> str:
    """Return a short entry for each argument, including those that the function is bound to."""
    plain = {name: _plain(value, depth) for name, (value, depth) in _named(function, args, kwargs).items()}
    entries = [_entry(name, value) for name, value in plain.items() if value is not None]
    return "".join(entries[:_MAX_ARGUMENTS])


def read_arguments(given: Given) -> Arguments:
    """Return the hashes of a step's arguments.

    The ISO timestamps in an argument get an entry of their own. They then tell the items of a loop apart only if they
    differ between the items.
    """
    values: list[str] = []
    keys = ""
    content = []
    budget = iter(range(_MAX_PARTS))
    for name, (value, depth) in _named(*given).items():
        plain = _plain(value, depth)
        if plain is not None and len(values) < _MAX_ARGUMENTS:
            values.append(_entry_of_id(name, value) if type(value) is int else _entries(name, plain))
        elif (key := _primary_key(value)) is not None:
            keys += _entry(name, key)
        if _has_gap(plain) and (with_fields := _plain(value, depth, _Reading(fields=True))) != plain:
            keys += _entries(f"{_NESTED}{name}", with_fields)
            if plain is None:
                keys += _entries(f"fields {name}", _plain(value, 1, _Reading(fields=True)))
        content.append(_content(value, budget))
    return Arguments("".join(values), keys, short_hash(content, _CONTENT_CHARS))


def _entries(name: str, plain: object) -> str:
    return "".join(starmap(_entry, _with_times_apart(name, plain)))


def _has_gap(plain: object) -> bool:
    """Return whether a plain value may have left out an object."""
    return plain is None or (type(plain) is list and "None" in ascii(plain))


class GrowingArguments:
    """Finds the arguments whose lists continue those of the previous pass, as a conversation does."""

    def __init__(self) -> None:
        self._previous: dict[tuple[str, str], tuple[object, int]] = {}

    def find(self, step_name: str, given: Given) -> Iterator[str]:
        """Yield the names that such an argument has in a step's hashes. It is not the item of a loop."""
        for name, (value, depth) in _named(*given).items():
            reading = _Reading(fields=True, items=1, lengths=[])
            start, length = _plain(value, depth, reading), sum(reading.lengths or ())
            previous = self._previous.get((step_name, name))
            self._previous[step_name, name] = (start, length)
            if previous and previous[0] == start and previous[1] < length:
                for whole in (name, f"{_NESTED}{name}"):
                    yield from (_hash_of_name(part + whole) for part in ("", "times ", "rest "))


def value_hashes(args: Sequence[object], kwargs: Mapping[str, object]) -> set[str]:
    """Return the hashes that a task's arguments would have in the entries of a step, whatever their number."""
    plain = (_plain(value, _MAX_DEPTH) for value in (*args, *kwargs.values()) if value is not None)
    parts = (part for value in plain for part in (value, *dict(_with_times_apart("", value)).values()))
    return {short_hash(part, _VALUE_CHARS) for part in parts}


def _named(function: object, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, tuple[object, int]]:
    """Return each argument, with the depth to which it is compared."""
    values = chain(zip(_POSITIONS, args, strict=False), kwargs.items())
    named = {name: (value, _MAX_DEPTH) for name, value in islice(values, _MAX_ARGUMENTS)}
    # A step's function may fill a list of its closure, which then differs when the step is not run again.
    for name, value in _bound_values(function).items():
        named[f"bound {name}"] = (value, 0)
    return named


def _with_times_apart(name: str, plain: object) -> list[tuple[str, object]]:
    """The entries have new names, so that they are not compared with a hash of the whole argument."""
    text = ascii(plain)
    times = _TIMESTAMP.findall(text)
    return [(f"times {name}", times), (f"rest {name}", _TIMESTAMP.sub("", text))] if times else [(name, plain)]


def _entry(name: str, plain: object) -> str:
    return _hash_of_name(name) + short_hash(plain, _VALUE_CHARS)


def by_name(hashes: str) -> dict[str, str]:
    """Split the result of `hash_arguments`."""
    size = _NAME_CHARS + _VALUE_CHARS
    entries = (hashes[start : start + size] for start in range(0, len(hashes), size))
    return {entry[:_NAME_CHARS]: entry[_NAME_CHARS:] for entry in entries}


def short_hash(value: object, chars: int) -> str:
    """Return this many characters of a hash of a plain value."""
    return sha256(ascii(value).encode()).hexdigest()[:chars]


@lru_cache(maxsize=1_024)
def _hash_of_name(name: str) -> str:
    return _NESTED + short_hash(name, _NAME_CHARS - 1) if _NESTED in name else short_hash(name, _NAME_CHARS)


def is_nested(argument: str) -> bool:
    """Return whether a name from `by_name` stands for the whole content of models, such as a request's context."""
    return argument.startswith(_NESTED)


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


def _plain(value: Any, depth: int, reading: _Reading = _BRIEFLY) -> object:
    """Leave out what may differ between runs: times, floats, and everything of an object or a record but its id."""
    kind = type(value)  # `isinstance` would evaluate a lazy object.
    if issubclass(kind, str | bytes):
        return value[:_MAX_CHARS]
    if issubclass(kind, int):
        return hex(value)
    if issubclass(kind, _AS_TEXT) or kind.__name__ == "ObjectId":
        return None if issubclass(kind, datetime) else str(value)
    if kind in {list, tuple} and depth > 0:
        if reading.lengths is not None:
            reading.lengths.append(len(value))
        return [_plain(item, depth - 1, reading) for item in value[: reading.items]]
    return _of_record(value, depth, reading) if depth >= 0 else None


def _of_record(value: Any, depth: int, reading: _Reading) -> object:
    has_fields = reading.fields and _is_model(type(value)) and _primary_key(value) is None
    fields = value if type(value) is dict else _fields(value) if has_fields else _attributes(value)
    for name in _ID_NAMES:
        if name in fields:
            return _plain(fields[name], -1)
    if not (type(value) is dict or has_fields) or depth == 0:
        return None
    items = islice(fields.items(), MAX_ITEMS)
    return sorted(ascii([_plain(part, depth - 1, reading) for part in item]) for item in items)


def _primary_key(value: Any) -> object:
    """Return the primary key of a Django or SQLAlchemy object, or the id of a row or a named tuple."""
    kind = type(value)
    attributes = _attributes(value)
    if (field := getattr(getattr(kind, "_meta", None), "pk", None)) is not None:
        parts = getattr(field, "fields", None) or [field]  # A composite key has several.
        key = [_plain(attributes.get(getattr(part, "attname", "")), -1) for part in parts]
        return None if None in key else key
    if (state := attributes.get("_sa_instance_state")) is not None:
        return _plain(getattr(state, "identity", None), 1)
    if _is_row(kind):
        return next((_plain(getattr(value, name), -1) for name in _ID_NAMES if name in value._fields), None)
    return None


def _is_row(kind: type) -> bool:
    return issubclass(kind, Sequence) and hasattr(kind, "_fields")


def _content(value: Any, budget: Iterator[int]) -> object:
    """Return what a value holds, as far as the budget of parts lasts. This also reads dataclasses and models."""
    kind = type(value)
    if next(budget, None) is None:
        return None
    if kind in {float, datetime}:
        return repr(value)
    if kind in {int, str}:
        return _plain(value, 0)
    if not _is_row(kind) and (key := _primary_key(value)) is not None:
        return key
    if _is_model(kind):
        parts = list(_fields(value).values())
    elif kind is dict:
        parts = list(chain.from_iterable(islice(value.items(), MAX_ITEMS)))
    elif kind in {list, tuple} or _is_row(kind):
        parts = list(islice(value, MAX_ITEMS))
    else:
        return _plain(value, 0)
    return [_content(part, budget) for part in parts]


def _is_model(kind: type) -> bool:
    return is_dataclass(kind) or hasattr(kind, "__pydantic_fields__")


def _fields(value: object) -> dict[str, object]:
    """Read only attributes and slots, because a field of a mapped class may query a database."""
    kind = type(value)
    names: Any = getattr(kind, "__pydantic_fields__", None) or getattr(kind, "__dataclass_fields__", ())
    slots = [name for name in names if type(getattr_static(kind, name, None)) is MemberDescriptorType]
    attributes = {name: found for name, found in _attributes(value).items() if name in names}
    return attributes | {name: getattr(value, name, None) for name in slots}


def _attributes(value: object) -> Mapping[str, object]:
    """This runs none of the object's code, which might query a database."""
    try:
        found = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return found if isinstance(found, Mapping) else {}
