"""Fill a page of a list whose reads stop early, because few of the stored tasks match.

A request reads for a limited time. The page's script then asks for the rest, so a search ends when its page is closed.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

from outbox_core.flower.base import ROWS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.flower.base import Page
    from outbox_core.operations.tasks.model import TaskPage
    from outbox_core.operations.tasks.workflow.listing import WorkflowPage

_SEARCH_S = 1.5

_Row = TypeVar("_Row")
_Read = TypeVar("_Read", "TaskPage", "WorkflowPage")


@dataclass(frozen=True, slots=True, kw_only=True)
class Listing(Generic[_Row]):
    """The rows of a request, by a key that is the same in each request.

    `shown` and `looked` count the rows and the examined tasks of the whole page, including its earlier requests.
    It `is_costly` if it took several reads, and is then not reloaded automatically.
    """

    rows: Mapping[str, _Row]
    next_after: str
    shown: int
    looked: int
    stopped_early: bool
    is_costly: bool


def read_listing(
    page: Page, read: Callable[..., _Read], rows_of: Callable[[_Read], Mapping[str, _Row]]
) -> Listing[_Row]:
    """Call `read` with `after` and `limit` until the page is full, the list has ended or the time is up."""
    deadline = time.monotonic() + _SEARCH_S
    earlier = min(max(page.number("shown", 0), 0), ROWS - 1)
    looked = page.number("looked", 0)
    after = page.given("after")
    rows: dict[str, _Row] = {}
    is_costly = False
    while True:
        part = read(after=after, limit=ROWS - earlier - len(rows))
        for key, row in rows_of(part).items():
            rows.setdefault(key, row)
        after = part.next_after
        looked += part.looked
        shown = earlier + len(rows)
        stopped_early = part.stopped_early and shown < ROWS
        is_costly = is_costly or stopped_early
        if not stopped_early or time.monotonic() >= deadline:
            break
    return Listing(
        rows=rows, next_after=after, shown=shown, looked=looked, stopped_early=stopped_early, is_costly=is_costly
    )
