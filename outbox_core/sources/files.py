"""Read and check files of events, as JSON Lines or as a JSON array.

A line of GitHub deliveries is `{"event": …, "delivery": …, "payload": {…}}`, or, with a signature,
`{"event": …, "delivery": …, "body": "<the body as text>", "signature": "sha256=…"}`. Empty lines are skipped.
"""

from __future__ import annotations

import re
from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, BinaryIO

from pydantic import BaseModel, ConfigDict, Field
from pydantic_core import from_json

from outbox_core.errors import InvalidInputError
from outbox_core.events.model import NewEvent
from outbox_core.sources.deliveries import Delivery, Ignored
from outbox_core.sources.github import MAX_BODY_BYTES, parse_json, read_verified, require_signature, require_size
from outbox_core.sources.github_payloads import validate

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


MAX_ERRORS = 20
BYTE_ORDER_MARK = b"\xef\xbb\xbf"
_SKIP_BYTES = 1024 * 1024

MAX_ARRAY_BYTES = 64 * 1024 * 1024
MAX_INVALID_ITEMS = 10_000
_HEAD_BYTES = 64 * 1024

# Each pattern skips strings and other content, and captures the next delimiter.
_SKIP_TO = rb'(?:[^"%s]++|"(?:[^"\\]++|\\.)*+")*+([%s])'
_NEXT_BRACKET = re.compile(_SKIP_TO % (rb"\[\]{}", rb"\[\]{}"))
_NEXT_BRACKET_OR_COMMA = re.compile(_SKIP_TO % (rb"\[\]{},", rb"\[\]{},"))

_FORM = 'a line is one JSON object: {"event": …, "delivery": …, "payload": {…}}'
_SIGNED_FORM = '{"event": …, "delivery": …, "body": "…", "signature": "sha256=…"}'
_QUOTED_BYTES = 1024 * 1024


@dataclass(frozen=True, slots=True)
class Line:
    """A numbered line or batch item: its parsed content or its error."""

    number: int
    said: Delivery | Ignored | NewEvent | InvalidInputError
    ends_reading: bool = False


@dataclass(frozen=True, slots=True)
class Checked:
    """Validation result: counts of events, ignored deliveries by type, and invalid lines.

    `errors` holds the first MAX_ERRORS and any that ended the reading; `bad` counts all of them.
    """

    deliveries: int
    ignored: Counter[str]
    bad: int
    errors: tuple[InvalidInputError, ...]


def tally(lines: Iterable[Line]) -> Checked:
    """Count the lines by result, keeping the first errors."""
    deliveries = bad = 0
    ignored = Counter[str]()
    errors: list[InvalidInputError] = []
    for line in lines:
        match line.said:
            case Delivery() | NewEvent():
                deliveries += 1
            case Ignored(kind=kind):
                ignored[kind] += 1
            case InvalidInputError() as error:
                bad += 1
                if len(errors) < MAX_ERRORS or line.ends_reading:
                    errors.append(error)
    return Checked(deliveries, ignored, bad, tuple(errors))


def raw_lines(stream: BinaryIO, longest: int) -> Iterator[tuple[int, bytes, int]]:
    """Yield (number, content, size) for each line from the stream's current position.

    Content is truncated to `longest` + 1 bytes; size is the full length.
    """
    number = 0
    while raw := stream.readline(longest + 1):
        number += 1
        size = len(raw)
        if size > longest:
            size += _skip_line(stream, raw)
        yield number, raw.removeprefix(BYTE_ORDER_MARK) if number == 1 else raw, size


def _skip_line(stream: BinaryIO, read: bytes) -> int:
    """Skip the rest of the line and return the number of bytes skipped."""
    skipped = 0
    while not read.endswith(b"\n") and (read := stream.readline(_SKIP_BYTES)):
        skipped += len(read)
    return skipped


def first_byte(stream: BinaryIO) -> bytes:
    """Return the next byte that is not white space, leaving the stream's position unchanged."""
    position = stream.tell()
    head = stream.read(_HEAD_BYTES)
    stream.seek(position)
    return head.removeprefix(BYTE_ORDER_MARK).lstrip()[:1]


def read_array(stream: BinaryIO, max_item_bytes: int, read: Callable[[int, bytes], Line]) -> Iterator[Line]:
    """Yield `read(number, item)` for each item. An error in the array itself is yielded last."""
    number = invalid = 0
    try:
        for number, item in enumerate(_items(stream, max_item_bytes), 1):
            line = read(number, item)
            yield line
            invalid += isinstance(line.said, InvalidInputError)
            if invalid == MAX_INVALID_ITEMS:
                problem = f"the batch has {invalid:,} invalid items; nothing after item {number:,} was read"
                yield Line(number + 1, InvalidInputError(problem), ends_reading=True)
                return
    except InvalidInputError as error:
        yield Line(number + 1, error, ends_reading=True)


def _items(stream: BinaryIO, max_item_bytes: int) -> Iterator[bytes]:
    """Split at top-level commas. The caller's JSON parser validates each item."""
    raw = stream.read(MAX_ARRAY_BYTES + 1)
    if len(raw) > MAX_ARRAY_BYTES:
        raise InvalidInputError(f"the batch is over {MAX_ARRAY_BYTES:,} bytes; write one event per line instead")
    first = start = position = raw.index(b"[") + 1
    depth = 0
    while found := (_NEXT_BRACKET if depth else _NEXT_BRACKET_OR_COMMA).match(raw, position):
        position = found.end()
        delimiter = found[1]
        if position - 1 - start > max_item_bytes:
            raise InvalidInputError(f"the batch: the item at byte {start:,} is over {max_item_bytes:,} bytes")
        if delimiter in b"[{":
            depth += 1
        elif depth:
            depth -= 1
        elif delimiter == b",":
            yield raw[start : position - 1]
            start = position
        elif delimiter == b"]" and not raw[position:].strip():
            last = raw[start : position - 1]
            if last.strip() or start != first:
                yield last
            return
        else:
            break
    raise InvalidInputError(f"the batch: not JSON: the array is incomplete or malformed after byte {start:,}")


class _Envelope(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)

    event: str = Field(min_length=1)
    delivery: str = Field(min_length=1)
    payload: Any = None
    body: str | None = None
    signature: str | None = None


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
        envelope = validate(_Envelope, parsed)
    except InvalidInputError as error:
        if isinstance(parsed, dict) and "specversion" in parsed:
            raise InvalidInputError("this is a CloudEvent; use --format cloudevents") from None
        raise InvalidInputError(f"{error}; {_FORM}") from None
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
