"""Describe the undos of tasks in the order in which they run, and say which would run after a stop.

A stop is a cancellation or a termination. The arguments of an undo are shown only once it is a stored task, because
they cannot be masked without the names of its parameters.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.common.payload import stored_text
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import RAISED
from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.engine.workflows.store.undos import is_undo_due
from outbox_core.operations.explain.task import task_command
from outbox_core.operations.tasks.changes import TaskAction
from outbox_core.operations.tasks.lookup import by_tenant
from outbox_core.operations.tasks.model import NEVER, NOT_STORED
from outbox_core.operations.tasks.reading import SEARCHED_ROWS
from outbox_core.operations.tasks.store.workflows import member_ids
from outbox_core.tasks.canvas.plans import listed
from outbox_core.tasks.display import name_mask, one_line
from outbox_core.tasks.states import TaskState, task_state

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import StepEntry, UndoEntry
    from outbox_core.engine.store.store import Tenant
    from outbox_core.operations.tasks.reading import TaskReader
    from outbox_core.operations.tasks.store.workflows import MongoWorkflows
    from outbox_core.tasks.scan import TaskScan

UNDO_FIELDS = ("has_undo", "undone_by")
"""The fields that `shows_undos` needs, apart from a task's state."""

_STATE = (
    "_id",
    "tenant_id",
    "event_id",
    "bot_id",
    "state",
    "outcome",
    "waits_for",
    "attempts",
    "retries",
    "not_before",
    *UNDO_FIELDS,
)
_OWNER = (*_STATE, "undos", "without_undo", "revoked", "steps", "replaced_by", "message")
_CALLER = (*_STATE, "steps", "set_aside")
_NAMED = 3
_ENDED = (TaskState.SUCCEEDED, TaskState.FAILED, TaskState.RAISED, TaskState.CANCELLED, NEVER)

_MAX_LINES = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class UndoSummary:
    """An undo that a task has added and not dropped."""

    step: str
    """The name of the step whose work it undoes."""
    name: str
    """The name of the task that it calls."""
    state: str
    """A TaskState value, "not stored" while it is not due, or "never" if it will not run."""
    on_failure: bool
    note: str = ""
    """When it runs, what it waits for, or how to retry it."""
    task_id: str = ""
    """The id of its call, once that has been made."""


def shows_undos(task: StoredEffect) -> bool:
    """Return whether a task may have undos that matter. Those of a task that has succeeded never run."""
    return bool(task.undone_by) or (task.has_undo and (task.is_unfinished or task.has_failed))


def undo_task_name(undo: UndoEntry) -> str:
    """Return the name of the task that an undo calls."""
    signatures = listed(read_message(undo.signature).get("args"))
    return one_line(stored_text(signatures[0], "task")) if signatures else "(not stored as JSON)"


def read_undos(reads: MongoWorkflows, tenant_id: str, task_id: str, now: datetime) -> tuple[UndoSummary, ...]:
    """Return the undos of a task, the last added first."""
    task = next(iter(reads.tasks(tenant_id, [task_id], _OWNER)), None)
    if task is None or not task.undos:
        return ()
    if not task.undone_by:
        return tuple(_before_start(task, undo) for undo in reversed(task.undos))
    return tuple(_StartedUndos(reads, task, now).summaries())


def undo_status(task: StoredEffect, undos: Sequence[UndoSummary]) -> str:
    """Return one sentence about a task's undos, or "" if there is nothing to say."""
    if not undos:
        return "a task that has called it was undone, so it cannot run again" if task.undone_by else ""
    if task.undone_by:
        return _started_status(undos)
    if undos[0].state == NEVER:
        return f"its undos will not run, because {undos[0].note}"
    if undos[0].state == TaskState.WAITING:
        return f"its first undo {undos[0].note}"
    names = ", ".join(undo.name for undo in undos[:_NAMED])
    more = f" and {len(undos) - _NAMED:,} more" if len(undos) > _NAMED else ""
    return f"cancelling it will run its undos: {names}{more}"


