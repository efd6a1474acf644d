"""Encode the values of steps, so that a later run sees what the first one saw."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import Limits
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.serialization import decode_message, encode_call, encode_message, require_shallow

if TYPE_CHECKING:
    from outbox_core.engine.model.chunks import Encoded
    from outbox_core.engine.workflows.steps import StoredStep


def encode_value(app: Any, serializer: str, step: StoredStep, value: object) -> str:
    """Encode a step's value as the task's arguments are. Raises InvalidInputError."""
    max_bytes = (app.outbox.runtime.limits if hasattr(app, "outbox") else Limits()).max_event_bytes
    try:
        require_shallow([value])
        return encode_message({"args": [value], "kwargs": {}}, serializer, max_bytes, what="its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: {error}") from None


def encode_call_result(app: Any, serializer: str, step: StoredStep, value: object, tenant_id: str) -> Encoded:
    """Like `encode_value`, for the result of `step.call`, which may be as large as any result that is passed on."""
    limits = app.outbox.runtime.limits
    try:
        require_shallow([value])
        return encode_call({"args": [value], "kwargs": {}}, serializer, limits, tenant_id, "its result")
    except InvalidInputError as error:
        raise InvalidInputError(f"step {step.label!r}: {error}") from None


def decode_value(app: Any, serializer: str, text: str) -> Any:
    """Decode a step's value."""
    return decode_message(text, app, serializer)["args"][0]
