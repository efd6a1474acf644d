"""Close the inbox of a task that ends, and read and remove its unread signals, on MongoDB; see `unread.py`."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from pymongo import ReturnDocument

from outbox_core.engine.keys.store.unique_keys_mongo import UniqueKeys
from outbox_core.engine.model.states import RENEW, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.transitions_codec import edge_filter
from outbox_core.engine.workflows.signal_lines import left_signals, line_of_entity
from outbox_core.engine.workflows.store.inbox_codec import CLOSING_CLAIM
from outbox_core.engine.workflows.store.lines_mongo import SignalLines
from outbox_core.engine.workflows.store.steps_codec import MOVES_SIGNALS, WORKFLOW_FIELDS, decode_workflow

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from outbox_core.engine.model.effect import Claim, NewTask
    from outbox_core.engine.workflows.steps import Workflow


_FIELDS = [
    "tenant_id", "event_id", "bot_id", "state", "outcome", "done_at", "revoked", "queue", "default_queue", "trace",
    "unique_key", *WORKFLOW_FIELDS,
]  # fmt: skip


class UnreadSignals(SignalLines, UniqueKeys):
    """The methods for the signals of a task that ends."""

    def close_for_outcome(self, claim: Claim, seen: Container[int]) -> list[NewTask]:
        """Close the inbox of the claim's only task, and return the calls to store with its outcome."""
        query = edge_filter(RENEW, self._tenant, [claim.effects[0].effect_id], claim.claim_id)
        update = {"$set": {CLOSING_CLAIM: claim.claim_id}, "$inc": {"received": 1}}
        with translated():
            document = self._effects.find_one_and_update(
                query, update, _FIELDS, hint=BY_ID, return_document=ReturnDocument.AFTER
            )
        if document is None or (workflow := _workflow(document)) is None:
            return []
        if workflow.waiting_lines:
            self.wake_holders(workflow.waiting_lines)
        return list(self.calls_for_unread(StoredEffect(document), workflow, seen).values())

    def ended_inboxes(self, effect_ids: Sequence[str]) -> list[tuple[StoredEffect, Workflow]]:
        """Return those of the tasks that have received something, and will never run again by themselves."""
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": self._tenants, "received": {"$gt": 0}}
        ended = filter(_has_ended, map(StoredEffect, self._read(query, _FIELDS)))
        return [(task, workflow) for task in ended if (workflow := _workflow(task.document))]

    def calls_for_unread(self, task: StoredEffect, workflow: Workflow, seen: Container[int]) -> dict[int, NewTask]:
        """Return `left_signals` for the present start of the entity's line."""
        if not (task.unique_key and any(signal.call for signal in workflow.unread_signals())):
            return {}
        start = self.line_start(line_of_entity(task.unique_key), task.tenant_id)
        try:
            return left_signals(task, workflow, seen, start)
        except ValueError:  # A damaged signal stays visible in the task, and so do the others, which keeps their order.
            return {}

    def remove_signals(self, task: StoredEffect, positions: Sequence[int]) -> None:
        """Remove signals that have left an ended task, so that it does not read them if it is run again."""
        update = {"$unset": {f"signals.{at}": "" for at in positions}, "$set": {MOVES_SIGNALS: True}}
        self._update({"_id": task.effect_id, "tenant_id": self._tenants}, update)

    def release_lines(self, task: StoredEffect, workflow: Workflow) -> None:
        """Wake the holders that wait for an ended task. They find a cancelled one only through its unique key."""
        self._own(task.tenant_id)
        if task.unique_key and task.was_cancelled:
            self._renew_key(task.document, None)
        self.wake_holders(workflow.waiting_lines, task.tenant_id)


def _has_ended(task: StoredEffect) -> bool:
    """A run can still fail after its task was revoked."""
    if task.state == State.DONE:
        return bool(task.undone_by) or not task.is_continued
    return bool(task.undone_by) or (task.state == State.FAILED and task.is_revoked)


def _workflow(document: Mapping[str, Any]) -> Workflow | None:
    with suppress(ValueError):
        return decode_workflow(document)
    return None
