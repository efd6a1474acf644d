"""Derive from a stored effect the state of its task, as operators see it.

A claimed task has either started, or waits in its worker for a free process. No write records a start, because it would
cost every task a command. A worker starts its claims in order, so the first ones, up to the number of its processes,
have started.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, RAISED, DropReason
from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.workers import Worker

MAX_CLAIMED = 25_000
"""With this many claims, all of them count as started."""

_LONGEST_WAIT = timedelta(seconds=15)
"""A worker releases a claim that has not started well within this time."""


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


class _StartOrder(NamedTuple):
    """Sorts claimed effects as their worker starts them."""

    claimed_at: datetime
    rank: int
    due_at: datetime
    effect_id: str


def started_ids(claimed: Iterable[StoredEffect], workers: Sequence[Worker], now: datetime) -> frozenset[str]:
    """Return the ids of those claimed effects that have started, and whose leases have not expired.

    For a worker that does not report, all have started.
    """
    processes = {worker.worker_id: worker.concurrency - worker.ordinary for worker in workers}
    runs_by_worker: dict[str, dict[str, list[_StartOrder]]] = defaultdict(lambda: defaultdict(list))
    for effect in claimed:
        lease_end = effect.not_before
        if lease_end is not None and lease_end <= now:
            continue
        run_id = effect.claim_id if effect.batch_size else effect.effect_id  # A batch takes one process.
        order = _StartOrder(effect.claimed_at or now, effect.rank, effect.due_at or now, effect.effect_id)
        runs_by_worker[effect.claimed_by][run_id].append(order)
    started: set[str] = set()
    for worker_id, runs in runs_by_worker.items():
        for position, calls in enumerate(sorted(runs.values(), key=min)):
            has_process = position < processes.get(worker_id, len(runs))
            if has_process or now - min(calls).claimed_at > _LONGEST_WAIT:
                started.update(call.effect_id for call in calls)
    return frozenset(started)
