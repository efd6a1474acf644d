"""The indexes that keep apart the tagged tasks which share a stored state, but are shown in different states.

Each has at most one kind of pending task and one kind of done task, so its key `state` selects just that kind.
The schema builds them from these filters. Changing a filter therefore needs a new index.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.tags import TAGS
from outbox_core.engine.keys.staged import RELAYED
from outbox_core.engine.model.outcomes import DELIVERED, RAISED, DropReason
from outbox_core.engine.model.states import State
from outbox_core.tasks.states import NEVER_FINISHED, TaskState

if TYPE_CHECKING:
    from outbox_core.tasks.scan import TaskScan

BY_TAG = "by_tag"
DUE_BY_TAG = "due_by_tag"
"""Ordered by due time, which is all that tells a scheduled task from a waiting one."""

# A partial index cannot have a negation, so these list the values that `task_state` takes for the default.
_SUCCESSFUL = [DELIVERED, RELAYED, DropReason.IGNORED.value, DropReason.REPLACED.value]
_CLAIMED = {"state": State.CLAIMED.value}
_NOT_SUSPENDED = {"state": State.PENDING.value, "waits_for": {"$in": [None, ""]}}
_NEW = {**_NOT_SUSPENDED, "attempts": {"$in": [None, 0]}, "retries": {"$in": [None, 0]}}

_ALTERNATIVES: dict[TaskState, list[dict[str, Any]]] = {
    TaskState.WAITING: [_NEW, {"state": State.BLOCKED.value}, _CLAIMED],
    TaskState.SCHEDULED: [_NEW],
    TaskState.RETRYING: [{**_NOT_SUSPENDED, count: {"$gt": 0}} for count in ("attempts", "retries")],
    TaskState.SUSPENDED: [{"state": State.PENDING.value, "waits_for": {"$gt": ""}}],
    TaskState.SUCCEEDED: [{"state": State.DONE.value, "outcome": {"$in": _SUCCESSFUL}}],
    TaskState.RAISED: [{"state": State.DONE.value, "outcome": RAISED}],
    TaskState.CANCELLED: [{"state": State.DONE.value, "outcome": {"$in": NEVER_FINISHED}}],
}

STATES_BY_INDEX = {
    "succeeded_by_tag": (TaskState.SUCCEEDED,),
    "retrying_or_raised_by_tag": (TaskState.RETRYING, TaskState.RAISED),
    "suspended_or_cancelled_by_tag": (TaskState.SUSPENDED, TaskState.CANCELLED),
}
TAG_INDEXES = frozenset({BY_TAG, DUE_BY_TAG, *STATES_BY_INDEX})


def tagged_in(*states: TaskState) -> dict[str, Any]:
    """Return the partial filter of an index of the tagged tasks in these states."""
    alternatives: list[dict[str, Any]] = []
    for state in states:
        alternatives += [one for one in _ALTERNATIVES[state] if one not in alternatives]
    return {TAGS: {"$exists": True}, "$or": alternatives}


def tag_index(scan: TaskScan) -> str:
    """Return the index in which a scan of a tag reads the fewest keys."""
    if scan.by_due_time:
        return DUE_BY_TAG
    if len(scan.states) != 1 or scan.with_held or scan.blocked or scan.delayed:
        return BY_TAG
    return next((index for index, states in STATES_BY_INDEX.items() if scan.states[0] in states), BY_TAG)


def within_tag_index(query: dict[str, Any], scan: TaskScan) -> dict[str, Any]:
    """Repeat a query for each alternative in the filter of the scan's index."""
    index = tag_index(scan)
    if index == BY_TAG:
        return query
    (state,) = scan.states
    alternatives = _ALTERNATIVES[state]
    if scan.started is None:  # Every claimed task is then running.
        alternatives = [one for one in alternatives if one is not _CLAIMED]
    if index == DUE_BY_TAG:
        later = {"$gt": scan.now}
        due_time = query["not_before"] | (later if state is TaskState.SCHEDULED else {"$not": later})
        alternatives = [{**one, "not_before": due_time} if one is _NEW else one for one in alternatives]
    return {"$or": [query | one for one in alternatives]}
