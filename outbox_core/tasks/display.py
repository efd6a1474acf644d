"""Show a stored call to an operator, without decoding anything but JSON."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping

ENCODED = "outbox_body"
"""The field of a stored call that holds the content type, encoding and Base64 data from another serializer."""


def read_message(message: object) -> dict[str, Any]:
    """Read a stored call for display. `argsrepr` and `kwargsrepr` replace the arguments, which they exist to hide."""
    try:
        request = dict(json.loads(str(message), object_hook=lambda value: value.get("__value__", value)))
    except (ValueError, TypeError, RecursionError):
        return {}
    encoded = request.pop(ENCODED, None)
    for name in ("args", "kwargs"):
        if f"{name}repr" in request:
            request[name] = request[f"{name}repr"]
        elif isinstance(encoded, list) and encoded:
            request[name] = f"(encoded as {encoded[0]})"
    return request


def with_hidden_arguments(effect: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a stored effect without the arguments that `argsrepr` or `kwargsrepr` hide."""
    request = read_message(effect.get("message"))
    if "argsrepr" in request or "kwargsrepr" in request:
        # With `result_extended`, a result also contains them.
        return {**effect, "message": json.dumps(request), **({"result": "(hidden)"} if "result" in effect else {})}
    return effect
