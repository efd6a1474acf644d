"""Read a file of CloudEvents: JSON Lines, a single multi-line event, or a JSON array.

JSON Lines are streamed. The other formats are read into memory, up to a size limit.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, BinaryIO

from outbox_core.domain.errors import InvalidInputError
from outbox_core.sources.cloudevents import MAX_BODY_BYTES, parse, read_json
from outbox_core.sources.json_array import first_byte, read_array
from outbox_core.sources.lines import BYTE_ORDER_MARK, Line, raw_lines, tally

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.domain.limits import Limits
    from outbox_core.sources.lines import Checked


def check_file(stream: BinaryIO, limits: Limits, *, max_bytes: int = MAX_BODY_BYTES) -> Checked:
    """Validate a file without ingesting it. Return counts and the first errors."""
    return tally(read_file(stream, limits, max_bytes=max_bytes))


def read_file(stream: BinaryIO, limits: Limits, *, max_bytes: int = MAX_BODY_BYTES) -> Iterator[Line]:
    """Yield each CloudEvent or its error, in order, from the start of a seekable stream.

    A file that starts with `[` is a batch, numbered from 1. Otherwise each line is an event, unless the whole file is
    one multi-line JSON object.
    """
    start = first_byte(stream)
    if start == b"[":
        yield from read_array(stream, max_bytes, lambda number, raw: _line(number, f"event {number}", raw, limits))
    elif start == b"{" and (document := _multiline_document(stream, max_bytes)) is not None:
        yield _line(1, "the event", document, limits)
    else:
        stream.seek(0)
        for number, raw, size in raw_lines(stream, max_bytes):
            if size > max_bytes:
                message = f"line {number}: {size:,} bytes, the limit is {max_bytes:,}"
                yield Line(number, InvalidInputError(message))
            elif raw.strip():
                yield _line(number, f"line {number}", raw, limits)


def _multiline_document(stream: BinaryIO, max_bytes: int) -> object | None:
    """Parse a file that is a single multi-line JSON value. Return None for any other file."""
    raw = stream.read(max_bytes + 1).removeprefix(BYTE_ORDER_MARK)
    if len(raw) > max_bytes or b"\n" not in raw.strip():
        return None
    try:
        return parse(raw)
    except InvalidInputError:
        return None


def _line(number: int, location: str, value: object, limits: Limits) -> Line:
    try:
        return Line(number, read_json(parse(value) if isinstance(value, bytes) else value, limits))
    except InvalidInputError as error:
        return Line(number, InvalidInputError(f"{location}: {error}"))
