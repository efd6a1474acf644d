"""Fit a table to a terminal without breaking or cutting a word.

The first of these layouts that fits is used:

1. The whole table.
2. The table without the columns that are empty in every row.
3. The same, with long text wrapped inside its column.
4. Long columns move to labelled lines under their row, and a long first cell gets a line of its own.
5. One record for each row.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import zip_longest
from typing import TYPE_CHECKING

import click
from rich.cells import cell_len

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

_GAP = "  "
_INDENT = "  "
_SHORT = 20
"""The width of a timestamp. Text of this length is never wrapped or moved."""
_MAX_WRAPPED_LINES = 3
_PAIR = 2


@dataclass(frozen=True, slots=True, eq=False)
class Column:
    """A column's title and cells, and whether its text may wrap."""

    title: str
    cells: Sequence[str]
    folds: bool

    @property
    def width(self) -> int:
        """The width without wrapping."""
        return max(map(cell_len, (self.title, *self.cells)))

    @property
    def least_width(self) -> int:
        """The narrowest width at which the column is still readable."""
        if not self.folds or self.width <= _SHORT:
            return self.width
        return max(_SHORT, cell_len(self.title), *(cell_len(word) for cell in self.cells for word in cell.split()))


def fitted(columns: Sequence[Column], width: int) -> Iterable[str]:
    """Return the lines of a table. Only a line that holds a single word can be longer than `width`."""
    if _total(column.width for column in columns) > width:
        columns = [column for column in columns if any(column.cells)]
    if not columns:
        return []
    natural = [column.width for column in columns]
    if _total(natural) <= width:
        return _grid(columns, natural, width)
    if len(columns) == _PAIR:
        return _pairs(columns[0], columns[1], width)
    if widths := _wrapped_widths(columns, width):
        return _grid(columns, widths, width)
    return _with_lines_below(columns, width) or _records(columns, width)


def _total(widths: Iterable[int]) -> int:
    return sum(width + len(_GAP) for width in widths) - len(_GAP)


def _wrapped_widths(columns: Sequence[Column], width: int) -> list[int] | None:
    """Return widths at which every cell fits in a few lines, or None."""
    widths = [column.least_width for column in columns]
    if _total(widths) > width:
        return None
    missing = [column.width - least for column, least in zip(columns, widths, strict=True)]
    for _ in range(width - _total(widths)):
        index = missing.index(max(missing))
        missing[index] -= 1
        widths[index] += 1
    heights = (len(_wrap(cell, room)) for column, room in zip(columns, widths, strict=True) for cell in column.cells)
    return widths if max(heights) <= _MAX_WRAPPED_LINES else None


def _with_lines_below(columns: Sequence[Column], width: int) -> Iterable[str] | None:
    """Move long columns out of the table until the rest fits. Return None if it never does."""
    first, *kept = columns
    for column in sorted(kept, key=lambda column: (not column.folds, -column.width)):
        if column.width > _SHORT and _total(one.width for one in (first, *kept)) > width:
            kept.remove(column)
    widths = [column.width for column in kept]
    room = min(first.width, width - _total([0, *widths]))
    if room < max(1, cell_len(first.title)):
        return None
    return _grid([first, *kept], [room, *widths], width, [column for column in columns[1:] if column not in kept])


def _grid(columns: Sequence[Column], widths: Sequence[int], width: int, below: Sequence[Column] = ()) -> Iterator[str]:
    yield from _header(columns, widths)
    spills = columns[0].least_width > widths[0]
    for row in range(len(columns[0].cells)):
        cells = [column.cells[row] for column in columns]
        if below and row:
            yield ""
        if spills and cell_len(cells[0]) > widths[0]:
            yield from _wrap(cells[0], width)
            cells[0] = ""
        for parts in zip_longest(*map(_wrap, cells, widths), fillvalue=""):
            yield _line(parts, widths)
        for column in below:
            if column.cells[row]:
                label = _INDENT + _label(column)
                yield from _hanging(label, column.cells[row], cell_len(label) + 1, width)


def _pairs(names: Column, values: Column, width: int) -> Iterator[str]:
    """Lay out two columns. A long name or word takes its own line, and does not affect the other rows."""
    limit = max(width // 3, width - len(_GAP) - values.width)
    room = max((size for size in map(cell_len, (names.title, *names.cells)) if size <= limit), default=0)
    if _total([cell_len(names.title), cell_len(values.title)]) <= width and cell_len(names.title) <= room:
        yield from _header([names, values], [room, width - room - len(_GAP)])
    for name, value in zip(names.cells, values.cells, strict=True):
        yield from _hanging(name, value, room + len(_GAP), width)


def _records(columns: Sequence[Column], width: int) -> Iterator[str]:
    start = max(cell_len(_label(column)) for column in columns) + 1
    for row in range(len(columns[0].cells)):
        if row:
            yield ""
        for column in columns:
            if column.cells[row]:
                yield from _hanging(_label(column), column.cells[row], start, width)


def _label(column: Column) -> str:
    return f"{column.title}:" if column.title else ""


def _hanging(label: str, text: str, start: int, width: int) -> Iterator[str]:
    """Yield a label and its text, which begins at column `start`. A word that does not fit there moves left."""
    lines = _wrap(text, width - start)
    if cell_len(label) < start and start + cell_len(lines[0]) <= width:
        yield _padded(label, start) + lines.pop(0)
    elif label:
        yield from [label] if cell_len(label) <= width else _wrap(label, width)
    for line in filter(None, lines):
        indent = next((size for size in (start, 2 * len(_INDENT)) if size + cell_len(line) <= width), 0)
        yield " " * indent + line


def _header(columns: Sequence[Column], widths: Sequence[int]) -> Iterator[str]:
    if any(column.title for column in columns):
        yield click.style(_line([column.title for column in columns], widths), bold=True)
        yield "─" * _total(widths)


def _line(cells: Iterable[str], widths: Sequence[int]) -> str:
    return _GAP.join(map(_padded, cells, widths)).rstrip()


def _padded(text: str, width: int) -> str:
    return text + " " * (width - cell_len(text))


def _wrap(text: str, width: int) -> list[str]:
    """Wrap at spaces only. Unlike `textwrap`, this counts wide characters as two columns."""
    lines: list[str] = []
    for word in text.split():
        if lines and cell_len(f"{lines[-1]} {word}") <= width:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return lines or [""]