def _started_status(undos: Sequence[UndoSummary]) -> str:
    unfinished = [undo for undo in undos if undo.state not in _ENDED]
    failed = [undo for undo in undos if undo.state == TaskState.FAILED]
    is_complete = all(undo.state == TaskState.SUCCEEDED for undo in undos)
    ending = "was undone" if is_complete else "was not completely undone"
    parts = [f"it {'is being undone' if unfinished else ending}, and cannot run again"]
    parts += [f"the undo of {undo.step!r} {undo.note or f'is {undo.state}'}" for undo in unfinished[:1]]
    parts += [f"the undo of {undo.step!r} has failed: {undo.note}" for undo in failed[:1]]
    if len(failed) > 1:
        parts.append(f"{len(failed):,} undos have failed in all")
    return "; ".join(parts)


def _summary(task: StoredEffect, undo: UndoEntry, state: str, note: str = "") -> UndoSummary:
    name = undo_task_name(undo)
    return UndoSummary(
        step=name_mask(task)(undo.name), name=name, state=str(state), on_failure=undo.on_failure, note=note
    )


def _before_start(task: StoredEffect, undo: UndoEntry) -> UndoSummary:
    if task.skips_undo:
        return _summary(task, undo, NEVER, "an operator has cancelled the task without undo")
    if is_undo_due(task):
        return _summary(task, undo, TaskState.WAITING, "waits for a worker to find that the task was cancelled")
    if task.state == State.FAILED:
        return _summary(task, undo, NOT_STORED, "runs if the task is cancelled")
    if not task.is_unfinished:
        return _summary(task, undo, NEVER, "the task has ended without being cancelled")
    if task.is_revoked:
        return _summary(task, undo, TaskState.WAITING, "waits for the task to stop")
    on_failure = all(one.on_failure for one in task.undos)
    return _summary(task, undo, NOT_STORED, f"runs if the task is cancelled{' or fails' * on_failure}")


class _StartedUndos:
    """The undos of an undone task. Its call of `outbox.undo` has one step for each undo that it has called."""

    def __init__(self, reads: MongoWorkflows, task: StoredEffect, now: datetime) -> None:
        self._reads = reads
        self._task = task
        self._now = now
        self._caller = self._read([task.undone_by], _CALLER).get(task.undone_by)
        steps = (*self._caller.set_aside_steps, *self._caller.steps.values()) if self._caller else ()
        self._steps = {(step.name, step.number or 1): step for step in steps}
        chord_ids = [step.chord_id for step in steps if step.chord_id]
        chords = reads.chords(task.tenant_id, chord_ids, ("chord_id", "shape")) if chord_ids else ()
        self._call_ids = {stored_text(chord, "chord_id"): task_id for chord in chords for task_id in member_ids(chord)}
        self._called = self._read(list(self._call_ids.values()), _STATE)

    def _read(self, task_ids: Sequence[str], fields: Sequence[str]) -> Mapping[str, StoredEffect]:
        found = self._reads.tasks(self._task.tenant_id, task_ids, fields) if task_ids else ()
        return {task.task_id: task for task in found}

    def summaries(self) -> Iterator[UndoSummary]:
        is_failure = self._task.outcome == RAISED and not self._task.is_revoked
        uses: Counter[str] = Counter()
        previous = ""
        for undo in reversed(self._task.undos):
            if is_failure and not undo.on_failure:
                yield _summary(self._task, undo, NEVER, "it does not run after a failure")
                continue
            uses[undo.name] += 1
            step = self._steps.get((undo.name, uses[undo.name]))
            summary = self._called_undo(undo, step) if step else self._uncalled_undo(undo, previous)
            previous = "" if summary.state in _ENDED else summary.step
            yield summary

    def _called_undo(self, undo: UndoEntry, step: StepEntry) -> UndoSummary:
        called = self._called.get(self._call_ids.get(step.chord_id, ""))
        if called is None:
            return _summary(
                self._task, undo, TaskState.SUCCEEDED if step.value else TaskState.FAILED, "its call has expired"
            )
        state = task_state(called, self._now)
        note = _retry_advice(called) if state is TaskState.FAILED else ""
        return replace(_summary(self._task, undo, state, note), name=one_line(called.name), task_id=called.task_id)

    def _uncalled_undo(self, undo: UndoEntry, previous: str) -> UndoSummary:
        """`previous` is the step of the undo before it, if that has not ended."""
        caller = self._caller
        if caller is None:
            return _summary(self._task, undo, NEVER, "the record of its call has expired")
        if caller.state == State.FAILED:
            return _summary(self._task, undo, TaskState.FAILED, f"it could not be called; {_retry_advice(caller)}")
        if not caller.is_unfinished:
            return _summary(self._task, undo, NEVER, "the undoing was cancelled")
        note = f"waits for the undo of {previous!r}" if previous else self._first_wait(caller)
        return _summary(self._task, undo, TaskState.WAITING, note)

    def _first_wait(self, caller: StoredEffect) -> str:
        if caller.state == State.PAUSED:
            return "waits for a pause to end"
        if self._steps or not caller.retries:
            return "waits for a worker to call it"
        called = self._read(self._task.dependent_tasks, _STATE).values()
        running = [f"{one_line(one.name)} ({one.task_id})" for one in called if one.state == State.CLAIMED]
        names = f": {', '.join(running[:_NAMED])}" if running else ""
        return f"waits until the called tasks and their undos have ended{names}"


