"""Follow the work that a cancellation or termination has counted, and that may have moved on since.

Had the tasks been stopped at the count, the rest of their chains and the bodies of their chords would never have run,
so those are stopped now, whatever their names and tags. The calls that they have made with `delay()` are separate work.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_key
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.effect import STORE_CALLS
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.workflows.chords import RESUME
from outbox_core.engine.workflows.places import Place, root_key
from outbox_core.engine.workflows.store.undos import is_undone_if_cancelled
from outbox_core.operations.replay import with_retries
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.store.workflows import MongoWorkflows
from outbox_core.tasks.sql.merged import merged_into
from outbox_core.tasks.states import TaskState
from outbox_core.tasks.store.results import MongoResults

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.operations.tasks.changes import TaskChanger
    from outbox_core.operations.tasks.counted import Counted

_CLOCK_MARGIN = timedelta(minutes=1)
"""A call's `created_at` is its worker's estimate of the server's time, so it can precede the end of its predecessor."""


@dataclass(frozen=True, slots=True)
class Follower:
    """Finds the tasks for `changer` to stop: the counted ones, and those that have followed them."""

    counted: Counted
    changer: TaskChanger
    size: int

    def pages(self) -> Iterator[Sequence[StoredEffect]]:
        """Yield the tasks to stop. The caller must stop each page before it takes the next."""
        seen: set[str] = set()
        for rows in self.counted.pages(self.size):
            found = rows
            while found:
                ended = [row for row in found if _has_moved_on(row)]
                following: list[StoredEffect] = []
                for page in pages_of([row for row in found if self._can_stop(row)], self.size):
                    yield page
                    # A task may have ended or failed between the read and the stop.
                    after = self.counted.read(row.effect_id for row in page if row.state != State.FAILED)
                    ended += filter(_has_moved_on, after)
                    following += (row for row in after if row.state == State.FAILED)
                following += (row for item in by_tenant(ended).items() for row in self._following(*item))
                found = [row for row in following if row.effect_id not in seen]
                seen.update(row.effect_id for row in found)
            yield ()  # A long search can be interrupted here.

    def _can_stop(self, row: StoredEffect) -> bool:
        scan = self.counted.scan
        if (scan.among is not None and row.merged_calls) or (scan.subscription and row.origin and row.origin.shared):
            return False  # It has come to stand for the calls of others too.
        if not (row.is_task or scan.has_kind_of(row)):  # A cancellation has counted it, and this is a termination.
            return False
        if row.state != State.FAILED:
            return row.is_continued or (row.is_unfinished and not row.is_terminated)
        was_selected = TaskState.FAILED in scan.states and not scan.failed_with_undo
        return is_undone_if_cancelled(row) or (was_selected and (row.updated_at or EPOCH) < self.counted.as_of)

    def _following(self, tenant_id: str, ended: Sequence[StoredEffect]) -> list[StoredEffect]:
        """Return the stored tasks that follow these, and revoke the later ones that stopping those would not prevent.

        A chord's body is stored some time after its last member has ended, and so are the members of a wide group and
        the task after an ordinary one. A merged call is left alone, because it also stands for the work of others.
        """
        reader = self.counted.reader
        reads = reader.store.part(MongoWorkflows)
        chord_ids = sorted({chord_id for task in ended for chord_id in _joined_chords(task)})
        published = [task for task in ended if task.place and task.place.publishes]
        after = [*chord_ids, *(task_id for task in ended for task_id in _known_as(task))]
        keys = [root_key(root) for root in {*after, *map(_root_of, ended)} if root]
        since = self.counted.as_of - _CLOCK_MARGIN
        task_ids = with_retries(reader.runtime, partial(reads.following, tenant_id, keys, after, since))
        chords = with_retries(reader.runtime, partial(reads.chords, tenant_id, chord_ids, ("related", "place")))
        later = {task_id for one in (*published, *map(StoredEffect, chords)) for task_id in _later_ids(one)}
        stored = self.counted.read(task_key(tenant_id, task_id) for task_id in {*task_ids, *later})
        unstored = {*task_ids, *later}.difference(after, (task.task_id for task in stored))
        merged = partial(merged_into, reader.store.part(MongoResults), sorted(unstored), tenant_id)
        unstored.difference_update(with_retries(reader.runtime, merged))
        self.changer.revoke(reader.store.tenant(tenant_id), sorted(unstored))
        return [task for task in stored if not (task.merged_calls or (task.place and task.place.on_error))]


def _has_moved_on(task: StoredEffect) -> bool:
    """Undos are left out, because a filter never stops them."""
    has_returned = task.state == State.DONE and not (task.has_failed or task.was_stopped or task.is_continued)
    return task.is_task and has_returned and not task.trace_entry(UNDOING)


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
