"""Read a file that is a JSON array one item at a time. Parsing it whole can take 25 times its size in memory."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, BinaryIO

from outbox_core.domain.errors import InvalidInputError
from outbox_core.sources.lines import BYTE_ORDER_MARK, Line

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

MAX_ARRAY_BYTES = 64 * 1024 * 1024
MAX_INVALID_ITEMS = 10_000
_HEAD_BYTES = 64 * 1024

# Each pattern skips strings and other content, and captures the next delimiter.
_SKIP_TO = rb'(?:[^"%s]++|"(?:[^"\\]++|\\.)*+")*+([%s])'
_NEXT_BRACKET = re.compile(_SKIP_TO % (rb"\[\]{}", rb"\[\]{}"))
_NEXT_BRACKET_OR_COMMA = re.compile(_SKIP_TO % (rb"\[\]{},", rb"\[\]{},"))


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
        position, delimiter = found.end(), found[1]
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
            if (last := raw[start : position - 1]).strip() or start != first:
                yield last
            return
        else:
            break
    raise InvalidInputError(f"the batch: not JSON: the array is incomplete or malformed after byte {start:,}")
