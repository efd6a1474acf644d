"""Fill a page of a list whose reads stop early, because few of the stored tasks match.

A request reads for a limited time. The page's script then asks for the rest, so a search ends when its page is closed.
"""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

from outbox_core.flower.base import ROWS
from outbox_core.operations.paging import read_until_full

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.flower.base import Page
    from outbox_core.operations.paging import PageT

_SEARCH_S = 1.5

_Row = TypeVar("_Row")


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
    page: Page, read: Callable[..., PageT], rows_of: Callable[[PageT], Mapping[str, _Row]]
) -> Listing[_Row]:
    """Call `read` with `after` and `limit` until the page is full, the list has ended or the time is up."""
    deadline = time.monotonic() + _SEARCH_S
    earlier = min(max(page.number("shown", 0), 0), ROWS - 1)
    reads = read_until_full(read, rows_of, after=page.given("after"), limit=ROWS - earlier)
    filled = next(one for one in reads if not one.stopped_early or time.monotonic() >= deadline)
    return Listing(
        rows=filled.rows,
        next_after=filled.last.next_after,
        shown=earlier + len(filled.rows),
        looked=page.number("looked", 0) + filled.looked,
        stopped_early=filled.stopped_early,
        is_costly=filled.stopped_early or filled.reads > 1,
    )
