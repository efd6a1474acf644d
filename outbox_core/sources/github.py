"""Verify and parse GitHub webhook requests. No I/O."""

from __future__ import annotations

import hashlib
import hmac
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

from pydantic_core import from_json

from outbox_core.common.ids import fitting_id
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.events.model import CARD_KINDS, COMMENT_KINDS, ITEM_KINDS
from outbox_core.sources.deliveries import CONCERNS_NO_CARD, Delivery, Ignored, named_headers
from outbox_core.sources.github_payloads import read_item, read_payload

if TYPE_CHECKING:
    from collections.abc import Mapping

MAX_BODY_BYTES = 10 * 1024 * 1024
"""Default maximum body size.

GitHub sends up to 25 MB, but only for pushes and new branches, which are ignored. Issue and pull request payloads are
about 30 KB, and under 2 MB with the longest bodies and 100 labels. Parsing needs about ten times the body size, so this
also limits memory per request.
"""

MAX_DELIVERY_ID_CHARS = 200
_SIGNATURE_PREFIX = "sha256="


def read_delivery(
    headers: Mapping[str, str], raw: bytes, *, secret: str | None, max_bytes: int = MAX_BODY_BYTES
) -> Delivery | Ignored:
    """Parse a delivery, or return Ignored if its type produces no event.

    Args:
        headers: the request's headers; names are case-insensitive.
        raw: the unmodified body, which the signature covers.
        secret: the webhook's secret; None accepts unsigned deliveries.
        max_bytes: the maximum body size.

    Raises:
        InvalidInputError: the body is too large, has an invalid signature, is not a JSON object or lacks a field.
        ConfigurationError: the secret is empty, so anyone could forge a signature.
    """
    by_name = named_headers(headers, raw)
    require_size(len(raw), max_bytes)
    if secret is not None:
        require_signature(by_name.get("x-hub-signature-256"), raw, secret)
    kind = _required(by_name, "X-GitHub-Event")
    delivery = _required(by_name, "X-GitHub-Delivery")
    return read_verified(kind, delivery, parse_json(raw))


def read_verified(kind: str, delivery: str, payload: object) -> Delivery | Ignored:
    """Convert a parsed payload whose size and signature have been verified.

    Raises InvalidInputError as `read_delivery` does.
    """
    if len(delivery) > MAX_DELIVERY_ID_CHARS:
        raise InvalidInputError(f"the delivery id is longer than {MAX_DELIVERY_ID_CHARS} characters")
    event_id = fitting_id(delivery)
    if not isinstance(payload, dict):
        raise InvalidInputError(f"the payload is {_json_name(payload)}; GitHub sends a JSON object")
    subject_key = CARD_KINDS.get(kind) or COMMENT_KINDS.get(kind)
    if subject_key is None and kind not in ITEM_KINDS:
        return Ignored(event_id=event_id, kind=kind[:80].encode(errors="replace").decode(), reason=CONCERNS_NO_CARD)
    try:
        if subject_key is None:
            parsed = read_item(event_id, kind, payload)
        else:
            parsed = read_payload(event_id, kind, subject_key, payload)
    except InvalidInputError as error:
        raise InvalidInputError(f"invalid {kind} delivery: {error}") from None
    if event_id == delivery:
        return parsed
    # A header may contain a lone surrogate, which cannot be stored.
    return replace(parsed, data={**parsed.data, "delivery": delivery.encode(errors="replace").decode()})


def parse_json(raw: bytes) -> object:
    """Parse a body in either of GitHub's content types: JSON, or a form with the JSON in `payload`."""
    if raw.startswith(b"payload="):
        raw = unquote_to_bytes(raw.removeprefix(b"payload=").partition(b"&")[0].replace(b"+", b" "))
    try:
        return from_json(raw)
    except ValueError as error:
        raise InvalidInputError(f"the body is not JSON: {error}") from None


def require_size(size: int, max_bytes: int) -> None:
    """Raise InvalidInputError if a body is larger than `max_bytes`."""
    if size > max_bytes:
        raise InvalidInputError(
            f"the body is {size:,} bytes, the limit is {max_bytes:,}; "
            "in the webhook's settings, choose only issues, pull requests, their comments and project items"
        )


def require_signature(signature: str | None, raw: bytes, secret: str) -> None:
    """Raise InvalidInputError unless the signature matches the body. Compares in constant time."""
    if not secret:
        raise ConfigurationError("the webhook secret is empty; use the secret configured on GitHub, or leave it unset")
    if not signature:
        raise InvalidInputError("no X-Hub-Signature-256; set the same secret in the webhook's settings")
    expected = _SIGNATURE_PREFIX + hmac.new(secret.encode(errors="surrogateescape"), raw, hashlib.sha256).hexdigest()
    if not hmac.compare_digest(expected.encode(), signature.encode(errors="replace")):
        raise InvalidInputError("the signature does not match the body; check that both sides have the same secret")


def _required(headers: Mapping[str, str], name: str) -> str:
    value = headers.get(name.lower(), "")
    if not value:
        raise InvalidInputError(f"the header {name} is missing; pass GitHub's headers unchanged")
    return value


def _json_name(value: Any) -> str:  # noqa: ANN401 - any JSON value
    match value:
        case None:
            return "null"
        case bool():
            return "a boolean"
        case int() | float():
            return "a number"
        case str():
            return "a string"
        case _:
            return "an array"
