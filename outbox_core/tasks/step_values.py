"""Encode the values and errors of steps, so that a later run sees what the first one saw."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import Limits
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.serialization import decode_message, encode_message, require_shallow

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.effects.steps import Step

_MAX_PART_BYTES = 10_000
_MAX_REPR_CHARS = 1_000


def encode_value(app: Any, serializer: str, step: Step, value: object) -> str:
    """Encode a step's value as the task's arguments are. Raises InvalidInputError."""
    max_bytes = (app.outbox.runtime.limits if hasattr(app, "outbox") else Limits()).max_event_bytes
    try:
        require_shallow([value])
        return encode_message({"args": [value], "kwargs": {}}, serializer, max_bytes)
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: its result cannot be stored: {error}") from None


def decode_value(app: Any, serializer: str, text: str) -> Any:
    """Decode a step's value."""
    return decode_message(text, app, serializer)["args"][0]


def encode_error(error: BaseException) -> str:
    """Encode an exception's classes, arguments and attributes as JSON. Other values become their `repr`."""
    classes = [_class_name(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)]
    attributes = {name: _as_json(value) for name, value in vars(error).items() if not name.startswith("__")}
    return json.dumps({"classes": classes, "args": [_as_json(one) for one in error.args], "attributes": attributes})


def decode_error(text: str) -> Exception:
    """Build an exception of the first stored class that this process has, without importing or calling `__init__`.

    Calling the class with its `args` fails for many exceptions, and the task's `except` would then take another branch.
    """
    stored = json.loads(text)
    known = {_class_name(cls): cls for cls in _subclasses(Exception)}
    for cls in filter(None, map(known.get, stored["classes"])):
        with suppress(TypeError, ValueError, AttributeError):
            error = cls.__new__(cls, *stored["args"])
            error.args = tuple(stored["args"])
            vars(error).update(stored["attributes"])
            return error
    return Exception(*stored["args"])


def _class_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _subclasses(cls: type[Exception]) -> Iterator[type[Exception]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _as_json(value: object) -> object:
    with suppress(TypeError, ValueError, RecursionError):
        if len(json.dumps(value)) <= _MAX_PART_BYTES:
            return value
    return repr(value)[:_MAX_REPR_CHARS]
