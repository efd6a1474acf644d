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
        return encode_message({"args": [value], "kwargs": {}}, serializer, max_bytes, what="its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: {error}") from None


def decode_value(app: Any, serializer: str, text: str) -> Any:
    """Decode a step's value."""
    return decode_message(text, app, serializer)["args"][0]


def encode_error(serializer: str, error: BaseException) -> str:
    """Encode an exception's classes, arguments and attributes. One that the serializer refuses becomes its `repr`."""
    arguments = error.args
    if isinstance(error, OSError) and error.filename is not None:
        arguments = (*arguments, error.filename)
    stored: dict[str, Any] = {
        "classes": [_class_name(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        "args": [_shown(argument) for argument in error.args],
        "arguments": [_encode_part(serializer, argument) for argument in arguments],
        "attributes": {name: _encode_part(serializer, value) for name, value in vars(error).items()},
    }
    if isinstance(error, ExceptionGroup):
        stored["exceptions"] = [encode_error(serializer, member) for member in error.exceptions]
    return json.dumps(stored)


def decode_error(app: Any, serializer: str, text: str) -> Exception:
    """Build an exception of the first stored class that this process has, without importing or calling `__init__`.

    Calling the class with its `args` fails for many exceptions, and the task's `except` would then take another branch.
    """
    stored = json.loads(text)
    arguments = [decode_value(app, serializer, part) for part in stored["arguments"]]
    attributes = {name: decode_value(app, serializer, part) for name, part in stored["attributes"].items()}
    if "exceptions" in stored:
        arguments = [*arguments[:1], [decode_error(app, serializer, member) for member in stored["exceptions"]]]
    known = {_class_name(cls): cls for cls in _subclasses(Exception)}
    for cls in filter(None, map(known.get, stored["classes"])):
        with suppress(TypeError, ValueError, AttributeError):
            error = cls.__new__(cls, *arguments)
            error.args = error.args or tuple(arguments)
            vars(error).update(attributes)
            return error
    return Exception(*arguments)


def _class_name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _subclasses(cls: type[Exception]) -> Iterator[type[Exception]]:
    for subclass in cls.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def _encode_part(serializer: str, value: object) -> str:
    try:
        return encode_message({"args": [value], "kwargs": {}}, serializer, _MAX_PART_BYTES)
    except InvalidInputError:
        return encode_message({"args": [_shown(value)], "kwargs": {}}, serializer, 10 * _MAX_PART_BYTES)


def _shown(value: object) -> str:
    return (value if isinstance(value, str) else repr(value))[:_MAX_REPR_CHARS]
