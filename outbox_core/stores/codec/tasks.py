"""The filters of a `TaskScan`. They select the same tasks as `task_state`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.effects.flow import queue_prefixes
from outbox_core.effects.model import TASK
from outbox_core.effects.outcomes import CANCELLED_OUTCOMES, RAISED
from outbox_core.effects.states import State
from outbox_core.stores.codec.base import prefix_range
from outbox_core.stores.codec.transitions import FIRST_DATE, LAST_DATE
from outbox_core.tasks.states import OWN_TASKS, STORED_STATES, TaskState

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.tasks.scan import TaskScan

_NOT_SUSPENDED = {"waits_for": {"$not": {"$gt": ""}}}
_RETRIED = [{"attempts": {"$gt": 0}}, {"retries": {"$gt": 0}}]


def scan_order(scan: TaskScan) -> list[tuple[str, int]]:
    """Return the sort of a scan."""
    direction = 1 if scan.oldest_first else -1
    return [("updated_at", direction), ("_id", direction)]


def scan_range(scan: TaskScan) -> dict[str, Any]:
    """Return the part of the filter that bounds the index."""
    first = scan.since or FIRST_DATE
    last = scan.until or LAST_DATE
    times = {"$gte": first, "$lte": last}
    if scan.after is not None and scan.oldest_first:
        times = {"$gte" if scan.after.effect_id else "$gt": scan.after.at, "$lte": last}
    elif scan.after is not None:
        times = {"$gte": first, "$lte" if scan.after.effect_id else "$lt": scan.after.at}
    stored = sorted({one.value for state in scan.states for one in STORED_STATES[state]})
    return {"kind": TASK, "state": {"$in": stored}, "updated_at": times}


def scan_filter(scan: TaskScan) -> dict[str, Any]:
    """Return the whole filter. It is written with `$nor`, which the server does not try to answer from an index."""
    query = scan_range(scan)
    excluded: list[dict[str, Any]] = []
    if scan.after is not None and scan.after.effect_id:
        passed = {"$lte" if scan.oldest_first else "$gte": scan.after.effect_id}
        excluded.append({"updated_at": scan.after.at, "_id": passed})
    if scan.tenant_id is not None:
        query |= prefix_range(task_key(scan.tenant_id, ""))
    if scan.name is None:
        excluded.append({"bot_id": {"$regex": OWN_TASKS.pattern}, "state": {"$ne": State.FAILED.value}})
    else:
        query["bot_id"] = scan.name
    for state in TaskState:
        shares_stored_state = not {one.value for one in STORED_STATES[state]}.isdisjoint(query["state"]["$in"])
        if shares_stored_state and state not in scan.states:
            excluded.append(_in_state(state, scan.now))
    if scan.queues:
        excluded.append({"$nor": [clause for queue in scan.queues for clause in _in_queue(queue)]})
    excluded += [{"$nor": [{"message": {"$regex": f"(?i){pattern}"}}]} for pattern in scan.patterns]
    if scan.called_before is not None:
        excluded.append({"created_at": {"$gte": scan.called_before}})
    if scan.delayed:
        query["not_before"] = {"$gt": scan.now}
    return {**query, "$nor": excluded} if excluded else query


def _in_state(state: TaskState, now: datetime) -> dict[str, Any]:
    pending = {"state": State.PENDING.value}
    new = {**pending, **_NOT_SUSPENDED, "$nor": _RETRIED}
    blocked = {"state": State.BLOCKED.value}
    done = {"state": State.DONE.value}
    filters: dict[TaskState, dict[str, Any]] = {
        TaskState.WAITING: {"$or": [{**new, "not_before": {"$not": {"$gt": now}}}, blocked]},
        TaskState.SCHEDULED: {**new, "not_before": {"$gt": now}},
        TaskState.RETRYING: {**pending, **_NOT_SUSPENDED, "$or": _RETRIED},
        TaskState.SUSPENDED: {**pending, "waits_for": {"$gt": ""}},
        TaskState.SUCCEEDED: {**done, "outcome": {"$nin": [*CANCELLED_OUTCOMES, RAISED]}},
        TaskState.RAISED: {**done, "outcome": RAISED},
        TaskState.CANCELLED: {**done, "outcome": {"$in": list(CANCELLED_OUTCOMES)}},
    }
    return filters[state]


def _in_queue(queue: str) -> list[dict[str, Any]]:
    others = [{"queue": {"$regex": "^" + re.escape(prefix)}} for prefix in queue_prefixes(queue)]
    return [{"queue": queue or None}, *others]
