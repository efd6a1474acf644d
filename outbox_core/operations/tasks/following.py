"""Find the work that a cancellation or termination has counted, and that has moved on since.

The count stores nothing, and only its time is known. The tasks that it covered were called before that time, and had
not ended. Had they been stopped then, the rest of their chains and the bodies of their chords would never have run, so
those are stopped now, whatever their names and tags. The calls that they have made with `delay()` are separate work.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.effect import STORE_CALLS, TASK
from outbox_core.engine.model.states import RETRY, RETRY_TASK, SUSPEND, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.workflows.chords import RESUME
from outbox_core.engine.workflows.places import Place, root_key
from outbox_core.engine.workflows.store.undos import is_undone_if_cancelled
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.changes import UNFINISHED_STATES
from outbox_core.operations.tasks.lookup import by_tenant, rows_by_id
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.tasks.states import TaskState, task_state

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored_entries import ReplacedCall
    from outbox_core.operations.tasks.changes import TaskChanger
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.tasks.scan import TaskScan

_CLOCK_MARGIN = timedelta(minutes=1)
"""A call's `created_at` is its worker's estimate of the server's time, so it can precede the end of its predecessor."""

_STATE_AFTER = {SUSPEND.name: TaskState.SUSPENDED, RETRY.name: TaskState.RETRYING, RETRY_TASK.name: TaskState.RETRYING}


def _had_name(scan: TaskScan, task: StoredEffect, at: datetime) -> bool:
    """Return whether a call had a scan's name at a time. Another task may have replaced it since."""
    return not task.is_task or scan.name in {None, (_replaced_call_at(task, at) or task).name}


def may_have_matched(scan: TaskScan, task: StoredEffect, at: datetime) -> bool:
    """Return False if a task matches a scan now, but is known to have had another name, step or state at a time."""
    if not _had_name(scan, task, at):
        return False
    if not task.is_task or task.updated_at is None or task.updated_at < at:
        return True
    wait = task.open_wait
    if scan.step is not None and wait and wait.since and wait.since > at:
        return False
    is_any_state = set(UNFINISHED_STATES).issubset(scan.states)
    return is_any_state or _state_at(task, at) in {None, TaskState.RUNNING, *scan.states}


def _replaced_call_at(task: StoredEffect, at: datetime) -> ReplacedCall | None:
    """Return the call that had a task's id at a time, or the oldest one that is kept, if it has been replaced since."""
    since = [call for call in task.replaced_calls if call.replaced_at and call.replaced_at >= at]
    return since[-1] if since else None


