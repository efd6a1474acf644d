"""A file of GitHub deliveries, one JSON object per line or a JSON array of such objects.

A line is `{"event": …, "delivery": …, "payload": {…}}`, or, with a signature to verify,
`{"event": …, "delivery": …, "body": "<the body as text>", "signature": "sha256=…"}`. Empty lines are skipped.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, BinaryIO

from pydantic import BaseModel, ConfigDict, Field, ValidationError
from pydantic_core import from_json

from outbox_core.domain.errors import InvalidInputError
from outbox_core.sources.github import MAX_BODY_BYTES, parse_json, read_verified, require_signature, require_size
from outbox_core.sources.github_payloads import describe_error
from outbox_core.sources.json_array import first_byte, read_array
from outbox_core.sources.lines import Line, raw_lines, tally

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.domain.forge_delivery import Delivery, Ignored
    from outbox_core.sources.lines import Checked

_FORM = 'a line is one JSON object: {"event": …, "delivery": …, "payload": {…}}'
_SIGNED_FORM = '{"event": …, "delivery": …, "body": "…", "signature": "sha256=…"}'
_QUOTED_BYTES = 1024 * 1024


class _Envelope(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)

    event: str = Field(min_length=1)
    delivery: str = Field(min_length=1)
    payload: Any = None
    body: str | None = None
    signature: str | None = None


def check_lines(stream: BinaryIO, *, secret: str | None, max_bytes: int = MAX_BODY_BYTES) -> Checked:
    """Validate a file without ingesting it. Return counts and the first errors.

    To ingest it afterwards, rewind and call `read_lines`. Raises ConfigurationError for an empty secret.
    """
    return tally(read_lines(stream, secret=secret, max_bytes=max_bytes))


def read_lines(stream: BinaryIO, *, secret: str | None, max_bytes: int = MAX_BODY_BYTES) -> Iterator[Line]:
    """Yield each delivery or its error, in order, from the stream's current position.

    With a secret, every line needs `body` and `signature`. Raises ConfigurationError for an empty secret.
    """
    # Escaping a body as a JSON string makes it longer.
    max_line_bytes = 2 * max_bytes + _QUOTED_BYTES

    def read(unit: str, number: int, raw: bytes, size: int) -> Line:
        try:
            if size > max_line_bytes:
                require_size(size, max_bytes)
            return Line(number, _read(raw, secret, max_bytes))
        except InvalidInputError as error:
            return Line(number, InvalidInputError(f"{unit} {number}: {error}"))

    if stream.seekable() and first_byte(stream) == b"[":
        yield from read_array(stream, max_line_bytes, lambda number, raw: read("item", number, raw, len(raw)))
        return
    for number, raw, size in raw_lines(stream, max_line_bytes):
        if size > max_line_bytes or raw.strip():
            yield read("line", number, raw, size)


def _read(raw: bytes, secret: str | None, max_bytes: int) -> Delivery | Ignored:
    try:
        parsed = from_json(raw)
    except ValueError as error:
        raise InvalidInputError(f"not JSON: {error}; {_FORM}") from None
    try:
        envelope = _Envelope.model_validate(parsed)
    except ValidationError as error:
        if isinstance(parsed, dict) and "specversion" in parsed:
            raise InvalidInputError("this is a CloudEvent; use --format cloudevents") from None
        raise InvalidInputError(f"{describe_error(error)}; {_FORM}") from None
    if secret is not None and (envelope.body is None or envelope.signature is None):
        raise InvalidInputError(
            f"a secret is set, but this line lacks a body or signature: use {_SIGNED_FORM}, or unset the secret"
        )
    if envelope.body is not None:
        body = envelope.body.encode()
        require_size(len(body), max_bytes)
        if secret is not None:
            require_signature(envelope.signature, body, secret)
        return read_verified(envelope.event, envelope.delivery, parse_json(body))
    if "payload" not in envelope.model_fields_set:
        raise InvalidInputError(f"neither payload nor body; {_FORM}")
    require_size(len(raw), max_bytes)
    return read_verified(envelope.event, envelope.delivery, envelope.payload)
