"""The filters for the tasks that `operations/tasks/sweeping.py` must stop or undo. Each has a partial index."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, RAISED
from outbox_core.engine.model.states import State

if TYPE_CHECKING:
    from datetime import datetime

UNDO_CHECKED = "undo_checked"
"""The field of an ended task that the sweep has read, and none of whose undos applies to the way that it ended."""

_ENDINGS: list[dict[str, Any]] = [
    {"outcome": {"$in": [*CANCELLED_OUTCOMES, RAISED]}},
    {"revoked": True, "state": State.FAILED.value},
]

MAY_NEED_UNDO = {"has_undo": True, "$or": _ENDINGS}
"""The tasks for which `is_undo_due` may hold. Those that have succeeded, or may be retried, are not among them."""

UNDO_MISSED = [{"has_undo": True, "without_undo": None, UNDO_CHECKED: None, **ending} for ending in _ENDINGS]
"""A filter for each ending, because MongoDB does not use the index for a query with `$or`."""


def deadline_passed(now: datetime) -> dict[str, Any]:
    """Return the filter for the tasks whose deadlines have passed."""
    return {DEADLINE_AT: {"$lte": now}}
