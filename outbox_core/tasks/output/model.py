"""The items of a stream, the pages in which they are stored, and the protocols of their store.

A page's id is its stream's key and the offset of its first item. A writer inserts only at the end that it has seen on a
majority, so the unique id leaves no gap and no overlap, without a counter or a transaction.
"""

from __future__ import annotations

import json
from dataclasses import dataclass
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect

MAX_VALUE_BYTES = 64 * 1024
MAX_STREAM_BYTES = 16 * 1024 * 1024
MAX_PAGE_ITEMS = 500
_LEAST_ITEM_BYTES = 32
"""A shorter value counts as this long, which bounds the number of a stream's items."""

EMPTY = b'""'
"""The value that replaces a part's items if its new attempt writes none. It adds nothing to a reader's text."""


@dataclass(frozen=True, slots=True)
class OutputItem:
    """A value that a task has written with `self.output.write`."""

    offset: int
    """Its position in the stream, from 1. Pass it as `after` to continue with the next item."""
    value: Any
    task_id: str
    """The task that has written it."""
    step: str
    """The step in which it was written, or "" outside steps."""
    part: str
    """Identifies one step of one task, or the code between two of its steps."""
    is_first: bool
    """Whether it begins an attempt at its part, and so replaces the part's earlier items.

    If an attempt succeeds without writing, the outbox replaces the earlier items by one with the value "".
    """


@dataclass(frozen=True, slots=True)
class OutputPage:
    """What `Outbox.output_page` returns."""

    items: tuple[OutputItem, ...]
    has_ended: bool
    """Whether the call has ended, and no item follows these."""


class Entry(NamedTuple):
    """An item as it is buffered and stored. `data` is the value as JSON in UTF-8."""

    data: bytes
    step: str
    part: str
    is_first: bool

    @property
    def size(self) -> int:
        """The number of bytes that it counts for in its stream. One that only clears a part fits even in a full one."""
        only_clears = self.is_first and self.data == EMPTY
        return 0 if only_clears else max(len(self.data), _LEAST_ITEM_BYTES)


class Position(NamedTuple):
    """An offset in the stream with this key."""

    key: str
    offset: int


class End(NamedTuple):
    """The offset of a stream's next item, and the size of the items before it."""

    offset: int = 1
    size: int = 0


class Page(NamedTuple):
    """Consecutive items that one run has stored together. It has no entries once its task is erased."""

    start: Position
    end: End
    task_id: str
    writer: str
    """The token by which a run recognizes its own page, if the response to the insert was lost."""
    entries: Sequence[Entry]

    @property
    def next(self) -> Position:
        """Where the next page starts."""
        return Position(self.start.key, self.end.offset)

    def items(self, after: int) -> list[OutputItem]:
        """Decode the items after an offset."""
        return [
            OutputItem(offset, json.loads(entry.data), self.task_id, entry.step, entry.part, entry.is_first)
            for offset, entry in enumerate(self.entries, self.start.offset)
            if offset > after
        ]


class Progress(IntEnum):
    """How far a task or chord has come. Of several that precede a task, the one with the greatest value decides."""

    SUCCEEDED = 0
    FAILED = 1
    """It has failed or was cancelled."""
    UNFINISHED = 2


def progress_of(task: StoredEffect) -> Progress:
    """Return a task's progress. A replaced task has succeeded, because its replacement takes over the later steps."""
    if task.has_failed:
        return Progress.FAILED
    return Progress.SUCCEEDED if task.state == State.DONE else Progress.UNFINISHED


class Plan(NamedTuple):
    """A stored task or chord, with the ids of durable tasks that come `later` in its canvas, the nearest first."""

    tenant_id: str
    later: Sequence[str]
    progress: Progress
    queue: str
    """The stored queue of a task, or "" for a chord."""
