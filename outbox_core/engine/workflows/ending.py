"""Build the calls that inform the rest of a workflow when a task is stopped, replaced or cannot be run.

A task that ends normally reports to its chords itself. Otherwise, calls of built-in tasks fail its chords, revoke the
tasks that it waits for, and end the replaced tasks that it continues. A task continues a replaced one if it is in the
canvas given to Celery's `replace`, and a later task of its chain will take over the replaced task's id.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.ids import OWN_TASKS
from outbox_core.engine.model.effect import NewTask, Origin
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, RAISED, DropReason
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.chord_writes import ChordStarted, MemberAdded, Part
from outbox_core.engine.workflows.chords import END, failed_parts
from outbox_core.engine.workflows.steps import plain_message, unfinished_children

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.system import Entropy
    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.model.stored import StoredEffect

REVOKE_CHILDREN = "outbox.revoke"
STORE_REVOKED = "outbox.store_revoked"
END_CANVAS = "outbox.end_canvas"
END_REPLACED = "outbox.end_replaced"
CLOSE_REPLACED = "outbox.close_replaced"
STORE_RESULT = "outbox.store_result"
WRITE_RESULT = "outbox.write_result"
FORGET_RESULTS = "outbox.forget_results"

STOPPED_TASK = "#"
"""Precedes the id of the stopped task in the arguments of REVOKE_CHILDREN."""

REVOKED_TOO_LATE = "it has succeeded, but was revoked, so nothing follows it"
"""The reason for which such a member of a chord counts as failed."""

REFUSED_OUTCOME = "the outcome cannot be stored"
"""The beginning of the error message of a task whose outcome MongoDB can never accept."""

_REPORTING = frozenset({REVOKE_CHILDREN, END_CANVAS, END_REPLACED, CLOSE_REPLACED, STORE_REVOKED, STORE_RESULT})
"""The built-in tasks that store or clean up after the end of other tasks. They run even after a revoked task."""

_WITHOUT_PART = frozenset({DropReason.REVOKED, DropReason.EXPIRED, DropReason.IGNORED})
"""The outcomes with which a task ends without reporting to its chords."""


def calls_after_outcome(
    entropy: Entropy,
    effect: Effect,
    settled: Settlement,
    follow_ons: Sequence[NewTask],
    children: Sequence[str] | None = None,
) -> list[NewTask]:
    """Return the calls to store with the outcome of a task that failed, was revoked, expired or raised Ignore.

    They fail the chord members for which `follow_ons`, the calls that the run has produced, have no report. Depending
    on the outcome, they also end the replaced tasks that the task continues and the tasks that were to follow it, pass
    on its unread signals, and revoke the tasks that it waits for. Those are `children`, if its run has reported them.
    """
    call = effect.call
    if call is None or not (call.members or call.workflow or call.continues or call.has_followers or children):
        return []
    if settled.edge.target is not State.FAILED and settled.outcome not in {*_WITHOUT_PART, RAISED}:
        return []
    calls = _missing_parts(entropy, effect, follow_ons, settled.error or settled.outcome)
    if call.has_followers and settled.outcome in {DropReason.REVOKED, DropReason.EXPIRED}:
        calls += ending_canvas(entropy, effect.tenant_id, effect.queue, effect.task_id)
    if settled.outcome in _WITHOUT_PART:
        calls += ending_replaced(entropy, effect.tenant_id, effect.queue, call.continues)
    if settled.outcome == RAISED:
        calls += _own_call(CLOSE_REPLACED, entropy, effect.tenant_id, effect.queue, call.continues)
    if settled.outcome in {DropReason.REVOKED, DropReason.IGNORED, RAISED}:
        if children is None:
            children = unfinished_children(call.workflow.steps.values()) if call.workflow else ()
        steps = (*call.workflow.steps.values(), *call.workflow.set_aside) if call.workflow else ()
        has_calls = any(step.children for step in steps)
        calls += revoking(
            entropy, effect.tenant_id, effect.queue, children, like=effect.task_id, has_failed_calls=has_calls
        )
    may_leave_signals = call.workflow and call.workflow.received and (call.unique_key or call.workflow.waiting_lines)
    if may_leave_signals and settled.outcome in CANCELLED_OUTCOMES:
        calls.append(leaving_signals(entropy, effect.tenant_id, effect.queue, effect.task_id))
    return calls


def _missing_parts(entropy: Entropy, effect: Effect, follow_ons: Sequence[NewTask], reason: str) -> list[NewTask]:
    """Return the calls that fail those of a task's chord members for which `follow_ons` have no report."""
    parts = [task.chord_write for task in follow_ons if isinstance(task.chord_write, Part)]
    reported = {(part.chord_id, part.task_id) for part in parts}
    members = [member for member in (effect.call.members if effect.call else ()) if member not in reported]
    return failed_parts(entropy, effect.tenant_id, effect.queue, members, reason)


