"""Read the message of a stored call for display, without using any serializer other than JSON."""

from __future__ import annotations

import json
from base64 import b64decode
from contextlib import suppress
from typing import Any
from uuid import UUID

from outbox_core.engine.model.chunks import LARGE, without_moved

ENCODED = "outbox_body"
"""The field of a stored call that holds the content type, encoding and Base64 data from another serializer."""


def read_message(message: object) -> dict[str, Any]:
    """Return the fields of a stored call's message, or an empty dict if it cannot be read.

    If the sender gave `argsrepr` or `kwargsrepr`, they replace the arguments, because their purpose is to hide them.
    """
    try:
        request = dict(json.loads(str(message), object_hook=_plain_value))
        if LARGE in request:
            request = without_moved(request)
    except (ValueError, TypeError, KeyError, RecursionError):
        return {}
    encoded = request.pop(ENCODED, None)
    if isinstance(encoded, list) and encoded:
        request |= _encoded_arguments(encoded)
    for name in ("args", "kwargs"):
        if f"{name}repr" in request:
            request[name] = request[f"{name}repr"]
    return request


def may_have_error_links(message: object) -> bool:
    """Return False if a stored call certainly has no error links. It is cheaper than decoding the message."""
    return isinstance(message, str) and ('"errbacks"' in message or ENCODED in message)


def _encoded_arguments(encoded: list[Any]) -> dict[str, Any]:
    """Return the arguments that another serializer has written if they are JSON, and otherwise placeholders."""
    with suppress(ValueError, TypeError, IndexError, RecursionError):
        args, kwargs, _ = json.loads(b64decode(encoded[2]), object_hook=_plain_value)
        if isinstance(args, list) and isinstance(kwargs, dict):
            return {"args": args, "kwargs": kwargs}
    return dict.fromkeys(("args", "kwargs"), f"(encoded as {encoded[0]})")


def _plain_value(value: dict[str, Any]) -> object:
    """Return the content of a value that kombu has marked with its type."""
    content = value.get("__value__", value)
    if value.get("__type__") == "uuid" and isinstance(content, dict):
        with suppress(ValueError):
            return str(UUID(str(content.get("hex"))))
    return content
