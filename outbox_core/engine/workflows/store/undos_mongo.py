"""Write a task's undos on MongoDB, and mark it as undone; see `undos.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.keys.store.unique_keys_mongo import UniqueKeys
from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.workflows.store.steps_mongo import StepWrites

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.workflows.chord_writes import Part
    from outbox_core.engine.workflows.steps import Undo

_REPORTED = ("chord_id", "task_id", "value", "reason", "late_value")
_OF_UNIQUE_KEY = ["tenant_id", "event_id", "unique_key"]


class UndoWrites(StepWrites, UniqueKeys):
    """The methods for undos."""

    def record_undos(self, claim: Claim, undos: Mapping[int, Undo], *, has_undo: bool) -> None:
        """Write undos of the claim's only task by position, and whether it has any now. Raises as `record_step`."""
        fields = {f"undos.{position}": undo.document() for position, undo in undos.items()}
        update = {"$set": {**fields, "has_undo": True}} if has_undo else {"$set": fields, "$unset": {"has_undo": ""}}
        self._write_in_run(claim, update)

    def mark_undone(
        self,
        transaction: Transaction,
        effect_id: str,
        undo_id: str,
        parts: Sequence[Part] = (),
        *,
        only_keeps: bool = False,
    ) -> None:
        """Keep a task that has ended from running again, and free its ordering key.

        `undo_id` is the call that undoes it, and `parts` are the reports to its chords, which that call will make.
        If that call `only_keeps` the task's permit and keys, the task may run again later.
        """
        reports = [{name: getattr(part, name) for name in _REPORTED} for part in parts]
        fields = {
            "kept_by" if only_keeps else "undone_by": {"$literal": undo_id},
            "undo_reports": {"$literal": reports} if reports else "$$REMOVE",
            "has_undo": "$$REMOVE",
            DEADLINE_AT: "$$REMOVE",
            "key_held": "$$REMOVE",
            "key_changed": {"$cond": ["$ordering_key", True, "$$REMOVE"]},
            "review_at": {"$ifNull": ["$review_at", "$expires_at"]},  # It must outlast its undo.
            "expires_at": "$$REMOVE",
        }
        query = {"_id": {"$in": [effect_id]}, "tenant_id": self._tenants}
        self._update(query, [{"$set": fields}], transaction)
        for task in self._read({**query, "unique_key": {"$gt": ""}}, _OF_UNIQUE_KEY, transaction):
            self._renew_key(task, transaction)
