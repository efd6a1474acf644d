"""Describe every step of a stored task once: those that have finished, are open or have failed."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.states import FAIL, RECLAIM, REPLAY, RETRY, RETRY_TASK, SUSPEND
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.operations.explain.steps import REVOKED, describe_started, describe_steps, describe_wait, sources_text
from outbox_core.tasks.display import name_mask, one_line
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import HistoryEntry, StepEntry
    from outbox_core.operations.explain.model import StartedCall, StepSummary, WaitSummary
    from outbox_core.operations.explain.steps import EarlierSteps
    from outbox_core.operations.tasks.model import StoredTask

_UNKNOWN_STEP = "after the last finished step"
"""Where a task has failed outside its steps, or in a step that was not stored with the failure."""


class Retry(NamedTuple):
    """A run that was followed by another, because it raised `error_class` or its worker `is_lost`."""

    began: datetime
    ended: datetime
    error_class: str
    is_lost: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """A step in any state. `ended` is None while it is open, and `until` is then its timeout."""

    label: str
    state: str
    kind: str = ""
    began: datetime | None = None
    ended: datetime | None = None
    until: datetime | None = None
    value: str = ""
    note: str = ""
    error: str = ""
    chord_id: str = ""
    retries: Sequence[Retry] = ()
    is_beside: bool = False
    """Whether it is a started call, beside which the task goes on. It is False while a `get` waits for it."""


def steps_of(task: StoredTask, effect: StoredEffect, now: datetime, earlier: EarlierSteps) -> list[Step]:
    """Return the steps after the `earlier` ones as they were stored. The step that has raised its error comes last."""
    finished = deque(describe_steps(effect, now, earlier))
    off_path = _off_path(effect)
    stored = effect.steps
    started = {call.call_id: call for call in describe_started(effect)}
    wait = describe_wait(effect)
    mask = name_mask(effect)
    steps = []
    for position, entry in earlier.later_steps(effect).items():
        if finished and finished[0].label == mask(entry.label) and (entry.has_result or entry.kind == StepKind.SLEEP):
            step = _finished(entry, finished.popleft())
        elif entry.is_in_progress and (call := started.get(one_line(entry.started_id))):
            step = _in_progress(entry, call, wait)
        else:
            step = _open(entry, task, stored, mask)
        steps.append(replace(step, state=off_path.get(position, step.state)))
    labels = {entry.label for entry in earlier.later_steps(effect).values()}
    steps += [_set_aside(entry, mask) for entry in effect.set_aside_steps if entry.label not in labels]
    return _with_retries(_with_failure(steps, task, effect), retries_of(effect))


def retries_of(effect: StoredEffect) -> list[Retry]:
    """Return the retries in a task's history, which has only its latest runs."""
    return [
        Retry(
            began=entry.claimed_at or entry.at,
            ended=entry.at,
            error_class=entry.error_class,
            is_lost=entry.edge == RECLAIM.name or entry.error_class == "WorkerLostError",
        )
        for entry, later in zip_longest(effect.history, effect.history[1:])
        if entry.at and _was_retried(entry, later)
    ]


def _was_retried(entry: HistoryEntry, later: HistoryEntry | None) -> bool:
    if entry.edge == FAIL.name:
        return later is not None and later.edge == REPLAY.name
    return entry.edge in {RETRY.name, RETRY_TASK.name, RECLAIM.name}


def _with_retries(steps: list[Step], retries: Sequence[Retry]) -> list[Step]:
    """Give each retry to the first step that had not ended by then, because the history does not name the step."""
    for retry in retries:
        began = retry.began
        for index, step in enumerate(steps):
            if step.is_beside:
                continue
            if step.ended is None or step.ended >= retry.ended:
                steps[index] = replace(step, retries=(*step.retries, retry._replace(began=began)))
                break
            began = max(began, step.ended)
    return steps


