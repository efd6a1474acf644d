"""Validate the headers and body passed in by a web framework."""

from __future__ import annotations

from outbox_core.domain.errors import InvalidInputError


def named_headers(headers: object, body: object) -> dict[str, str]:
    """Return the headers with lower-case names. Raises InvalidInputError if either argument has the wrong type.

    Bytes (as in ASGI) and lists of pairs are rejected here, to avoid a misleading error about a missing header.
    """
    items = getattr(headers, "items", None)  # The header classes of Flask and http.server are not Mappings.
    if not callable(items):
        raise InvalidInputError(f"headers: expected a mapping of strings, not a {type(headers).__name__}")
    if not isinstance(body, bytes):
        raise InvalidInputError(f"body: expected the raw bytes, not a {type(body).__name__}")
    named: dict[str, str] = {}
    for name, value in items():
        if not isinstance(name, str) or not isinstance(value, str):
            raise InvalidInputError(f"headers: {name!r:.60} is {value!r:.20}; decode names and values to str")
        named[name.lower()] = value
    return named
