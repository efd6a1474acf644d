"""Read a page of tasks for `outbox tasks list`, however far apart its matches are."""

from __future__ import annotations

import sys
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.cli.bulk import ctrl_c, progress_bar

if TYPE_CHECKING:
    from outbox_core.operations.tasks.model import TaskPage
    from outbox_core.operations.tasks.query import TaskQuery


class _Progress(NamedTuple):
    seen: int


def fill_page(query: TaskQuery, after: str, limit: int, *, hidden: bool) -> TaskPage:
    """Read until there are `limit` tasks or no more. The page has `stopped_early` only after Ctrl-C."""
    page = query.page(after=after, limit=limit)
    if _needs_more(page, limit):
        is_hidden = hidden or not sys.stderr.isatty()
        with ctrl_c() as stopping, progress_bar("search", lambda: None, hidden=is_hidden) as progress:
            while _needs_more(page, limit) and not stopping():
                progress(_Progress(page.looked))
                more = query.page(after=page.next_after, limit=limit - len(page.tasks))
                page = replace(more, tasks=[*page.tasks, *more.tasks], looked=page.looked + more.looked)
    return replace(page, stopped_early=_needs_more(page, limit))


def _needs_more(page: TaskPage, limit: int) -> bool:
    return page.stopped_early and len(page.tasks) < limit