def _retry_advice(task: StoredEffect) -> str:
    return "it was undone itself" if task.undone_by else f"retry it with `{task_command('retry', task)}`"


def preview_undos(reader: TaskReader, scan: TaskScan, action: TaskAction) -> tuple[str, ...]:
    """Return a line for each kind of undo that an action on the selected tasks runs, those of called tasks first."""
    if action not in {TaskAction.CANCEL, TaskAction.TERMINATE} or TASK not in scan.kinds:
        return ()
    counts: Counter[str] = Counter()
    seen: set[str] = set()
    for rows in reader.pages(replace(scan, kinds=(TASK,), with_steps=True), SEARCHED_ROWS):
        for tenant_id, tasks in by_tenant(rows).items():
            for task in reversed(list(_undone_with(reader.store.tenant(tenant_id), tasks))):
                if task.effect_id not in seen:
                    seen.add(task.effect_id)
                    counts.update(_lines(task))
    lines = [line if count == 1 else f"{line} ({count:,} calls)" for line, count in counts.items()]
    if len(lines) > _MAX_LINES:
        lines[_MAX_LINES:] = [f"and {sum(list(counts.values())[_MAX_LINES:]):,} more"]
    return tuple(lines)


def _lines(task: StoredEffect) -> Iterator[str]:
    for undo in reversed(task.undos):
        yield f"{undo_task_name(undo)} undoes {name_mask(task)(undo.name)!r} of {one_line(task.name)}"


def _undone_with(tenant: Tenant, tasks: Sequence[StoredEffect]) -> Iterator[StoredEffect]:
    """Yield the tasks whose undos run, callers first.

    Stopping a task stops those that it waits for. If it is undone, so are the failed tasks below it.
    """
    seen: set[str] = set()
    below_undone: set[str] = set()
    while tasks:
        called: set[str] = set()
        for task in tasks:
            is_undone = task.has_undo and not task.skips_undo
            if is_undone:
                yield task
            called.update(task.dependent_tasks)
            if is_undone or task.task_id in below_undone:
                children = with_paged_steps(tenant, task).started_ids
                below_undone.update(children)
                called.update(children)
        task_ids = sorted(called - seen)
        seen.update(task_ids)
        found = tenant.effects.relatives(task_ids, with_message=True) if task_ids else ()
        tasks = [
            task
            for task in found
            if task.is_unfinished or task.is_continued or (task.has_failed and task.task_id in below_undone)
        ]
