"""Find the few tasks of a tenant, name or tag without looking for them among all the others."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.tasks.scan import TaskPosition, TaskScan
from outbox_core.tasks.started import MAX_CLAIMED
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.operations.tasks.store.search import MongoSearch

_SIZES = (60, 1_000, 10_000)
"""Both ways to find the tasks are tried with these numbers of index keys, until one reaches its end."""

_TAG_SAMPLE = 1_000
"""The index keys that are read for each of several tags, to find the rarest."""

_CLAIMS_FOR_TAG_PAGE = 25
"""With this many claims, a tag's page shows prefetched calls as running. They start or are released within a second."""

_RECENT = timedelta(seconds=10)
"""A task that changes while the candidates are read can be missed, so a change still scans the latest ones."""


class Narrowed(NamedTuple):
    """A part of a scan, and the only tasks in it that can match. The scan continues `after` it, unless that is None."""

    scan: TaskScan
    candidates: Sequence[TaskPosition]
    after: TaskPosition | None

    def batches(self, size: int) -> Iterator[tuple[TaskScan, TaskPosition | None]]:
        """Yield scans of `size` candidates, each with the position after which reading continues."""
        for start in range(0, len(self.candidates), size):
            batch = self.candidates[start : start + size]
            after = batch[-1] if start + size < len(self.candidates) else self.after
            yield replace(self.scan, candidates=tuple(one.effect_id for one in batch)), after


def narrow(search: MongoSearch, scan: TaskScan, most: int) -> Narrowed | None:
    """Return a scan's candidates, or None if they are not fewer than `most` and than the tasks that it would read."""
    if not scan.states or scan.among is not None or scan.tags or not (scan.tenant_id or scan.is_by_name):
        return None
    after = None
    recent = scan.now - _RECENT
    if scan.oldest_first and (scan.until is None or scan.until > recent):
        scan = replace(scan, until=recent)
        after = TaskPosition(recent)
    for size in _SIZES:
        if size > most or search.extent(scan, size).last is None:
            break
        candidates = search.candidates(scan, size)
        if candidates is not None:
            return Narrowed(scan, candidates, after)
    return None


def with_rarest_tag_first(search: MongoSearch, scan: TaskScan) -> TaskScan:
    """Return the scan with its tags in the order in which they are cheapest to look up."""

    def frequency(entry: str) -> tuple[int, datetime]:
        size, oldest = search.extent(replace(scan, tags=(entry,)), _TAG_SAMPLE)
        return size, oldest or scan.now

    return replace(scan, tags=tuple(sorted(scan.tags, key=frequency))) if len(scan.tags) > 1 else scan


def in_page_order(scan: TaskScan) -> TaskScan:
    """Return the scan, ordered by due time if it lists all of a tag's waiting or scheduled tasks.

    A scheduled task becomes a waiting one without a write, so no index has either kind alone in the order of changes.
    """
    is_told_by_time = scan.states in {(TaskState.WAITING,), (TaskState.SCHEDULED,)} and not scan.blocked
    has_times = scan.since is not None or scan.until is not None
    return replace(scan, by_due_time=bool(scan.tags) and is_told_by_time and not has_times)


def started_among(search: MongoSearch, scan: TaskScan, *, is_page: bool) -> frozenset[str] | None:
    """Return a scan's `started`. That takes the claims of all workers, of which a tag's page reads only a few."""
    if TaskState.RUNNING not in scan.states and TaskState.WAITING not in scan.states:
        return None
    return search.started(scan.now, _CLAIMS_FOR_TAG_PAGE if is_page and scan.tags else MAX_CLAIMED)


def first_tasks(search: MongoSearch, scan: TaskScan, limit: int) -> Sequence[StoredEffect]:
    """Return the first matches of a scan. If they are few, other tasks' backlogs are not read."""
    narrowed = narrow(search, scan, max(_SIZES))
    if narrowed is None:
        return search.tasks(scan, limit)
    scans = [batch for batch, _ in narrowed.batches(limit)]
    if narrowed.after is not None:
        scans.append(replace(scan, after=narrowed.after))
    return list(islice((task for one in scans for task in search.tasks(one, limit)), limit))
