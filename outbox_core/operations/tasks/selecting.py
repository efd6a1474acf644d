"""Decide which of the tasks that match a filter an action applies to."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key
from outbox_core.engine.model.effect import TASK
from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.changes import (
    STOPS,
    UNFINISHED_STATES,
    TaskAction,
    states_for,
)
from outbox_core.operations.tasks.reading import MILLISECOND, SEARCHED_ROWS, TaskReader
from outbox_core.tasks.scan import KINDS, MATCH, TaskScan
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect


_SUSPENDED_LEFT_OUT = "suspended tasks were left out; select them with --state suspended, with --step or by id"


def scan_for(reader: TaskReader, action: TaskAction, scan: TaskScan, as_of: datetime) -> TaskScan:
    """Scan the oldest first, so that a task that changes meanwhile is still ahead."""
    if action in {TaskAction.TERMINATE, TaskAction.ERASE, TaskAction.AGAIN}:
        if TASK not in scan.kinds:
            raise InvalidInputError(f"{action} applies only to tasks")
        scan = replace(scan, kinds=KINDS["task"])
    if action is TaskAction.ERASE:
        _require_erasable(reader, scan)
        scan = replace(scan, kinds=(TASK,))  # The data of a match is in its event.
    chosen = bool(reader.ids) or scan.states == (TaskState.FAILED,)
    states = tuple(state for state in states_for(action, discard=chosen) if state in scan.states)
    is_stop = action in STOPS
    if is_stop and not {TASK, MATCH}.intersection(scan.kinds):  # A running bot cannot be stopped.
        states = tuple(state for state in states if state is not TaskState.RUNNING)
    if is_stop and not reader.ids and TaskState.FAILED in scan.states and TaskState.FAILED not in states:
        scan = replace(scan, failed_with_undo=True)
        states = (*states, TaskState.FAILED)
    scan = replace(scan, states=states, oldest_first=True, delayed=action is TaskAction.RUN)
    scan = replace(scan, with_own=action is TaskAction.MOVE, with_erased=action is not TaskAction.ERASE)
    scan = replace(scan, with_merged=not is_stop)
    if action in {TaskAction.RUN, TaskAction.AGAIN} or states == (TaskState.FAILED,):
        # Otherwise a task that fails again would be found again.
        return replace(scan, until=min(scan.until or as_of, as_of - MILLISECOND))
    return replace(scan, called_before=as_of)


def has_selection(reader: TaskReader, scan: TaskScan) -> bool:
    """Return whether there are ids or a filter."""
    unfiltered = TaskScan(
        now=scan.now, states=tuple(TaskState), started=scan.started, kinds=scan.kinds, subscribed=scan.subscribed
    )
    return bool(reader.ids or reader.search) or scan != unfiltered


def _require_erasable(reader: TaskReader, scan: TaskScan) -> None:
    if not has_selection(reader, scan):
        raise InvalidInputError("erase needs task ids or a filter")
    ended = states_for(TaskAction.ERASE, discard=True)
    if count := reader.count(replace(scan, states=tuple(state for state in scan.states if state not in ended))):
        raise InvalidInputError(
            f"nothing was erased, because some of these tasks are unfinished ({count:,}); end them with "
            "`outbox tasks cancel` or `terminate` and the same filter, or select ended ones with --state"
        )


def without_suspended(reader: TaskReader, scan: TaskScan) -> tuple[TaskScan, tuple[str, ...]]:
    """Return the scan without suspended tasks, and a warning if it would have found one."""
    has_suspended = any(reader.pages(replace(scan, states=(TaskState.SUSPENDED,), kinds=(TASK,)), 1))
    states = tuple(state for state in scan.states if state is not TaskState.SUSPENDED)
    return replace(scan, states=states), (_SUSPENDED_LEFT_OUT,) if has_suspended and TASK in scan.kinds else ()


def unfinished_pages(
    reader: TaskReader, scan: TaskScan, as_of: datetime, size: int
) -> Iterator[Sequence[StoredEffect]]:
    """Yield each unfinished task that was called before a time once, although it moves ahead when it changes."""
    states = tuple(state for state in scan.states if state in UNFINISHED_STATES)
    with_held = TaskState.SUSPENDED in states
    scan = replace(scan, states=states, with_held=with_held, oldest_first=True, called_before=as_of)
    seen: set[str] = set()
    for rows in reader.pages(scan, size):
        new = [row for row in rows if row.effect_id not in seen]
        seen.update(row.effect_id for row in new)
        yield new


def pages_to_end_waits(
    reader: TaskReader, scan: TaskScan, as_of: datetime, size: int
) -> Iterator[Sequence[StoredEffect]]:
    """Return the tasks with the given ids in any state, so that each gets a reason, or else those that wait in a step.

    Any other filter is refused, because a repeated command would end the next wait of each task too.
    """
    if reader.ids:
        return reader.pages(scan, size)
    if scan.step is None:
        raise InvalidInputError("end-wait needs task ids, or the name of the wait as --step or step=")
    states = tuple(state for state in states_for(TaskAction.END_WAIT, discard=False) if state in scan.states)
    return unfinished_pages(reader, replace(scan, states=states, kinds=(TASK,)), as_of, size)


def selected_among(reader: TaskReader, scan: TaskScan, effect_ids: Sequence[str]) -> set[str]:
    """Return those of the effect ids that the scan selects."""
    if reader.ids:
        return set(effect_ids).intersection(reader.ids)
    of_tenant = [one for one in effect_ids if scan.tenant_id in {None, split_key(one)[0]}]
    among = tuple(one for one in of_tenant if scan.among is None or one in scan.among)
    return {row.effect_id for rows in reader.pages(replace(scan, among=among), SEARCHED_ROWS) for row in rows}
