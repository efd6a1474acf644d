"""The states of a task as operators see them. Each is derived from a stored effect."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING

from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, RAISED, DropReason
from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect


class TaskState(StrEnum):
    """What a task is doing."""

    WAITING = "waiting"
    """It has not started, and waits for a worker or its free process, a limit or its ordering key."""

    SCHEDULED = "scheduled"
    """It has not started, and its ETA is in the future."""

    RUNNING = "running"
    RETRYING = "retrying"
    """A run failed or asked for a retry, and the next one has not started."""

    SUSPENDED = "suspended"
    """It waits in a step, for a time, a signal or another task."""

    PAUSED = "paused"
    FAILED = "failed"
    SUCCEEDED = "succeeded"
    RAISED = "raised"
    """It raised an exception that it lists in `throws`."""
    CANCELLED = "cancelled"
    """It was cancelled, terminated, revoked or discarded, or it expired."""


_DROPPED = {reason.value for reason in DropReason} - {DropReason.IGNORED.value, DropReason.REPLACED.value}
NEVER_FINISHED = sorted({*CANCELLED_OUTCOMES, *_DROPPED})
"""The outcomes that count as cancelled. They include a launch whose subscription or card has gone."""

STORED_STATES = {
    TaskState.WAITING: (State.PENDING, State.BLOCKED, State.CLAIMED),
    TaskState.SCHEDULED: (State.PENDING,),
    TaskState.RUNNING: (State.CLAIMED,),
    TaskState.RETRYING: (State.PENDING,),
    TaskState.SUSPENDED: (State.PENDING,),
    TaskState.PAUSED: (State.PAUSED,),
    TaskState.FAILED: (State.FAILED,),
    TaskState.SUCCEEDED: (State.DONE,),
    TaskState.RAISED: (State.DONE,),
    TaskState.CANCELLED: (State.DONE,),
}

_BY_STORED_STATE = {
    State.CLAIMED.value: TaskState.RUNNING,
    State.PAUSED.value: TaskState.PAUSED,
    State.FAILED.value: TaskState.FAILED,
    State.BLOCKED.value: TaskState.WAITING,
}


def task_state(effect: StoredEffect, now: datetime) -> TaskState:
    """Return the state of a stored task."""
    stored = effect.state
    if stored == State.DONE:
        if effect.outcome == RAISED:
            return TaskState.RAISED
        return TaskState.CANCELLED if effect.outcome in NEVER_FINISHED else TaskState.SUCCEEDED
    if stored != State.PENDING:
        return TaskState.WAITING if effect.is_reserved else _BY_STORED_STATE.get(stored, TaskState.WAITING)
    if effect.waits_for:
        return TaskState.SUSPENDED
    if effect.attempts or effect.retries:
        return TaskState.RETRYING
    return TaskState.SCHEDULED if effect.is_later_than(now) else TaskState.WAITING
