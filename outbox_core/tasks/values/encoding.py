"""Encode the values of steps, so that a later run sees what the first one saw."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from celery.result import AsyncResult, GroupResult, result_from_tuple

from outbox_core.common.limits import EVENT_BYTES_CEILING, Limits
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.results import bind_to_tenants, bound_tenants
from outbox_core.tasks.serialization import decode_message, encode_call, encode_message, require_shallow, require_size
from outbox_core.tasks.values.plain import has_own, is_own, to_plain

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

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


def encode_value(app: Any, serializer: str, what: str, value: object) -> str:
    """Encode the value of `what`, such as an undo, as the task's arguments are. Raises InvalidInputError."""
    try:
        require_shallow([value])
        text = _encoded(serializer, value, {})
        require_size(len(text), _max_bytes(app), "its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"{what}: {error}") from None
    return text


def encode_result(app: Any, serializer: str, step: StoredStep, value: object, typed: Mapping[str, Any] | None) -> str:
    """Like `encode_value`, for what a step's function has returned. `typed` has the notes of its `result_type`.

    The outbox's own objects are stored with their types, and have more room, because the task did not choose them.
    """
    notes = {TYPED: typed} if typed else {}
    max_bytes = _max_bytes(app)
    try:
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
        if len(text) > max_bytes:  # Notes do not count.
            require_size(len(_encoded(serializer, value, {})), max_bytes, "its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: {error}") from None
    return text


def _max_bytes(app: Any) -> int:
    return (app.outbox.runtime.limits if hasattr(app, "outbox") else Limits()).max_event_bytes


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
    app: Any, serializer: str, step: StoredStep, value: object, tenant_id: str, **notes: object
) -> Encoded:
    """Like `encode_value`, for the result of `step.call`, which may be as large as any result that is passed on."""
    limits = app.outbox.runtime.limits
    try:
        require_shallow([value])
        return encode_call({"args": [value], "kwargs": notes}, serializer, limits, tenant_id, "its result")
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
