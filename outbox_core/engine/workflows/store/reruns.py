"""Run failed tasks of a workflow again, and make the chords that they report to wait for them again.

A `step.call` is stored as a chord whose members are the called tasks, so retrying a failed call reruns that chord.
"""

from __future__ import annotations

from collections import defaultdict
from functools import cache
from typing import TYPE_CHECKING

from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.chord_writes import ChordReopened
from outbox_core.engine.workflows.chords import check_call
from outbox_core.engine.workflows.store.pages import with_paged_steps
from outbox_core.errors import DefinitiveError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from outbox_core.common.system import Entropy
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.outcomes import TransitionValues
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_queues import StoredQueue
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.chord_writes import ChordMember
    from outbox_core.engine.workflows.chords import ChordHead


class Rerun:
    """One retry of a workflow's tasks, within one transaction.

    `reopen` and `restart` collect the chords that must wait again, and `finish` writes them.
    """

    def __init__(self, store: Tenant, entropy: Entropy, transaction: Transaction) -> None:
        self._store = store
        self._entropy = entropy
        self._transaction = transaction
        self._head = cache(store.effects.chord_head)
        self._waiting: dict[str, set[str]] = defaultdict(set)
        self._queues: dict[str, StoredQueue] = {}
        self._seen: set[str] = set()
        self.queues: set[str] = set()
        """The stored queues of the tasks that were made due."""
        self.unstored: set[str] = set()
        """The ids that `restart` has not found, such as those of a chain's later tasks."""
        self.restarted: list[StoredEffect] = []
        """The tasks that `restart` runs again, as they were before."""
        self.found_remaining = False
        """Whether `restart` has found a task that has not succeeded."""

    def reopen(self, members: Iterable[ChordMember], queue: StoredQueue) -> None:
        """Make chords wait for these members again, and make their enclosing chords wait for their bodies."""
        for chord_id, task_id in members:
            head = self._head(chord_id)
            if head is None or head.succeeded or task_id in self._waiting[chord_id]:
                continue
            self._waiting[chord_id].add(task_id)
            self._queues.setdefault(chord_id, queue)
            self.reopen(head.outer, queue)

    def restart(self, chord_id: str, task_ids: Iterable[str], queue: StoredQueue, cause: TransitionValues) -> None:
        """Rerun the unsuccessful tasks of a `step.call`, and make its chord end again after them.

        Only an operator's retry includes the tasks that were revoked or cancelled.
        """
        self._queues.setdefault(chord_id, queue)
        wanted = set(task_ids) - self._seen
        self._seen |= wanted
        stored = self._store.effects.relatives(sorted(wanted), self._transaction) if wanted else []
        self.unstored |= wanted.difference(task.task_id for task in stored)
        failed = []
        replaced = []
        for task in stored:
            if not reports_to(self._head, task.members, chord_id):
                continue
            if task.state != State.DONE or task.has_failed:
                self.found_remaining = True
            if task.was_stopped and not cause.operation:
                continue
            if task.undone_by:
                raise DefinitiveError(f"its task {task.task_id} has failed and was undone, so it cannot run again")
            if task.replaced_by:
                replaced.append(task)
            elif task.has_failed:
                failed.append(task)
        self._store.effects.rerun(self._transaction, _ids(failed), _ids(replaced), cause)
        self.restarted += failed
        for task in failed:
            self.queues.add(str(task.queue))
            self.reopen(task.members, queue)
            if task.state == State.DONE:
                self._restart_calls(task, queue, cause)
        if replaced:
            replacements = [task_id for task in replaced for task_id in task.replaced_by]
            self.restart(chord_id, replacements, queue, cause)

    def _restart_calls(self, task: StoredEffect, queue: StoredQueue, cause: TransitionValues) -> None:
        """Restart the unfinished calls of a stopped task, because they were revoked with it.

        A call that the task itself had revoked only ends again, because a stopped task takes no failure.
        """
        calls = task.waiting_calls
        has_started = any(call.started_id for call in calls)
        revoked = with_paged_steps(self._store, task).revoked_calls if has_started else ()
        for call in calls:
            if call.chord_id and self._head(call.chord_id):
                self.restart(call.chord_id, () if (call.name, call.number) in revoked else call.children, queue, cause)

    def finish(self) -> list[NewTask]:
        """Store the calls that reopen the collected chords, and return them."""
        calls = []
        for chord_id, queue in self._queues.items():
            write = ChordReopened(chord_id, self._entropy.token(), tuple(sorted(self._waiting[chord_id])))
            calls.append(check_call(self._entropy, self._store.tenant_id, queue, write))
        if calls:
            self._store.effects.enqueue(calls, self._transaction)
        self.queues.update(call.queue for call in calls)
        return calls


def reports_to(read_head: Callable[[str], ChordHead | None], members: Iterable[ChordMember], chord_id: str) -> bool:
    """Return whether one of a task's `members` belongs to the chord, directly or through nested chords.

    This excludes an unrelated task that merely has the id of one of the call's tasks.
    """
    return any(
        member.chord_id == chord_id
        or ((head := read_head(member.chord_id)) is not None and reports_to(read_head, head.outer, chord_id))
        for member in members
    )


def _ids(rows: Iterable[StoredEffect]) -> list[str]:
    return [row.effect_id for row in rows]
