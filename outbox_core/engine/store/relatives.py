"""Revoke tasks, run them again, and read their links to chords, called tasks and replacements.

A task that calls Celery's `replace` is "continued" until the last task of the new canvas takes over its id. Its state
is done, but it can still be revoked.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import split_key, task_key
from outbox_core.common.reused_ids import CALLERS_ENTRIES
from outbox_core.common.tags import TAGS
from outbox_core.engine.limits.lasting import LASTING_PERMIT
from outbox_core.engine.model import states
from outbox_core.engine.model.deadlines import OVERDUE
from outbox_core.engine.model.effect import BEGINNING, Revoked
from outbox_core.engine.model.flow import BULK_UNDO_RANK
from outbox_core.engine.model.outcomes import UNSUCCESSFUL_OUTCOMES, DropReason, TransitionValues
from outbox_core.engine.model.repeats import RECEIPTS_OF
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.store.base import EffectCollections
from outbox_core.engine.store.transitions_codec import (
    NOW,
    RESTARTED_DEADLINE,
    edge_filter,
    edge_update,
    own_entry,
    revoke_update,
)
from outbox_core.engine.telemetry.context import CARRIER_ENTRIES
from outbox_core.engine.telemetry.endings import count_cancelled
from outbox_core.engine.workflows.store.steps_codec import CONTINUED

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.transactions import Transaction


_FIELDS = [
    "tenant_id",
    "event_id",
    "bot_id",
    "state",
    "outcome",
    "error_class",
    "done_at",
    "queue",
    "default_queue",
    "in_transaction",
    "created_at",
    "revoked",
    "terminated",
    OVERDUE,
    "members",
    "place",
    "steps",
    "first_created_at",
    BEGINNING,
    "set_aside",
    "claim_id",
    "done_after",
    "replacement",
    "replaced_by",
    "continues",
    "erased",
    "merged_calls",
    "ordering_key",
    "position",
    "rank",
    "undos",
    "has_undo",
    "without_undo",
    "undone_by",
    "kept_by",
    "lacked_key",
    "unique_key",
    "received",
    "undo_reports",
    LASTING_PERMIT,
    TAGS,
    *(f"trace.{name}" for name in CARRIER_ENTRIES),
]
_MESSAGE_FIELDS = ["message", "retries", "debounce_key", "history.edge", *(f"trace.{name}" for name in CALLERS_ENTRIES)]
"""A call, and the fields that show who has made it and whether its arguments may have been replaced."""

_UNFINISHED = {"state": {"$in": [state.value for state in UNFINISHED]}}
_REVOKE_ROUNDS = 3
"""How often `revoke` tries. Between its read and its write, a task can be replaced and its id taken over."""


class RelativeWrites(EffectCollections):
    """The methods for a task and the tasks that it waits for or was replaced by."""

    def relatives(
        self, task_ids: Sequence[str], transaction: Transaction | None = None, *, with_message: bool = False
    ) -> Sequence[StoredEffect]:
        """Return tasks' names, and the stored fields that link them to their chords, calls, replacements and undos."""
        keys = [task_key(tenant, task_id) for tenant in (self._tenant, *self._others) for task_id in task_ids]
        fields = [*_FIELDS, *_MESSAGE_FIELDS] if with_message else _FIELDS
        return list(map(StoredEffect, self._read(self._with_ids(keys), fields, transaction)))

    def revoke(
        self, task_ids: Sequence[str], *, terminate: bool = False, without_undo: bool = False, in_bulk: bool = False
    ) -> Sequence[Revoked]:
        """Mark tasks as revoked if they are unfinished, or are replaced and still wait for their canvas.

        Waiting tasks become due, so that a worker drops them. With `terminate`, the runs of claimed tasks are ended.
        With `without_undo`, their undos are not called.

        With `in_bulk`, the tasks get BULK_UNDO_RANK.
        """
        marks = stop_marks(terminate=terminate, without_undo=without_undo)
        if in_bulk:
            marks.append({"$set": {"rank": BULK_UNDO_RANK}})
        rows = self.relatives(task_ids)
        written: set[str] = set()
        for _ in range(_REVOKE_ROUNDS):
            remaining = [row for row in rows if _is_open(row) and not (row.is_revoked and row.effect_id in written)]
            if not remaining:
                break
            self._mark_revoked(remaining, marks, terminate=terminate)
            written.update(row.effect_id for row in remaining)
            rows = self.relatives(task_ids)  # A revoked task starts no others, so this shows all of them.
        # An earlier call may have been interrupted before it reached a replaced task's canvas.
        return [_revoked(row) for row in rows if row.is_revoked and (row.effect_id in written or bool(row.replaced_by))]

    def _mark_revoked(self, rows: Sequence[StoredEffect], marks: Sequence[dict[str, Any]], *, terminate: bool) -> None:
        """Mark tasks as revoked. A continued task ends at once, because no worker will claim it."""
        by_queue: dict[str, list[str]] = defaultdict(list)
        for row in rows:
            if not row.is_continued:
                by_queue[str(row.queue.shared)].append(row.effect_id)
        for queue, ids in by_queue.items():
            update = [*revoke_update(queue, terminate=terminate), *marks]
            self._update_all({**self._with_ids(ids), **_UNFINISHED}, update)
        if continued := {row.effect_id: row.document for row in rows if row.is_continued}:
            ended = {"revoked": True, "outcome": DropReason.REVOKED.value, "done_at": NOW, "updated_at": NOW}
            count = self._update_all({**self._with_ids(list(continued)), **CONTINUED}, [{"$set": ended}, *marks])
            count_cancelled(self.meters, list(continued.values())[:count], self._now())

    def end_replaced(self, task_ids: Sequence[str]) -> Sequence[str]:
        """End the given replaced tasks as revoked, if their canvas has no unfinished task. Return the ended ids."""
        rows = self.relatives(task_ids)
        # A retry of their caller may have started the chain again.
        stopped = [row for row in rows if row.is_continued and not self._has_unfinished(row)]
        self._mark_revoked(stopped, (), terminate=False)
        return [split_key(row.effect_id)[-1] for row in stopped]

    def close_replaced(self, task_ids: Sequence[str]) -> None:
        """End the given replaced tasks without revoking them, because no durable task will take over their ids."""
        keys = [task_key(self._tenant, task_id) for task_id in task_ids]
        self._update_all({**self._with_ids(keys), **CONTINUED}, [{"$set": {"done_at": NOW, "updated_at": NOW}}])

    def _has_unfinished(self, task: StoredEffect, transaction: Transaction | None = None) -> bool:
        """Return whether a task, or any task that has replaced it directly or indirectly, is unfinished."""
        level: Sequence[StoredEffect] = [task]
        seen: set[str] = set()
        while level and not any(one.is_unfinished for one in level):
            ids = {task_id for one in level if one.is_continued for task_id in one.replaced_by} - seen
            seen |= ids
            level = self.relatives(sorted(ids), transaction) if ids else ()
        return bool(level)

    def rerun(
        self,
        transaction: Transaction,
        effect_ids: Sequence[str],
        replaced_ids: Sequence[str],
        cause: TransitionValues,
        receipts: Mapping[str, str] | None = None,
    ) -> None:
        """Make the ended tasks in `effect_ids` due again, and reopen the replaced tasks in `replaced_ids`.

        A reopened task waits again for its canvas to take over its id. `receipts` has a new value of RECEIPTS_OF for
        some of the tasks, by effect id.
        """
        if effect_ids:
            update = edge_update(states.RERUN, cause)
            if receipts:
                inherited = own_entry(receipts)
                trace = {"$mergeObjects": ["$trace", {RECEIPTS_OF: inherited}]}
                update.append({"$set": {"trace": {"$cond": [inherited, trace, "$trace"]}}})
            query = edge_filter(states.RERUN, self._tenants, effect_ids)
            self._update_all(
                {**query, "erased": None, "outcome": {"$in": [None, *UNSUCCESSFUL_OUTCOMES]}}, update, transaction
            )
        if replaced_ids:
            continued = {"outcome": DropReason.REPLACED.value, "revoked": "$$REMOVE", "done_at": "$$REMOVE"}
            continued["review_at"] = "$$REMOVE"
            query = {**self._with_ids(replaced_ids), "state": State.DONE.value}
            self._update_all(query, [{"$set": {**continued, **RESTARTED_DEADLINE}}], transaction)

    def _with_ids(self, effect_ids: Sequence[str]) -> dict[str, Any]:
        return {"_id": {"$in": list(effect_ids)}, "tenant_id": self._tenants}


def stop_marks(*, terminate: bool, without_undo: bool, at_deadline: bool = False) -> list[dict[str, Any]]:
    """Return the stages of an update that record how a task was stopped."""
    marks = {"terminated": terminate, "without_undo": without_undo}
    overdue = {"$cond": ["$revoked", f"${OVERDUE}", True]} if at_deadline else "$$REMOVE"
    return [{"$set": {OVERDUE: overdue, **{name: True for name, is_set in marks.items() if is_set}}}]


def _is_open(row: StoredEffect) -> bool:
    return row.is_unfinished or row.is_continued


def _revoked(row: StoredEffect) -> Revoked:
    queue = row.queue.name
    claimed = row.state == State.CLAIMED
    task_id = split_key(row.effect_id)[-1]
    dependents, called = tuple(row.dependent_tasks), tuple(row.started_ids)
    return Revoked(row.tenant_id, task_id, queue, claimed, dependents, bool(row.replaced_by), called=called)
