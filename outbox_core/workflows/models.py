"""The option `result_type` of a step. The result's class is not stored, so the current code decides it.

A result is stored as pydantic's JSON, with notes of what that loses:

- `types`: JSON would change the result, so it is pydantic's Python form instead, which `to_plain` has split.
- `by_name`: its keys are the fields' names, although its models accept only aliases.
- `made`: the values, by path, that a `default_factory` would make again, as `to_plain` has split them.
- `fields_set`: entries of the fields to mark as set, those to mark as unset, and the paths of those models.

A stored result may have no notes.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time
from enum import Enum
from functools import lru_cache
from itertools import product
from numbers import Number
from typing import Any
from zoneinfo import ZoneInfo

from pydantic import BaseModel, TypeAdapter, ValidationError
from pydantic_core import to_json, to_jsonable_python

from outbox_core.common.ids import is_object_id
from outbox_core.common.user_code import catchable
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.values.encoding import from_plain, to_plain

_Path = tuple[str | tuple[object], ...]
"""The way to a part of a result: names of fields, and keys or indexes, each in a tuple of its own."""

_cached_adapter = lru_cache(maxsize=1_000)(TypeAdapter)

_SIMPLE = {str, bool, int, float, date, datetime, time}

_FORMS = list(product(("", "exclude_defaults", "exclude_unset"), ("json", "python"), ("names", "aliases", "by_name")))
"""The ways to store a result, best first. Defaults are stored if they are valid, so that every run sees the same."""


class ResultType:
    """Converts a step's result to plain data and back. All methods raise InvalidInputError."""

    def __init__(self, kind: Any) -> None:
        try:
            self._adapter: TypeAdapter[Any] = _cached_adapter(kind) if _is_hashable(kind) else TypeAdapter(kind)
            self._adapter.core_schema["type"]  # This raises for a name that pydantic cannot resolve.
        except catchable():  # Building a schema runs user code.
            raise InvalidInputError(f"step.using: pydantic cannot validate the result_type {kind!r:.80}") from None

    def dump(self, label: str, value: object) -> tuple[object, dict[str, Any]]:
        """Return a result's plain data and notes, in the first form from which it comes back equal."""
        try:
            valid = self._adapter.validate_python(value)
            given = dict(_parts(valid))
        except catchable() as error:  # Validators and serializers are user code.
            raise _misfit(label, error) from None
        problems = []
        for form in _FORMS:
            try:
                stored, notes = self._dump(valid, *form)
                loaded = dict(_parts(self._load(stored, notes)))
                made = dict(_made_again(loaded, omits=bool(form[0])))
                # What is not stored may change later, unless it is a constant.
                unstored = [path for path, is_stored in made.items() if not is_stored]
                changed = _first_change(loaded, given)
                if changed is None:
                    changed = next((path for path in unstored if loaded[path] is not given[path]), None)
            except catchable() as error:  # As above.
                problems.append(_reason(error))
                continue
            if changed is None:
                if kept := {_text(path): loaded[path] for path in made.keys() - unstored}:
                    notes["made"] = to_plain(kept)
                marks = _fields_set_changes(loaded, given)
                return stored, notes | ({"fields_set": marks} if marks else {})
            problems.insert(0, f"{'.'.join(one for one in changed if isinstance(one, str)) or 'the value'} differs")
        raise InvalidInputError(
            f"step {label!r}: its result would come back changed from its result_type ({problems[0]}). The result is "
            "stored as plain data, which cannot keep everything. For example, it loses the class of a value if the "
            "type allows several, as with a subclass, Any, `int | Enum`, `str | HttpUrl` or two like models without a "
            "Literal. It also loses a secret, excluded or private field, a pattern's flags, a time zone that is not a "
            "ZoneInfo, and a value that its validator changes again"
        )

    def load(self, label: str, stored: object, notes: Mapping[str, Any]) -> Any:
        """Return the result that has this plain data and these notes."""
        try:
            return self._load(stored, notes)
        except catchable() as error:  # As above.
            raise _misfit(label, error) from None

    def _dump(self, value: object, omitted: str, mode: str, keys: str) -> tuple[object, dict[str, Any]]:
        options: dict[str, Any] = {"by_alias": keys == "aliases", "round_trip": True, "warnings": False}
        options |= {omitted: True} if omitted else {}
        notes = {"by_name": True} if keys == "by_name" else {}
        if mode == "json":
            return json.loads(self._adapter.dump_json(value, **options)), notes
        stored, types = to_plain(self._adapter.dump_python(value, **options), _storable)
        return stored, {**notes, "types": types}

    def _load(self, stored: object, notes: Mapping[str, Any]) -> Any:
        options: dict[str, Any] = {"by_name": True, "by_alias": False} if notes.get("by_name") else {}
        if "types" in notes:
            value = self._adapter.validate_python(from_plain(stored, notes["types"]), strict=False, **options)
        else:
            value = self._adapter.validate_json(to_json(stored), **options)
        marks = {path: (added, removed) for added, removed, paths in notes.get("fields_set", ()) for path in paths}
        made = from_plain(*notes["made"]) if "made" in notes else {}
        for path, part in _parts(value) if marks or made else ():
            for name in _factories(part) if made else ():
                if (key := _text((*path, name))) in made:
                    is_private = name in getattr(part, "__private_attributes__", ())
                    (setattr if is_private else object.__setattr__)(part, name, made[key])
            if isinstance(part, BaseModel) and (mark := marks.get(_text(path))):
                part.model_fields_set.update(mark[0])
                part.model_fields_set.difference_update(mark[1])
        return value


