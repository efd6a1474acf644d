"""Convert Python values to JSON, and check that a store can hold the result."""

from __future__ import annotations

import dataclasses
import json
import math
import reprlib
from collections.abc import Mapping
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from itertools import repeat
from typing import TYPE_CHECKING, Any, TypeGuard, TypeVar, TypeVarTuple, cast

from outbox_core.common.ids import as_id, is_text
from outbox_core.common.limits import MAX_JSON_DEPTH
from outbox_core.common.redaction import redact
from outbox_core.common.user_code import catchable, require_finished
from outbox_core.errors import DefinitiveError, EventTooLargeError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable

_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")

_INT_BITS = 63
_REPR_CHARS = 200

_as_text = json.JSONEncoder(ensure_ascii=False, separators=(",", ":")).encode


def to_json(value: object, what: str) -> Any:  # noqa: ANN401 - any JSON value
    """Return a deep copy of `value` in JSON types.

    Dates and times become ISO 8601 strings; Decimal, UUID and ObjectId become strings; an Enum becomes its value;
    dataclasses and pydantic models become objects. Raises InvalidInputError with the path of any other value.
    """
    return copy_json(value) if _is_plain(value, 0) else _convert(value, what, 0, _refuse)


def result_as_json(result: object) -> Any:  # noqa: ANN401 - any JSON value
    """Convert a bot's result like `to_json`, but keep the `repr` of unsupported values: the bot has succeeded.

    Raises DefinitiveError if the result contains a coroutine or generator that never ran.
    """
    try:
        return None if result is None else _convert(result, "result", 0, _describe)
    except catchable() as error:  # Conversion runs the result's own code, such as a serializer or __repr__.
        if type(error) is DefinitiveError:
            raise
        return f"<{type(result).__name__}>"


def copy_json(value: Any) -> Any:  # noqa: ANN401 - any JSON value
    """Return a deep copy of a stored value, without validating it."""
    if isinstance(value, dict):
        return {key: copy_json(item) for key, item in value.items()}
    return [copy_json(item) for item in value] if isinstance(value, list) else value


def json_bytes(value: object, what: str) -> int:
    """Return the UTF-8 size of `value` as JSON. Raises InvalidInputError as `to_json` does."""
    return len(_as_text(value if _is_plain(value, 0) else to_json(value, what)).encode())


def require_json(value: object, what: str, max_bytes: int) -> int:
    """Return the size of `value` as JSON. Raises InvalidInputError, or EventTooLargeError above `max_bytes`."""
    size = json_bytes(value, what)
    if size > max_bytes:
        raise EventTooLargeError(f"{what} is {size} bytes as JSON; the limit is {max_bytes}")
    return size


def _is_plain(value: Any, depth: int) -> bool:  # noqa: ANN401 - any value
    """Return whether `value` needs no conversion. Faster than `_convert`, which builds a path for every item."""
    kind = type(value)
    if kind is str:
        return bool(value.isascii()) or is_text(value)
    if kind is dict:
        if not all(type(key) is str and key.isascii() and "\0" not in key for key in value):
            return False
        value = value.values()
    elif kind is not list:
        return value is None or (kind in (int, float, bool) and not _scalar_problem(value))
    return depth < MAX_JSON_DEPTH and all(map(_is_plain, value, repeat(depth + 1)))


def _convert(value: object, path: str, depth: int, unsupported: Callable[[object, str], str]) -> object:
    if depth > MAX_JSON_DEPTH:
        raise InvalidInputError(f"{path:.100} is nested deeper than {MAX_JSON_DEPTH}; flatten it or remove the cycle")
    if isinstance(value, Enum):
        return _convert(value.value, path, depth + 1, unsupported)
    if value is None or isinstance(value, str | int | float):
        problem = _scalar_problem(value)
        return unsupported(value, f"{path:.200} holds {problem}") if problem else value
    if isinstance(value, list | tuple):
        return [_convert(item, f"{path}[{index}]", depth + 1, unsupported) for index, item in enumerate(value)]
    if isinstance(value, Mapping):
        return {
            _key(key, path, unsupported): _convert(item, f"{path}[{key!r:.40}]", depth + 1, unsupported)
            for key, item in value.items()
        }
    return _convert(_simplify(value, path, unsupported), path, depth, unsupported)