@dataclass(frozen=True, slots=True)
class Follower:
    """Follows the tasks that `scan` selected at `as_of`. Use it after `changer` has stopped the scan's matches."""

    reader: TaskReader
    changer: TaskChanger
    scan: TaskScan
    as_of: datetime
    size: int

    def pages(self) -> Iterator[Sequence[StoredEffect]]:
        """Yield the tasks to stop. The caller must stop each page before it takes the next."""
        seen: set[str] = set()
        for rows in self._changed():
            yield ()  # A long search can be interrupted here.
            found = [row for row in rows if self._was_counted(row)]
            while found:
                ended = [row for row in found if _has_moved_on(row)]
                for page in pages_of([row for row in found if self._can_stop(row)], self.size):
                    yield page
                    # A task may have ended between the read and the stop.
                    ended += filter(_has_moved_on, self._read(row.effect_id for row in page))
                following = [row for item in by_tenant(ended).items() for row in self._following(*item)]
                found = [row for row in following if row.effect_id not in seen]
                seen.update(row.effect_id for row in found)

    def _changed(self) -> Iterator[Sequence[StoredEffect]]:
        """Yield the tasks that were called before the count and have changed since, under any of their names."""
        if set(UNFINISHED_STATES).isdisjoint(self.scan.states):
            return
        states = tuple(dict.fromkeys((*self.scan.states, *UNFINISHED_STATES, TaskState.SUCCEEDED)))
        scan = replace(self.scan, since=max(self.scan.since or self.as_of, self.as_of), states=states)
        yield from self.reader.pages(scan, self.size)
        if scan.name and TASK in scan.kinds:
            for rows in self.reader.pages(replace(scan, name=None, kinds=(TASK,), workflows=True), self.size):
                yield [row for row in rows if row.name != scan.name]

    def _was_counted(self, task: StoredEffect) -> bool:
        scan = self.scan
        changed_at = task.done_at or task.updated_at
        if changed_at is None or changed_at < self.as_of or task.trace_entry(UNDOING):
            return False
        if not may_have_matched(scan, task, self.as_of):
            return False
        if task_state(task, scan.now) in scan.states:
            return True
        if scan.since and task.created_at and task.created_at < scan.since:
            return False
        return set(UNFINISHED_STATES).issubset(scan.states) or _state_at(task, self.as_of) in scan.states

    def _can_stop(self, row: StoredEffect) -> bool:
        if row.state == State.CLAIMED:
            return (row.is_task or row.is_match) and not (row.is_terminated or row.effect_id in self.changer.running)
        return row.is_unfinished or row.is_continued or (row.state == State.FAILED and is_undone_if_cancelled(row))

    def _following(self, tenant_id: str, ended: Sequence[StoredEffect]) -> list[StoredEffect]:
        """Return the stored tasks that follow these, and revoke the later ones that stopping those would not prevent.

        A chord's body is stored some time after its last member has ended, and so are the members of a wide group and
        the task after an ordinary one.
        """
        reads = self.reader.store.part(MongoWorkflows)
        chord_ids = sorted({chord_id for task in ended for chord_id in _joined_chords(task)})
        published = [task for task in ended if task.place and task.place.publishes]
        after = [*chord_ids, *(task_id for task in ended for task_id in _known_as(task))]
        keys = [root_key(root) for root in {*after, *map(_root_of, ended)} if root]
        since = self.as_of - _CLOCK_MARGIN
        task_ids = with_retries(self.reader.runtime, partial(reads.following, tenant_id, keys, after, since))
        chords = with_retries(self.reader.runtime, partial(reads.chords, tenant_id, chord_ids, ("related", "place")))
        later = {task_id for one in (*published, *map(StoredEffect, chords)) for task_id in _later_ids(one)}
        stored = self._read(task_key(tenant_id, task_id) for task_id in {*task_ids, *later})
        unstored = {*task_ids, *later}.difference(after, (task.task_id for task in stored))
        self.changer.revoke(self.reader.store.tenant(tenant_id), sorted(unstored))
        return [task for task in stored if not (task.place and task.place.on_error)]

    def _read(self, effect_ids: Iterable[str]) -> list[StoredEffect]:
        return with_retries(self.reader.runtime, partial(rows_by_id, self.reader.store, list(effect_ids)))


def _has_moved_on(task: StoredEffect) -> bool:
    return task.is_task and task.state == State.DONE and not (task.has_failed or task.was_stopped or task.is_continued)


def _state_at(task: StoredEffect, at: datetime) -> TaskState | None:
    """Return the state in which a task was at a time, or None if its document does not tell.

    A replaced call keeps no history, so one with steps counts as suspended until its last run.
    """
    if call := _replaced_call_at(task, at):
        was_running = call.claimed_at is not None and call.claimed_at < at
        return TaskState.RUNNING if was_running else TaskState.SUSPENDED if call.steps else None
    claimed_at = task.claimed_at
    if claimed_at is None:
        return None
    if claimed_at < at:
        return TaskState.RUNNING if task.state in {State.CLAIMED, State.DONE} else None
    if earlier := [entry for entry in task.history if entry.at and entry.at < at]:
        return _STATE_AFTER.get(earlier[-1].edge)
    if task.claims > 1 or task.ordering_key or task.due_at is None:  # These change the time at which it was due.
        return None
    return TaskState.SCHEDULED if task.due_at > at else TaskState.WAITING


def _joined_chords(task: StoredEffect) -> list[str]:
    """Return the chords that have a task's result. A `step.call` is left out, because its caller was not counted."""
    chord_ids = [member.chord_id for member in task.members if member.task_id == task.task_id]
    body = read_message(task.message).get("chord") if chord_ids else None
    return [] if isinstance(body, dict) and body.get("task") == RESUME else chord_ids


def _known_as(task: StoredEffect) -> list[str]:
    """Return the ids by which later tasks refer to a task. Two built-in tasks stand in for others."""
    place = task.place or Place()
    return [task.task_id, *place.publishes[:1], *([place.after] if task.name == STORE_CALLS and place.after else ())]


def _root_of(task: StoredEffect) -> str:
    """Return the id of the first task of a task's workflow. A chord's member has it only in its message."""
    if task.place:
        return task.place.root
    return stored_text(read_message(task.message), "root_id") if task.members else ""


def _later_ids(item: StoredEffect) -> list[str]:
    """Return the ids of the later tasks that a task or a chord lists."""
    group = item.place.group if item.place else ""
    return [one for one in item.related if one != group and not one.startswith(root_key(""))]
