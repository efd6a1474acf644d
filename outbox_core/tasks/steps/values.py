"""Encode the values of steps, so that a later run sees what the first one saw."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from celery.result import AsyncResult, GroupResult, result_from_tuple

from outbox_core.common.limits import Limits
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.results import bind_to_tenants, bound_tenants
from outbox_core.tasks.serialization import decode_message, encode_call, encode_message, require_shallow

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.model.chunks import Encoded
    from outbox_core.engine.workflows.steps import StoredStep


_RESULT = "__celery_result__"
_HAS_RESULTS = "has_results"
_TENANTS = "tenants"
"""The note that has `bound_tenants` for each result in a value, in order."""


def encode_value(app: Any, serializer: str, what: str, value: object) -> str:
    """Encode the value of `what`, such as a step, as the task's arguments are. Raises InvalidInputError."""
    max_bytes = (app.outbox.runtime.limits if hasattr(app, "outbox") else Limits()).max_event_bytes
    try:
        require_shallow([value])
        try:
            return encode_message({"args": [value], "kwargs": {}}, serializer, max_bytes, what="its result")
        except InvalidInputError:
            tenants: list[dict[str, str]] = []
            with suppress(RecursionError, AttributeError):  # A cycle, or a `ResultSet` in a group, fails again below.
                value = _without_results(value, tenants)
            message = {"args": [value], "kwargs": {_HAS_RESULTS: True, **({_TENANTS: tenants} if any(tenants) else {})}}
            return encode_message(message, serializer, max_bytes, what="its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"{what}: {error}") from None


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