def _scalar_problem(value: object) -> str:
    if isinstance(value, str):
        return "" if value.isascii() or is_text(value) else "text that is not valid Unicode; remove lone surrogates"
    if isinstance(value, int) and value.bit_length() > _INT_BITS:
        return "an int that does not fit 64 bits; pass it as a string"
    if isinstance(value, float) and not math.isfinite(value):
        return f"the float {value}, which JSON does not have; pass None or a string"
    return ""


def _key(key: object, path: str, unsupported: Callable[[object, str], str]) -> str:
    if not isinstance(key, str) or "\0" in key:
        named = f"the {type(key).__name__} key {reprlib.repr(key)}"
        return unsupported(key, f"{path:.200} has {named}; keys are text without NUL, so convert it with str()")
    problem = _scalar_problem(key)
    return unsupported(key, f"{path:.200} has a key with {problem}") if problem else str.__str__(key)


def _simplify(value: Any, path: str, unsupported: Callable[[object, str], str]) -> object:  # noqa: ANN401
    """Replace an object by a string or a dict. Third-party types are recognised without importing them."""
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, Decimal) or as_id(value) is not value:
        return str(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    problem = f"{path:.200} holds a {type(value).__name__}"
    if hasattr(type(value), "__pydantic_serializer__"):
        try:
            return value.model_dump(mode="json", fallback=lambda inner: _simplify(inner, path, unsupported))
        except ValueError as error:
            problem += f" that cannot be serialized ({str(error)!r:.200})"
    return unsupported(value, f"{problem}; convert it to a JSON type: str, int, float, list or dict")


def _refuse(_value: object, problem: str) -> str:
    raise InvalidInputError(problem)


def _describe(value: object, _problem: str) -> str:
    require_finished(value, "the bot")
    return redact(ascii(value)).replace("\0", "")[:_REPR_CHARS]


def is_number(value: object) -> TypeGuard[float]:
    """Return whether a stored value is a finite number."""
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def stored_text(document: Mapping[str, Any], name: str) -> str:
    """Return a field of a document that may be damaged, or "" if it is not a string."""
    value = document.get(name)
    return value if isinstance(value, str) else ""


def stored_count(document: Mapping[str, Any], name: str) -> int:
    """Return a field of a document that may be damaged, or 0 if it is not an integer."""
    value = document.get(name)
    return value if isinstance(value, int) and not isinstance(value, bool) else 0


def stored_time(document: Mapping[str, Any], name: str) -> datetime | None:
    """Return a field of a document that may be damaged, or None if it is not a date."""
    value = document.get(name)
    return value if isinstance(value, datetime) else None


def stored_flag(document: Mapping[str, Any], name: str) -> bool:
    """Return a field of a document that may be damaged, or False if it is not a boolean."""
    return document.get(name) is True


def has_value(document: Mapping[str, Any], name: str) -> bool:
    """Return whether a document has a field of any type that is not empty, zero or false."""
    return bool(document.get(name))


def stored_id_list(document: Mapping[str, Any], name: str) -> list[str]:
    """Return the ids in a field of a document that may be damaged, like `stored_ids`."""
    return stored_ids(document.get(name))


def stored_field(read: Callable[[Mapping[str, Any], *_Ts], _T], *args: *_Ts) -> _T:
    """Declare a property that returns `read(self.document, *args)`. Type checkers see the type of its value."""
    return cast("_T", property(lambda self: read(self.document, *args)))


def stored_ids(value: object) -> list[str]:
    """Read a stored list of ids, skipping damaged entries."""
    return [entry for entry in value if isinstance(entry, str)] if isinstance(value, list) else []
