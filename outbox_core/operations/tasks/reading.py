"""Read and count the tasks that match a scan, with commands of bounded size.

The few tasks of a tenant, name, tag or state are found without looking for them among all the others.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from outbox_core.common.scanning import note_scanned
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.states import LIVE, State
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.lookup import rows_by_id, with_calls, with_event_arguments
from outbox_core.operations.tasks.model import is_stopped
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.scan import TaskPosition, TaskScan
from outbox_core.tasks.states import MAX_CLAIMED, TaskState, task_state
from outbox_core.tasks.store.scan_codec import passes_over_suspended

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.operations.tasks.searching import ArgumentSearch
    from outbox_core.subscriptions.runtime import Runtime

FIRST_READ_SIZE = 1_000
MAX_READ_SIZE = 10_000
"""Tasks that one command examines."""

_T = TypeVar("_T")
SEARCHED_ROWS = 500
MILLISECOND = timedelta(milliseconds=1)
_DESPITE_REVOCATION = (State.CLAIMED, State.FAILED)

_SIZES = (60, 1_000, 10_000)
"""Both ways to find the tasks are tried with these numbers of index keys, until one reaches its end."""

_TAG_SAMPLE = 1_000
"""The index keys that are read for each of several tags, to find the rarest."""

_CLAIMS_FOR_TAG_PAGE = 25
"""With this many claims, a tag's page shows prefetched calls as running. They start or are released within a second."""

_RECENT = timedelta(seconds=10)
"""A task that changes while the candidates are read can be missed, so a change still scans the latest ones."""


class Read(NamedTuple):
    """What one command found. `after` is where the next one starts, or None at the end."""

    rows: Sequence[StoredEffect]
    looked: int
    after: TaskPosition | None