def failing_after_run(entropy: Entropy, effect: Effect, error: str) -> list[NewTask]:
    """Return the call that runs a task's error links and fails the rest of its canvas, if its outcome is refused."""
    if effect.call is not None and effect.name == END:
        return _failing_body(entropy, effect, effect.call.message, error)
    if effect.call is None or OWN_TASKS.match(effect.name):
        return []
    own = NewTask(
        tenant_id=effect.tenant_id,
        task_id=effect.task_id,
        bot_id=effect.name,
        message=effect.call.message,
        queue=str(effect.queue),
        trace=effect.trace,
    )
    try:
        return [own.failing_canvas(entropy.token(), error)]
    except (TypeError, ValueError):  # A damaged message names no other task.
        return []


def _failing_body(entropy: Entropy, end: Effect, message: str, error: str) -> list[NewTask]:
    """Return the call that fails a chord's body, which the chord's end could not store."""
    fields = json.loads(message)
    chord_id, succeeded, *earlier_error = fields["args"]
    if earlier_error or not succeeded:
        return []
    failing = plain_message(chord_id, succeeded, error, headers=fields)
    return [
        NewTask(tenant_id=end.tenant_id, task_id=entropy.token(), bot_id=END, message=failing, queue=str(end.queue))
    ]


def follow_ons_of_revoked(
    entropy: Entropy, effect: Effect, settled: Settlement, follow_ons: Sequence[NewTask]
) -> list[NewTask]:
    """Return the calls to store instead of `follow_ons`, for a task that was revoked but has finished its run.

    The run's outcome stands, and a caller gets that result or error. But nothing may continue the task, so the calls
    that were to follow it are stored as revoked, and a chord that has a body fails.
    """
    if settled.outcome == DropReason.REVOKED:
        return list(follow_ons)
    calls = [_after_revoked(task) for task in follow_ons if not isinstance(task.chord_write, MemberAdded)]
    if settled.edge.target is State.DONE:
        calls += _missing_parts(entropy, effect, calls, DropReason.REVOKED.value)
    if settled.replaced_by:  # The fenced write has ended it as revoked, and no worker will drop it.
        queue = StoredQueue(effect.queue.name)
        has_followers = effect.call is not None and effect.call.has_followers
        calls.append(storing_revoked(entropy, effect.tenant_id, queue, [[effect.task_id, effect.name, ""]]))
        calls += ending_canvas(entropy, effect.tenant_id, queue, effect.task_id) if has_followers else []
    return calls


def _after_revoked(task: NewTask) -> NewTask:
    write = task.chord_write
    if isinstance(write, Part) and not write.is_for_caller:
        return as_late_result(task, REVOKED_TOO_LATE)
    is_own = write is not None or task.bot_id in _REPORTING
    return task if is_own else replace(task, revoked=True, unique=None)


def as_late_result(task: NewTask, reason: str) -> NewTask:
    """Turn a call that reports a member's success into one that fails it. The result is kept for a caller's undo."""
    part = task.chord_write
    if not (isinstance(part, Part) and part.succeeded):
        return task
    failed = Part(part.chord_id, part.task_id, succeeded=False, reason=reason, late_value=part.value)
    return replace(task, chord_write=failed)


def calls_after_operator(entropy: Entropy, task: StoredEffect, queue: StoredQueue, reason: str) -> list[NewTask]:
    """Return the calls that fail the chords, and end the relatives, of a task that an operator cancels or discards."""
    parts = failed_parts(entropy, task.tenant_id, queue, task.members, reason)
    return [*parts, *ending_relatives(entropy, task, queue)]


