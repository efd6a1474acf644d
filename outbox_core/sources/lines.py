"""Read input files line by line and summarize them before ingestion."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, BinaryIO

from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.event import NewEvent
from outbox_core.domain.forge_delivery import Delivery, Ignored

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

MAX_ERRORS = 20
BYTE_ORDER_MARK = b"\xef\xbb\xbf"
_SKIP_BYTES = 1024 * 1024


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
    deliveries, bad, ignored = 0, 0, Counter[str]()
    errors: list[InvalidInputError] = []
    for line in lines:
        match line.said:
            case Delivery() | NewEvent():
                deliveries += 1
            case Ignored(kind=kind):
                ignored[kind] += 1
            case InvalidInputError() as error:
                bad += 1
                errors += [error] if len(errors) < MAX_ERRORS or line.ends_reading else []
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
