"""Read and count the tasks that match a scan, with commands of bounded size."""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from outbox_core.common.scanning import note_scanned
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.states import LIVE, State
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.operations.tasks.matches import with_arguments, with_calls
from outbox_core.operations.tasks.model import is_stopped
from outbox_core.operations.tasks.narrowing import narrow
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.tasks.scan import TaskPosition, TaskScan
from outbox_core.tasks.states import TaskState, task_state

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
        count = 0
        if narrowed := narrow(self.store.part(MongoSearch), scan, MAX_READ_SIZE):
            count = len(narrowed.candidates)
            if narrowed.after is None:
                return count
            scan = replace(scan, after=narrowed.after)
        while scan.states:
            size, last = self.store.part(MongoSearch).extent(scan, MAX_READ_SIZE)
            count += self.store.part(MongoSearch).count_tasks(_ending_at(scan, last))
            note_scanned(size, "tasks", last)
            if last is None:
                break
            scan = replace(scan, after=TaskPosition(last))
        return count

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
        most = MAX_READ_SIZE if to_end else FIRST_READ_SIZE
        if not self.ids and (narrowed := call(narrow, search, scan, most)):
            for batch, after in narrowed.batches(limit):
                rows = call(search.tasks, batch, limit)
                yield Read(call(self._matching, rows), len(rows), after)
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
            found = with_arguments(self.store, found)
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
