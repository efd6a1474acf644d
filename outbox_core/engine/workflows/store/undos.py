"""Decide when a task is undone, and build the call that does it.

An undo is a stored signature that a task has added before a piece of work. If the task then ends without success, the
transaction that ends it also stores one call of the built-in task `UNDO`, and marks the task as undone by that call.

That call stands in for the task until it has ended. It takes the task's place in its ordering key, and it makes the
task's report to its chords, so a caller keeps waiting. The task itself never runs again.

A stopped task that has no undos can get such a call too, which only waits for the tasks that it has called. Suppose
that `render` has a permit, and is cancelled while it waits for `use_machine`. The call keeps that permit until
`use_machine` has ended and been undone. `render` is only marked as `kept_by` the call, so a retry of its own caller can
run it again.

Retention and erasure must leave what is needed to call a task's undos; see `uncalled_undos`.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.model.awaited import awaited_tasks, may_be_undone
from outbox_core.engine.model.causes import UNDOING
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import BULK_UNDO_RANK, OrderingKey
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, DISCARDED, RAISED
from outbox_core.engine.model.states import State
from outbox_core.engine.telemetry.context import CARRIER_ENTRIES
from outbox_core.engine.workflows.chord_writes import Part
from outbox_core.engine.workflows.ending import calls_after_operator, leaving_signals
from outbox_core.engine.workflows.places import Place
from outbox_core.engine.workflows.steps import CALLERS_UNDO, plain_message

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.system import Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_queues import StoredQueue
    from outbox_core.engine.store.effects import MongoEffectStore

UNDO = "outbox.undo"

UNDONE_RENEWAL = timedelta(days=1)
"""How often the retention of a done task begins again while its undo is unfinished or has failed."""


def is_undo_due(task: StoredEffect, *, has_failed_itself: bool = False) -> bool:
    """Return whether a task has ended so that it must be undone.

    A failure counts only if the task `has_failed_itself`, as opposed to by one of the outbox's own errors.
    """
    if not may_be_undone(task):
        return False
    on_failure = [undo.on_failure for undo in task.undos]
    if task.state == State.FAILED:
        return task.is_revoked or (has_failed_itself and all(on_failure))
    if task.outcome == RAISED:
        return task.is_revoked or any(on_failure)
    return task.state == State.DONE and task.outcome in CANCELLED_OUTCOMES


def is_undone_if_cancelled(task: StoredEffect) -> bool:
    """Return whether a task has failed and still has undos, which a revocation or its deadline starts."""
    return task.state == State.FAILED and may_be_undone(task)


def _passes_key(task: StoredEffect) -> bool:
    """Return whether a task's undo needs its ordering key. It does not if the task was cancelled before its turn."""
    has_worked = task.steps or task.is_replacement or any(undo.name != CALLERS_UNDO for undo in task.undos)
    return bool(task.ordering_key and (has_worked or not task.lacked_key))


@dataclass(frozen=True, slots=True)
class Undoing:
    """Starts undos in one transaction. The caller stores the calls that it returns in that transaction."""

    effects: MongoEffectStore
    entropy: Entropy
    transaction: Transaction

    def start_if_due(
        self, task: StoredEffect, queue: StoredQueue, calls: Sequence[NewTask], *, has_failed_itself: bool = False
    ) -> list[NewTask]:
        """Return what to store instead of `calls`, which follow a task's end. `task` is read after that write."""
        if is_undo_due(task, has_failed_itself=has_failed_itself):
            return self.start(task, queue, calls)
        if self._must_await_calls(task):
            return self.start(task, queue, calls, only_keeps=True)
        return list(calls)

    def _must_await_calls(self, task: StoredEffect) -> bool:
        """Return whether a stopped task must pass on nothing before the tasks that it has called have ended."""
        if not (task.state == State.DONE and task.was_stopped and task.waiting_calls) or task.skips_undo:
            return False
        if task.undone_by or task.outcome not in CANCELLED_OUTCOMES:
            return False
        if task.ordering_key or task.lasting_permit:
            return True
        read = partial(self.effects.relatives, transaction=self.transaction)
        called = awaited_tasks(read, task) if task.members or task.unique_key else ()
        return any(one.has_undo or one.undone_by for one in called)  # This transaction may be starting their undos.

    def after_discard(self, tasks: Sequence[StoredEffect]) -> list[NewTask]:
        """Return the calls that follow the cancellation of failed tasks, which are read after that write."""
        calls = []
        for task in tasks:
            if not task.undone_by:  # Otherwise its undo reports its end.
                reports = calls_after_operator(self.entropy, task, task.queue, DISCARDED)
                calls += self.start_if_due(task, task.queue, reports)
                if task.has_received:
                    calls.append(leaving_signals(self.entropy, task.tenant_id, task.queue, task.task_id))
        return calls

    def start(
        self, task: StoredEffect, queue: StoredQueue, calls: Sequence[NewTask] = (), *, only_keeps: bool = False
    ) -> list[NewTask]:
        """Mark a task as undone. Returns its call of UNDO, and the other `calls` without the reports to its chords."""
        parts = [call.chord_write for call in calls if isinstance(call.chord_write, Part)]
        place = task.place
        has_key = _passes_key(task)
        carrier = {name: text for name in CARRIER_ENTRIES if (text := task.trace_entry(name))}
        undo = NewTask(
            tenant_id=task.tenant_id,
            task_id=self.entropy.token(),
            bot_id=UNDO,
            message=plain_message(task.task_id),
            queue=queue.name,
            default_queue=task.default_queue,
            key=OrderingKey(task.ordering_key, blocks=False) if has_key else None,
            kept_position=task.key_position if has_key else 0,
            rank=BULK_UNDO_RANK if task.rank == BULK_UNDO_RANK else 0,
            trace={UNDOING: "1", **carrier},
            members=task.members if parts else (),
            place=Place(root=(place and place.root) or task.task_id, parent=task.task_id),
            lasting_permit=task.lasting_permit,
        )
        self.effects.mark_undone(self.transaction, task.effect_id, undo.task_id, parts, only_keeps=only_keeps)
        return [*(call for call in calls if not isinstance(call.chord_write, Part)), undo]


def uncalled_undos(task: StoredEffect) -> str:
    """Return why erasing a task that has ended would drop undos, as the rest of a sentence about it, or ""."""
    if task.state == State.FAILED and task.name == UNDO:
        return "has not called all the undos of its task; retry it, or cancel it to drop them"
    if task.state == State.FAILED and task.has_undo and not task.skips_undo:
        return "has undos that have not run; cancel it first, which runs them unless you add --without-undo"
    if is_undo_due(task):
        return "has undos that have not run; let a worker start them"
    return ""
