"""The filters and documents with which the result backend "outbox" reads and stores results."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.engine.keys.staged import RELAYED
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.stored_values import StoredValue

RESULTS = "results"

TASK_FIELDS = (
    "tenant_id", "event_id", "state", "outcome", "result", "revoked", "claim_id", "claimed_by", "last_error",
    "traceback", "updated_at", "waits_for", "done_at", "has_undo", "overdue",
)  # fmt: skip

NOT_RELAYED = {"outcome": {"$ne": RELAYED}}
"""A filter that omits a staged call that was merged. A lookup of its id then uses the receipt of the merge."""

FORGET = [{"$set": {"result": {"$literal": ""}}}]
"""The update that erases a task's result, for Celery's `forget()`."""


def result_key(task_id: str) -> str:
    """Return the key under which Celery stores a task's result or progress."""
    return f"celery-task-meta-{task_id}"


def tasks_filter(task_ids: Sequence[str], tenant_id: str | None) -> dict[str, Any]:
    """Return a filter for the tasks with these ids, in one tenant or in all."""
    if tenant_id is None:
        return {"kind": TASK, "event_id": {"$in": list(task_ids)}, **NOT_RELAYED}
    return {
        "_id": {"$in": [task_key(tenant_id, task_id) for task_id in task_ids]},
        "tenant_id": tenant_id,
        **NOT_RELAYED,
    }


def forget_filter(tenant_id: str, task_id: str) -> dict[str, Any]:
    """Return a filter for a task that has ended."""
    return {**tasks_filter([task_id], tenant_id), "state": {"$in": [State.DONE.value, State.FAILED.value]}}


def value_document(key: str, value: StoredValue, now: datetime, keep: timedelta | None) -> dict[str, Any]:
    """Build the document that stores a value under a key. It expires after `keep`, or never if `keep` is None."""
    return {"_id": key, "value": value.text, "run": value.run, "expires_at": None if keep is None else now + keep}