def _finished(entry: StepEntry, summary: StepSummary) -> Step:
    state = "succeeded"
    if summary.error_class:
        state = "caught" if summary.caught else "failed"
    is_revoked = summary.note == REVOKED and summary.error_class == "TaskRevokedError"
    return Step(
        label=summary.label,
        state="cancelled" if is_revoked else state,
        kind=summary.kind,
        began=entry.began,
        ended=summary.at,
        value=summary.value,
        note=summary.note,
        error=f"{summary.error_class}: {summary.error}" if summary.error_class and not is_revoked else "",
        chord_id=entry.chord_id,
        is_beside=summary.is_started,
    )


def _in_progress(entry: StepEntry, call: StartedCall, wait: WaitSummary | None) -> Step:
    is_the_wait = call.is_awaited and wait is not None and wait.kind == StepKind.CALL
    note = "the workflow waits for it" if call.is_awaited else ""
    return Step(
        label=call.label,
        state="suspended" if is_the_wait else "in progress",
        kind=one_line(entry.kind),
        began=call.began,
        note=REVOKED if call.is_revoked else note,
        chord_id=entry.chord_id,
        is_beside=not is_the_wait,
    )


def _open(entry: StepEntry, task: StoredTask, stored: Mapping[str, StepEntry], mask: Callable[[str], str]) -> Step:
    names = [mask(name) for name in entry.signal_names]
    calls = [mask(stored[position].label) for position in entry.awaited if position in stored]
    sources = sources_text(names, calls) if calls else " or ".join(map(repr, names))
    return Step(
        label=mask(entry.label),
        state="not finished" if task.finished_at else "suspended",
        kind=one_line(entry.kind),
        began=entry.began or entry.at,
        ended=task.finished_at,
        until=None if entry.kind == StepKind.CALL else entry.until,
        note=f"waits for {sources}" if sources and not task.finished_at else "",
        is_beside=bool(entry.started_id),
        chord_id=entry.chord_id,
    )


def _off_path(effect: StoredEffect) -> dict[str, str]:
    """Return the states of the steps to which the latest run did not return, by position."""
    states = dict.fromkeys(effect.unreached_steps, "not required")
    for position, entry in effect.steps.items():
        if effect.skipped_wait and entry.label == effect.skipped_wait:
            states[position] = "skipped"
    if position := _held_position(effect):
        states[position] = "held"
    return states


def _held_position(effect: StoredEffect) -> str:
    """Return the position of the wait in which a task is held, or ""."""
    wait = effect.open_wait
    if wait is None or not (wait.held_at and effect.is_suspended):
        return ""
    named = {entry.number or 1: at for at, entry in effect.steps.items() if f"{entry.kind}:{entry.name}" == wait.target}
    return named.get(wait.number or max(named, default=0), "")


def _set_aside(entry: StepEntry, mask: Callable[[str], str]) -> Step:
    return Step(
        label=mask(entry.label),
        state="failed",
        kind=one_line(entry.kind),
        began=entry.began,
        ended=entry.at,
        chord_id=entry.chord_id,
    )


def _with_failure(steps: list[Step], task: StoredTask, effect: StoredEffect) -> list[Step]:
    """Give the task's error to the step that has raised it. Most failed steps are not stored, so it may be added."""
    stored = next((step for step in steps if step.label == task.error_step), None)
    if stored and stored.state != "succeeded":
        return [replace(step, error=step.error or task.error) if step is stored else step for step in steps]
    label = "" if stored else task.error_step
    if not label and not (steps and task.state is TaskState.FAILED):
        return steps
    ended = task.finished_at or effect.updated_at
    state = "retrying" if task.state is TaskState.RETRYING else "failed"
    began = _failed_step_start(steps, effect) if task.finished_at else None
    return [*steps, Step(label=label or _UNKNOWN_STEP, state=state, began=began, ended=ended, error=task.error)]


def _failed_step_start(steps: Sequence[Step], effect: StoredEffect) -> datetime | None:
    """A wait that has timed out began with the last suspension, and any other step in the last run."""
    starts = [effect.claimed_at]
    if effect.error_class == "StepTimeoutError":
        starts = [entry.at for entry in effect.history if entry.edge == SUSPEND.name]
    return max(filter(None, (*starts, *(step.ended for step in steps if not step.is_beside))), default=None)