def _storable(value: object) -> object:
    """Convert what the task's serializer could not store, such as an enum or a URL."""
    return value if type(value) in {str, bytes, float} or is_object_id(value) else to_jsonable_python(value)


def _parts(value: Any, path: _Path = ()) -> Iterator[tuple[_Path, Any]]:
    """Yield a value and everything in it. A private object from a factory, such as a lock, is always made anew."""
    yield path, value
    inner: Mapping[Any, Any] = {}
    if isinstance(value, BaseModel):
        declared = value.__private_attributes__
        private = value.__pydantic_private__ or {}
        inner = {
            **{name: vars(value).get(name) for name in type(value).model_fields},
            **{(name,): item for name, item in (value.model_extra or {}).items()},
            **{name: private.get(name) for name in declared},
        }
        for name in declared:
            kind: Any = type(inner[name])
            has_value = issubclass(kind, Enum) or kind.__eq__ is not object.__eq__
            if declared[name].default_factory and not has_value:
                del inner[name]
    elif is_dataclass(value) and not isinstance(value, type):
        inner = {one.name: getattr(value, one.name) for one in fields(value)}
    elif isinstance(value, Mapping):
        inner = {(key,): item for key, item in value.items()}
    elif isinstance(value, set | frozenset):
        inner = {(item,): item for item in value}
    elif isinstance(value, list | tuple | deque):
        inner = {(index,): item for index, item in enumerate(value)}
    for key, item in inner.items():
        yield from _parts(item, (*path, key))


def _factories(part: Any) -> dict[str, bool]:
    """Return the fields of a model or dataclass whose defaults can vary, and whether each is excluded or private."""
    if isinstance(part, BaseModel):
        return {
            name: bool(getattr(one, "exclude", True))
            for name, one in (type(part).model_fields | part.__private_attributes__).items()
            if one.default_factory and not isinstance(one.default_factory, type)
            if not getattr(one, "default_factory_takes_validated_data", False)
        }
    is_instance = is_dataclass(part) and not isinstance(part, type)
    return {one.name: False for one in fields(part) if one.default_factory is not MISSING} if is_instance else {}