@dataclass(frozen=True, slots=True)
class TaskReader:
    """Reads the matches of scans. `ids` are effect ids. If there are any, most terms of a scan are not used."""

    store: Store
    runtime: Runtime
    search: ArgumentSearch | None
    ids: Sequence[str]

    def with_searched_id(self, scan: TaskScan) -> Sequence[StoredEffect]:
        """Return the tasks whose id was searched for. They precede the first page, and the scan leaves them out."""
        if self.search is None or not self.search.task_id or scan.after is not None or not scan.states:
            return ()
        return self.store.part(MongoSearch).tasks_with_id(replace(scan, patterns=()), self.search.task_id)

    def count(self, scan: TaskScan) -> int:
        """Count the matches."""
        if self.ids or self.search:
            return sum(map(len, self.pages(scan, SEARCHED_ROWS)))
        if scan.is_by_error and scan.error:
            return self.store.part(MongoSearch).count_tasks(scan)
        search = self.store.part(MongoSearch)
        return sum(search.count_tasks(part) for part in self._bounded(scan))

    def outlines(self, scan: TaskScan) -> Iterator[StoredEffect]:
        """Yield the matches, with at least the fields of `MongoSearch.outlines`. One that changes may be repeated."""
        if self.ids or self.search:
            return chain.from_iterable(self.pages(scan, SEARCHED_ROWS))
        return chain.from_iterable(map(self.store.part(MongoSearch).outlines, self._bounded(scan)))

    def _bounded(self, scan: TaskScan) -> Iterator[TaskScan]:
        """Yield consecutive parts of a scan, each of which one command can examine."""
        search = self.store.part(MongoSearch)
        if narrowed := narrow(search, scan, MAX_READ_SIZE):
            yield from (batch for batch, _after in narrowed.batches(MAX_READ_SIZE))
            if narrowed.after is None:
                return
            scan = replace(scan, after=narrowed.after)
        while scan.states:
            size, last = search.extent(scan, MAX_READ_SIZE)
            yield _ending_at(scan, last)
            note_scanned(size, "tasks", last)
            if last is None:
                break
            scan = replace(scan, after=TaskPosition(last))

    def pages(self, scan: TaskScan, size: int) -> Iterator[Sequence[StoredEffect]]:
        """Yield the matches, and an empty page after each command that found none."""
        if with_id := self.with_searched_id(scan):
            yield with_id
        for read in self.reads(scan, size, to_end=True):
            note_scanned(read.looked, "tasks", read.after.at if read.after else None)
            for start in range(0, max(len(read.rows), 1), size):
                yield read.rows[start : start + size]

    def reads(self, scan: TaskScan, limit: int, *, to_end: bool = False) -> Iterator[Read]:
        """With `to_end`, the caller takes every match, so reads are retried and more candidates are worth reading."""

        def call(read: Callable[..., _T], *args: object) -> _T:
            return with_retries(self.runtime, partial(read, *args)) if to_end else read(*args)

        search = self.store.part(MongoSearch)

        def read_candidates(narrowed: Narrowed) -> Iterator[Read]:
            if not narrowed.candidates:
                yield Read((), 0, narrowed.after)
            for batch, after in narrowed.batches(limit):
                rows = call(search.tasks, batch, limit)
                yield Read(call(self._matching, rows), len(rows), after)

        most = MAX_READ_SIZE if to_end else FIRST_READ_SIZE
        if not self.ids and (narrowed := call(narrow, search, scan, most)):
            yield from read_candidates(narrowed)
            if narrowed.after is None:
                return
            scan = replace(scan, after=narrowed.after)
        # Nearly all tasks in the index of a tag match, so little more than a page of it is examined at first.
        size = limit + limit // 2 if scan.tags else FIRST_READ_SIZE
        while scan.states:
            read = call(self._by_id, scan) if self.ids else call(self._read, scan, size, limit)
            yield read
            if read.after is None:
                return
            scan = replace(scan, after=read.after)
            if size == FIRST_READ_SIZE and not (to_end or read.after.effect_id):  # It has found too few.
                if passes_over_suspended(scan) and (narrowed := narrow(search, scan, MAX_READ_SIZE)):
                    yield from read_candidates(narrowed)
                    return
                scan = replace(scan, blocked_ids=search.blocked_ids(scan, FIRST_READ_SIZE))
            size = size if read.after.effect_id else min(4 * size, MAX_READ_SIZE)

    def _read(self, scan: TaskScan, size: int, limit: int) -> Read:
        """Examine the next `size` tasks, or stop at the last match that was asked for."""
        search = self.store.part(MongoSearch)
        most = max(limit, SEARCHED_ROWS) if self.search else limit
        extent = search.extent(scan, size)
        rows = search.tasks(_ending_at(scan, extent.last), most)
        found = self._matching(rows)
        if len(rows) == most:
            return Read(found, len(rows), scan.position_of(rows[-1]))
        return Read(found, extent.size, None if extent.last is None else TaskPosition(extent.last))

    def _matching(self, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
        """Apply the search, and leave out each match whose call is among the rows."""
        call_keys = {row.effect_id for row in rows if row.is_task}
        found = [row for row in rows if not (row.is_match and row.call_key in call_keys)]
        if words := self.search:
            found = with_event_arguments(self.store, found)
            found = [row for row in found if words.matches(row) and (row.kind, row.task_id) != (TASK, words.task_id)]
        return found

    def _by_id(self, scan: TaskScan) -> Read:
        stored = [row.with_subscribed(scan.subscribed) for row in rows_by_id(self.store, self.ids)]
        if TASK in scan.kinds:
            stored = with_calls(self.store, stored)
        rows = [row.with_started(scan.started) for row in stored if scan.has_kind_of(row)]
        found = [row for row in rows if _is_selected(scan, row)]
        return Read(found, len(rows), None)


def _is_selected(scan: TaskScan, task: StoredEffect) -> bool:
    """Apply the terms of a scan that also hold for a task which was asked for by its id."""
    # A task that a canvas continues can be cancelled by its id, like one that waits for a call.
    counts_as_suspended = task.is_continued and TaskState.SUSPENDED in scan.states
    is_tried_again = scan.with_held and task.state in LIVE and task.open_wait is not None and task.open_wait.held_at
    if task_state(task, scan.now) not in scan.states and not (counts_as_suspended or is_tried_again):
        return False
    may_resume = task.version and not task.undone_by and (task.state in _DESPITE_REVOCATION or not task.is_revoked)
    if (task.is_erased and not scan.with_erased) or (scan.only_started and not may_resume):
        return False
    if scan.blocked and task.state != State.BLOCKED:
        return False
    latest_failure = scan.called_before - MILLISECOND if scan.called_before else scan.until
    failed_at = task.updated_at if task.state == State.FAILED else None
    if latest_failure and failed_at and failed_at > latest_failure:
        return False
    may_accept = task.open_wait or is_stopped(task) or (task.version and task.state != State.CLAIMED)
    if scan.or_started and task.is_unfinished and may_accept:
        return True
    return not scan.delayed or (task.state == State.PENDING and task.is_later_than(scan.now))


def _ending_at(scan: TaskScan, last: datetime | None) -> TaskScan:
    if last is None:
        return scan
    return replace(scan, until=last) if scan.oldest_first else replace(scan, since=last)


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
    has_own_range = bool(scan.tenant_id or scan.is_by_name) and not scan.tags
    if not scan.states or scan.among is not None or not (has_own_range or passes_over_suspended(scan)):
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
