"""Encode the values of steps, so that a later run sees what the first one saw.

`to_plain` splits a value into plain data and the types that this loses, and `from_plain` joins the two again. Undos
and operators read only the plain data. The types are stored beside it, as a dict from each type's name to the
paths at which it occurs, such as `{"tuple": ["['size']"]}`.
"""

from __future__ import annotations

import json
import sys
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
from typing import TYPE_CHECKING, Any
from uuid import UUID
from zoneinfo import ZoneInfo

from celery.result import AsyncResult, GroupResult, result_from_tuple
from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from outbox_core.common.limits import EVENT_BYTES_CEILING, MAX_CALL_BYTES, Limits
from outbox_core.common.pickles import present_module, stored_module
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.results import bind_to_tenants, bound_tenants
from outbox_core.tasks.serialization import (
    decode_message,
    encode_call,
    encode_message,
    require_large_size,
    require_shallow,
    require_size,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.model.chunks import Encoded
    from outbox_core.engine.workflows.steps import StoredStep

_RESULT = "__celery_result__"
_HAS_RESULTS = "has_results"
_TENANTS = "tenants"
"""The note that has `bound_tenants` for each result in a value, in order."""
TYPED = "result_type"
"""The note that has the notes of `ResultType.dump`."""
OWN_TYPES = "types"
"""The note that has the types from `to_plain`, if a value contains the outbox's own objects."""

_USE_RESULT_TYPE = ". To return a pydantic model, a dataclass or a set, use `self.step.using(result_type=...)`"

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


def encode_value(app: Any, serializer: str, what: str, value: object) -> str:
    """Encode the value of `what`, such as an undo, as the task's arguments are. Raises InvalidInputError."""
    try:
        require_shallow([value])
        text = _encoded(serializer, value, {})
        require_size(len(text), _limits(app).max_event_bytes, "its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"{what}: {error}") from None
    return text


def encode_result(app: Any, serializer: str, step: StoredStep, value: object, typed: Mapping[str, Any] | None) -> str:
    """Like `encode_value`, for what a step's function has returned. `typed` has the notes of its `result_type`.

    Only a lowered limit is checked here; see `require_result_size`. The outbox's own objects are stored with their
    types, and have more room under it, because the task did not choose them.
    """
    notes = {TYPED: typed} if typed else {}
    limits = _limits(app)
    max_bytes = limits.max_event_bytes
    try:
        if not isinstance(value, str | int | float | None):
            require_shallow([value])
        text = ""
        with suppress(InvalidInputError):
            text = "" if is_own(value) else _encoded(serializer, value, notes)
        if not text:
            with suppress(RecursionError):  # A cycle fails again below.
                plain, types = to_plain(value)
                if has_own(types):
                    value, notes, max_bytes = plain, {**notes, OWN_TYPES: types}, EVENT_BYTES_CEILING
            can_be_typed = typed is None and step.kind is not StepKind.CALL
            text = _encoded(serializer, value, notes, _USE_RESULT_TYPE if can_be_typed else "")
        if len(text) > max_bytes and not limits.allows_large_calls:  # Notes do not count.
            require_size(len(_encoded(serializer, value, {})), max_bytes, "its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: {error}") from None
    return text


def require_result_size(step: StoredStep, text: str) -> None:
    """Raise InvalidInputError if a text from `encode_result` is larger than a called task's result may be."""
    require_large_size(json.loads(text), text, MAX_CALL_BYTES, f"step {step.label!r}: its result")


def _limits(app: Any) -> Limits:
    return app.outbox.runtime.limits if hasattr(app, "outbox") else Limits()


def _encoded(serializer: str, value: object, notes: Mapping[str, Any], advice: str = "") -> str:
    """Encode a value of any size. If it cannot be encoded, `advice` ends the error's message."""
    with suppress(InvalidInputError):
        return encode_message({"args": [value], "kwargs": notes}, serializer, sys.maxsize, what="its result")
    tenants: list[dict[str, str]] = []
    with suppress(RecursionError, AttributeError):  # A cycle, or a `ResultSet` in a group, fails again below.
        value = _without_results(value, tenants)
    notes = {**notes, _HAS_RESULTS: True, **({_TENANTS: tenants} if any(tenants) else {})}
    try:
        return encode_message({"args": [value], "kwargs": notes}, serializer, sys.maxsize, what="its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"{error}{advice}") from None


def encode_call_result(
    app: Any,
    serializer: str,
    step: StoredStep,
    value: object,
    tenant_id: str,
    inline: int | None = None,
    **notes: object,
) -> Encoded:
    """Like `encode_value`, for the result of `step.call`, which may be as large as any result that is passed on."""
    limits = app.outbox.runtime.limits
    try:
        require_shallow([value])
        return encode_call({"args": [value], "kwargs": notes}, serializer, limits, tenant_id, "its result", inline)
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: {error}") from None


def decode_value(app: Any, serializer: str, text: str) -> Any:
    """Decode a step's value."""
    return decode_with_notes(app, serializer, text)[0]


def decode_with_notes(app: Any, serializer: str, text: str) -> tuple[Any, dict[str, Any]]:
    """Decode a step's value, and the `notes` that were stored with it."""
    message = decode_message(text, app, serializer)
    value = message["args"][0]
    notes = message["kwargs"]
    return (_with_results(app, value, iter(notes.get(_TENANTS, ()))) if notes.get(_HAS_RESULTS) else value), notes


def _without_results(value: Any, tenants: list[dict[str, str]]) -> Any:
    """Replace each `AsyncResult` or `GroupResult` in a value by its ids, and append its tenants to `tenants`."""
    if isinstance(value, AsyncResult | GroupResult):
        tenants.append(bound_tenants(value))
        return {_RESULT: value.as_tuple()}
    if isinstance(value, dict):
        return {key: _without_results(item, tenants) for key, item in value.items()}
    return [_without_results(item, tenants) for item in value] if isinstance(value, list | tuple) else value


def _with_results(app: Any, value: Any, tenants: Iterator[dict[str, str]]) -> Any:
    if isinstance(value, list):
        return [_with_results(app, item, tenants) for item in value]
    if not isinstance(value, dict):
        return value
    if value.keys() == {_RESULT}:
        result = result_from_tuple(value[_RESULT], app)
        bind_to_tenants(result, next(tenants, {}))
        return result
    return {key: _with_results(app, item, tenants) for key, item in value.items()}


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