def ending_relatives(entropy: Entropy, task: StoredEffect, queue: StoredQueue) -> list[NewTask]:
    """Return the calls that end the tasks which a stopped task continues, waits for or was replaced by."""
    replaced = ending_replaced(entropy, task.tenant_id, queue, task.continues)
    children, has_calls = task.dependent_tasks, bool(task.started_ids)
    revoked = revoking(entropy, task.tenant_id, queue, children, like=task.task_id, has_failed_calls=has_calls)
    return [*replaced, *revoked]


def storing_revoked(
    entropy: Entropy, tenant_id: str, queue: StoredQueue, tasks: Sequence[Sequence[str | None]]
) -> NewTask:
    """Return the call that marks cancelled tasks as revoked in the result backend, and sends `task_revoked`.

    A worker must do this, because operators' tools have neither a result backend nor the signal's receivers. Each task
    is its id, its name or "" to send no signal, and its `reply_to` or None to store no result.
    """
    message = plain_message(*tasks)
    return NewTask(
        tenant_id=tenant_id, task_id=entropy.token(), bot_id=STORE_REVOKED, message=message, queue=str(queue)
    )


def leaving_signals(entropy: Entropy, tenant_id: str, queue: StoredQueue, task_id: str) -> NewTask:
    """Return a call of STORE_REVOKED that only passes on a cancelled task's unread signals; see `store/unread.py`."""
    return storing_revoked(entropy, tenant_id, StoredQueue(queue.name), [[task_id, "", None]])


def ending_canvas(entropy: Entropy, tenant_id: str, queue: StoredQueue, task_id: str) -> list[NewTask]:
    """Return the call that revokes the results after a stopped task, and calls its error links if it is overdue."""
    return _own_call(END_CANVAS, entropy, tenant_id, queue, [task_id])


def ending_replaced(entropy: Entropy, tenant_id: str, queue: StoredQueue, task_ids: Sequence[str]) -> list[NewTask]:
    """Return the call that ends replaced tasks whose ids no later task will take over."""
    return _own_call(END_REPLACED, entropy, tenant_id, queue, task_ids)


def replacing_ids(task_id: str, follow_ons: Sequence[NewTask]) -> tuple[str, ...]:
    """Return the ids of the other tasks in the canvas that replaces a task.

    The result is empty unless a later task of the canvas, which is not stored yet, will take over `task_id`.
    """
    places = [
        task.chord_write.place if isinstance(task.chord_write, ChordStarted) else task.place for task in follow_ons
    ]
    first = [task.task_id for task in follow_ons if task.chord_write is None]
    later = [one for place in places if place for one in place.later if one[0] != "#"]
    if task_id in first or task_id not in later:
        return ()
    return tuple(one for one in dict.fromkeys([*first, *later]) if one != task_id)


def continuing(
    follow_ons: Sequence[NewTask], replaced_ids: Sequence[str], origin: Origin | None = None
) -> list[NewTask]:
    """Return the calls with `continues` set to the replaced tasks whose ids a later task of their chain takes over.

    A call that continues a task, or reports to a chord, also inherits `origin`.
    """
    begun = origin._replace(dependent=False, provisional=False) if origin else None
    calls = []
    for task in follow_ons:
        later = task.place.later if task.place else ()
        continues = tuple(task_id for task_id in replaced_ids if task_id in later)
        calls.append(replace(task, continues=continues, origin=begun if continues or task.members else None))
    return calls


def revoking(
    entropy: Entropy,
    tenant_id: str,
    queue: StoredQueue,
    children: Sequence[str],
    *,
    like: str = "",
    has_failed_calls: bool = False,
) -> list[NewTask]:
    """Return a call that revokes `children`, the tasks that depend on an ended one, or nothing if there are none.

    If the task with the id `like` was terminated, or stopped without its undos, then so are they. If it
    `has_failed_calls`, the call also revokes what those have left running.
    """
    stopped = [STOPPED_TASK + like] if like and (children or has_failed_calls) else []
    return _own_call(REVOKE_CHILDREN, entropy, tenant_id, queue, [*children, *stopped])


def _own_call(
    name: str, entropy: Entropy, tenant_id: str, queue: StoredQueue, task_ids: Sequence[str]
) -> list[NewTask]:
    """Return a call of the built-in task `name` for these ids, or nothing if there are none."""
    if not task_ids:
        return []
    message = plain_message(*task_ids)
    return [NewTask(tenant_id=tenant_id, task_id=entropy.token(), bot_id=name, message=message, queue=queue.name)]
