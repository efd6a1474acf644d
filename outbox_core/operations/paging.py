"""Fill a page of a list whose reads stop early, because few of the stored rows match."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from outbox_core.operations.events.model import EventPage
    from outbox_core.operations.tasks.model import StoredTask, TaskPage
    from outbox_core.operations.tasks.workflow.listing import WorkflowPage


PageT = TypeVar("PageT", bound="TaskPage | WorkflowPage | EventPage")
RowT = TypeVar("RowT")


@dataclass(frozen=True, slots=True, kw_only=True)
class Filled(Generic[PageT, RowT]):
    """The rows of all reads so far, and the `last` read. It has `stopped_early` if it needs another read."""

    rows: Mapping[str, RowT]
    last: PageT
    reads: int
    looked: int
    stopped_early: bool


def tasks_by_key(page: TaskPage) -> dict[str, StoredTask]:
    """Return a page's tasks as `read_until_full` needs them."""
    return {task.effect_id: task for task in page.tasks}


def read_until_full(
    read: Callable[..., PageT], rows_of: Callable[[PageT], Mapping[str, RowT]], *, after: str, limit: int
) -> Iterator[Filled[PageT, RowT]]:
    """Call `read` with `after` and `limit` until there are `limit` rows or no more, and yield after each call.

    `rows_of` returns a read's rows by a key. A row that is read again keeps its first place.
    """
    rows: dict[str, RowT] = {}
    reads = looked = 0
    needs_more = True
    while needs_more:
        page = read(after=after, limit=limit - len(rows))
        for key, row in rows_of(page).items():
            rows.setdefault(key, row)
        after = page.next_after
        reads += 1
        looked += page.looked
        needs_more = page.stopped_early and len(rows) < limit
        yield Filled(rows=dict(rows), last=page, reads=reads, looked=looked, stopped_early=needs_more)
