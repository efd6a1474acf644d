"""Read a page of tasks or events for a command, however far apart its matches are."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.cli.bulk import ctrl_c, progress_bar
from outbox_core.operations.paging import read_until_full, tasks_by_key

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.operations.events.model import EventPage, StoredEvent
    from outbox_core.operations.events.query import EventQuery
    from outbox_core.operations.paging import Filled, PageT, RowT
    from outbox_core.operations.tasks.model import TaskPage
    from outbox_core.operations.tasks.query import TaskQuery


class _Progress(NamedTuple):
    seen: int


def task_page(query: TaskQuery, after: str, limit: int, *, hidden: bool) -> TaskPage:
    """Read until there are `limit` tasks or no more. The page has `stopped_early` only after Ctrl-C."""
    filled = _with_progress(read_until_full(query.page, tasks_by_key, after=after, limit=limit), hidden=hidden)
    tasks = [*filled.rows.values()]
    return replace(filled.last, tasks=tasks, looked=filled.looked, stopped_early=filled.stopped_early)


def event_page(query: EventQuery, after: str, limit: int, *, hidden: bool) -> EventPage:
    """Like `task_page`, for events."""
    filled = _with_progress(read_until_full(query.page, _events_by_key, after=after, limit=limit), hidden=hidden)
    events = [*filled.rows.values()]
    return replace(filled.last, events=events, looked=filled.looked, stopped_early=filled.stopped_early)


def _events_by_key(page: EventPage) -> dict[str, StoredEvent]:
    return {f"{event.tenant_id}|{event.event_id}": event for event in page.events}


def _with_progress(reads: Iterator[Filled[PageT, RowT]], *, hidden: bool) -> Filled[PageT, RowT]:
    """Read to the end or until Ctrl-C. A progress bar appears if one read is not enough."""
    filled = next(reads)
    if filled.stopped_early:
        is_hidden = hidden or not sys.stderr.isatty()
        with ctrl_c() as stopping, progress_bar("search", lambda: None, hidden=is_hidden) as progress:
            while not stopping():
                progress(_Progress(filled.looked))
                filled = next(reads)
                if not filled.stopped_early:
                    break
    return filled