def _made_again(loaded: Mapping[_Path, Any], *, omits: bool) -> Iterator[tuple[_Path, bool]]:
    """Yield the paths of the simple values that factories have made, such as today's date, and whether to store each.

    Private text may be a secret, so it is not stored, and nor are the items of a private container.
    A dataclass does not record which of its fields were given, so all count if the form `omits` some.
    """
    for path, part in loaded.items():
        for name, is_private in _factories(part).items():
            was_given = name in part.model_fields_set if isinstance(part, BaseModel) else not omits
            value = None if was_given else loaded.get((*path, name))
            if type(value) in _SIMPLE:
                yield (*path, name), not (is_private and type(value) is str)
            elif is_private:
                yield from ((inner, False) for inner, item in _parts(value, (*path, name)) if type(item) in _SIMPLE)


def _text(path: _Path) -> str:
    return "".join(f".{one}" if isinstance(one, str) else f"[{one[0]!r}]" for one in path)


def _first_change(loaded: Mapping[_Path, Any], given: Mapping[_Path, Any]) -> _Path | None:
    """Return the path of the first part that differs, or None if the two results are equal."""
    for path, part in given.items():
        if path not in loaded or not _is_same(loaded[path], part):
            return path
    return next((path for path in loaded if path not in given), None)


def _is_same(loaded: Any, given: Any) -> bool:
    """Compare two parts, apart from what they contain."""
    if isinstance(given, BaseModel) or is_dataclass(given):
        origin = getattr(given, "__pydantic_generic_metadata__", {}).get("origin")
        return type(loaded) in {type(given), origin}
    if isinstance(given, Enum):  # One that is also a string or a number equals its value.
        return loaded is given
    if isinstance(given, Mapping):
        keys = {key: key for key in loaded} if isinstance(loaded, Mapping) else None
        return keys is not None and all(_is_same(keys.get(key, key), key) for key in given)
    for kind in (set | frozenset, list, tuple, deque):
        if isinstance(given, kind):
            return isinstance(loaded, kind)
    if isinstance(loaded, datetime) and isinstance(given, datetime):  # In a repeated hour, `==` is always false.
        return (loaded.isoformat() == given.isoformat() or loaded == given) and _zone(loaded) == _zone(given)
    return bool(loaded == given) or (isinstance(given, Number) and repr(loaded) == repr(given))  # NaN


def _zone(moment: datetime) -> object:
    """Return what decides a time's arithmetic: its ZoneInfo's key, or else its offsets in both halves of the year."""
    key = moment.tzinfo.key if isinstance(moment.tzinfo, ZoneInfo) else None
    return key or [moment.replace(month=month, day=15).utcoffset() for month in (1, 7)]


def _fields_set_changes(loaded: Mapping[_Path, Any], given: Mapping[_Path, Any]) -> list[list[Any]]:
    """Return the note `fields_set`. Models that need the same change share an entry, to keep long lists small."""
    paths: dict[tuple[frozenset[str], frozenset[str]], list[str]] = {}
    for path, part in loaded.items():
        if isinstance(part, BaseModel) and part.model_fields_set != given[path].model_fields_set:
            has, needs = frozenset(part.model_fields_set), frozenset(given[path].model_fields_set)
            paths.setdefault((needs - has, has - needs), []).append(_text(path))
    return [[sorted(added), sorted(removed), found] for (added, removed), found in paths.items()]


def _is_hashable(kind: object) -> bool:
    try:
        hash(kind)
    except TypeError:
        return False
    return True


def _misfit(label: str, error: Exception) -> InvalidInputError:
    return InvalidInputError(f"step {label!r}: its result does not fit result_type ({_reason(error)})")


def _reason(error: Exception) -> str:
    """Name the field and the rule, but not the value, which may be a secret."""
    if not isinstance(error, ValidationError):
        return type(error).__name__
    first = error.errors()[0]
    return f"{'.'.join(map(str, first['loc'])) or 'the value'}: {first['type']}"
