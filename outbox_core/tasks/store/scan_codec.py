"""The filters of a `TaskScan`. They select the same tasks as `task_state`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import OWN_TASKS, TASKS, join_key
from outbox_core.common.tags import TAGS
from outbox_core.engine.model.call_messages import ENCODED
from outbox_core.engine.model.effect import ACCUMULATE, LAUNCH, PROJECTION, RESTORED, TASK
from outbox_core.engine.model.outcomes import DELIVERED, ENQUEUED, PROMOTED, RAISED
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import EVENT_FIELDS, OUTPUT_ENTRIES, OUTPUT_TEXTS
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.store.queues_codec import in_queue
from outbox_core.engine.store.transitions_codec import FIRST_DATE, LAST_DATE
from outbox_core.engine.workflows.paths import OPEN_WAIT, STOPPED, split_label
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY, StepKind, wait_target
from outbox_core.engine.workflows.store.paths_codec import (
    HAS_CURRENT_WAIT,
    WITH_OPEN_WAIT,
    patch_field,
)
from outbox_core.engine.workflows.versions import STARTED_FIELDS, VERSION
from outbox_core.errors import RetryLater
from outbox_core.tasks.scan import LATEST_ERRORS, MATCH, UNKNOWN_PLACE
from outbox_core.tasks.states import NEVER_FINISHED, STORED_STATES, TaskState
from outbox_core.tasks.store.tag_indexes import BY_TAG, TAG_INDEXES, tag_index, within_tag_index

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.tasks.scan import TaskScan

_ENCODED_LIST = rf'"{ENCODED}":\["[^"]*","[^"]*","W'
"""A body that begins with "[" once its Base64 is decoded. Only the reader can search it."""

_WORKFLOW_FIELDS = ("related", "members", "steps")

_NOT_SUSPENDED = {"waits_for": {"$not": {"$gt": ""}}}
_NOT_HELD = {f"{OPEN_WAIT}.held_at": {"$exists": False}}
_NEVER_RUNS: list[dict[str, Any]] = [
    {"undone_by": {"$gt": ""}},
    {"revoked": True, "state": {"$nin": [State.CLAIMED.value, State.FAILED.value, State.DONE.value]}},
]
"""A retry lifts the revocation of a task that has failed or ended."""
_RETRIED = [{"attempts": {"$gt": 0}}, {"retries": {"$gt": 0}}]
_UNFINISHED = {"state": {"$in": [state.value for state in UNFINISHED]}}
_NOT_RETRIED = {"attempts": {"$not": {"$gt": 0}}, "retries": {"$not": {"$gt": 0}}}

_NOT_STARTED: dict[str, Any] = {field: {"$in": [None, "", [], {}]} for field in (VERSION, *STARTED_FIELDS, "waits_for")}
STARTED = {"$or": [{"$nor": [_NOT_STARTED]}, HAS_CURRENT_WAIT]}
"""The tasks that have a `StoredEffect.version` or an open wait."""

FAILED_BY_CHECK = {"state": State.FAILED.value, STOPPED: True, "undone_by": None}
HELD = {f"{OPEN_WAIT}.held_at": {"$gt": ""}, **HAS_CURRENT_WAIT}
_STOPPED: list[dict[str, Any]] = [
    {**_UNFINISHED, **HELD},
    {**_UNFINISHED, STOPPED: True, "error_class": RetryLater.__name__, "waiting_since": {"$exists": True}},
    FAILED_BY_CHECK,
]
"""The alternatives that agree with `is_stopped`."""


def time_field(scan: TaskScan) -> str:
    """Return the field by which a scan is ordered."""
    return "not_before" if scan.by_due_time else "updated_at"


def scan_order(scan: TaskScan) -> list[tuple[str, int]]:
    """Return the sort of a scan."""
    direction = 1 if scan.oldest_first else -1
    return [(time_field(scan), direction), ("_id", direction)]


def scan_range(scan: TaskScan) -> dict[str, Any]:
    """Return the part of the filter that bounds the index."""
    if TASK not in scan.kinds:  # Finding only the rarer kind could take the whole index.
        return {**_range(scan), "kind": {"$in": [LAUNCH, PROJECTION]}}
    index = scan_index(scan)
    if index in TAG_INDEXES:
        return _within_index({**_range(scan), TAGS: scan.tags[0]}, scan)
    if index == "done_by_name":
        return {**_range(scan), "bot_id": scan.name}
    return _within_index(_range(scan), scan)


def _within_index(query: dict[str, Any], scan: TaskScan) -> dict[str, Any]:
    """MongoDB searches a partial index only if its alternatives are at the top. Otherwise it reads all of it."""
    index = scan_index(scan)
    if index == "tasks_in_workflows":
        return {"$or": [{**query, field: {"$exists": True}} for field in _WORKFLOW_FIELDS]}
    return within_tag_index(query, scan) if index in TAG_INDEXES else query


def _range(scan: TaskScan) -> dict[str, Any]:
    first = scan.since or FIRST_DATE
    last = scan.until or LAST_DATE
    times = {"$gte": first, "$lte": last}
    if scan.after is not None and scan.oldest_first:
        times = {"$gte" if scan.after.effect_id else "$gt": scan.after.at, "$lte": last}
    elif scan.after is not None:
        times = {"$gte": first, "$lte" if scan.after.effect_id else "$lt": scan.after.at}
    states = {one for state in scan.states for one in STORED_STATES[state]}
    if scan.with_held:
        states.add(State.CLAIMED)
    if scan.blocked_ids is not None and TASK in scan.kinds:
        states.discard(State.BLOCKED)
    stored = sorted(one.value for one in states if one is State.BLOCKED or not scan.blocked)
    stored_kinds = {LAUNCH if kind == MATCH else kind for kind in scan.kinds}
    kind = TASK if TASK in scan.kinds else {"$in": sorted(stored_kinds)}
    query: dict[str, Any] = {"kind": kind, "state": {"$in": stored}, time_field(scan): times}
    if scan.effect_ids is not None:
        query["_id"] = {"$in": list(scan.effect_ids)}
    return {**query, "error_class": scan.error} if scan.is_by_error and scan.error else query


def scan_index(scan: TaskScan, *, by_error: bool = False) -> str:
    """Return the index of one of a scan's `parts`."""
    name = "tasks" if TASK in scan.kinds else "bots"
    if scan.effect_ids is not None:
        return "_id_"
    if by_error or (scan.is_by_error and scan.error):
        return f"{name}_by_error"
    if scan.tags and not scan.index_pending:
        return tag_index(scan)
    if scan.is_done_by_name and not scan.index_pending:
        return "done_by_name"
    return "tasks_in_workflows" if scan.workflows else name


def passes_over_suspended(scan: TaskScan) -> bool:
    """Return whether a scan of work that is not done would have to read each suspended task to leave it out.

    Suspended tasks are pending, like waiting, scheduled and retrying ones. The indexes of names can tell them apart.
    """
    stored = {one for state in scan.states for one in STORED_STATES[state]}
    if State.PENDING not in stored or State.DONE in stored or TaskState.SUSPENDED in scan.states or scan.with_held:
        return False
    return scan_index(scan) in {"tasks", "tasks_in_workflows", BY_TAG} and TASK in scan.kinds


def blocked_range(scan: TaskScan) -> dict[str, Any]:
    """Return the keys of `tasks_by_name` that leave out the waiting signals, or none if the scan may select them."""
    selects_own = scan.name is not None or scan.with_own or scan.with_outputs or scan.tags
    return {} if selects_own else {"bot_id": {"$nin": [DELIVER, SIGNAL_ENTITY]}}


def candidate_ranges(scan: TaskScan) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield indexes with filters on their keys. Together they contain all work of a scan's name, states or tenant."""
    is_by_state = passes_over_suspended(scan)
    if not (scan.is_by_name or is_by_state):
        yield "_id_", prefix_range(join_key(scan.tenant_id or "", ""))
        return
    for part in scan.parts():
        index, kind = ("tasks", TASK) if TASK in part.kinds else ("bots", {"$in": [LAUNCH, PROJECTION]})
        query = {"kind": kind} if scan.name is None else {"kind": kind, "bot_id": _terms(part)["bot_id"]}
        if scan.tenant_id:
            query["tenant_id"] = scan.tenant_id
        own_indexes = {State.CLAIMED.value: index, State.DONE.value: "done_by_name"}
        ranges = {
            State.PENDING.value: _pending_ranges(scan) if is_by_state else [{}],
            State.BLOCKED.value: [blocked_range(scan)],
        }
        for state in _range(part)["state"]["$in"]:
            for keys in ranges.get(state, [{}]):
                yield own_indexes.get(state, f"{index}_by_name"), {**query, "state": state, **keys}


def _pending_ranges(scan: TaskScan) -> list[dict[str, Any]]:
    """Return filters on the keys of an index of names for the scan's pending states. They do not overlap."""
    later = {"$gt": scan.now}
    ranges: dict[TaskState, list[dict[str, Any]]] = {
        TaskState.WAITING: [{**_NOT_RETRIED, "not_before": {"$not": later}}],
        TaskState.SCHEDULED: [{**_NOT_RETRIED, "not_before": later}],
        TaskState.RETRYING: [{"attempts": {"$gt": 0}}, {**_NOT_RETRIED, "retries": {"$gt": 0}}],
    }
    return [{**_NOT_SUSPENDED, **keys} for state, own in ranges.items() if state in scan.states for keys in own]


def error_filter(scan: TaskScan) -> dict[str, Any]:
    """Return the keys of the error index that a scan of failed and retrying tasks reads."""
    query = {**_range(scan), "error_class": {"$gt": ""}, **_terms(scan)}
    if excluded := [*_other_launches(scan), *_in_other_steps(scan), *_on_other_paths(scan), *_without_other_tags(scan)]:
        query["$nor"] = excluded
    return query


def _without_other_tags(scan: TaskScan) -> list[dict[str, Any]]:
    """Return the tasks to leave out for the tags after the first. With `$all`, the server could look up any of them."""
    return [{TAGS: {"$ne": entry}} for entry in scan.tags[1:]]


def _other_launches(scan: TaskScan) -> list[dict[str, Any]]:
    """Return the launches to leave out if a scan has only matches, or only bots."""
    names = sorted(scan.subscribed)
    if MATCH in scan.kinds and LAUNCH not in scan.kinds:
        return [{"kind": LAUNCH, "bot_id": {"$nin": names}}]
    if LAUNCH in scan.kinds and MATCH not in scan.kinds:
        return [{"bot_id": {"$in": names}}]
    return []


def error_stages(scan: TaskScan) -> list[dict[str, Any]]:
    """Return the stages that count tasks by their error, from one pass over the keys of the error index.

    Alternatives in the first stage would each take a pass, so they are applied to the groups.
    """
    was_retried = {"$gt": [{"$max": ["$attempts", "$retries"]}, 0]}
    is_retrying = {"$and": [was_retried, {"$not": [{"$gt": ["$waits_for", ""]}]}]}
    cause = {"name": "$bot_id", "error": "$error_class", "at": "$error_at"}
    counts = {"$or": [{"$eq": ["$state", State.FAILED.value]}, is_retrying]}
    group = {
        "_id": {**cause, "state": "$state", "queue": "$queue", "counts": counts},
        "queue": {"$first": "$queue"},  # A filter on the group's key would be moved before it, and read each task.
        "tasks": {"$sum": 1},
        "first_at": {"$min": "$updated_at"},
        "last_at": {"$max": "$updated_at"},
        "latest": {"$topN": {"n": LATEST_ERRORS, "sortBy": {"updated_at": -1}, "output": "$_id"}},
    }
    wanted: dict[str, Any] = {"_id.counts": True}
    if scan.queues:
        wanted["$or"] = [clause for queue in scan.queues for clause in in_queue(queue)]
    return [{"$match": error_filter(scan)}, {"$group": group}, {"$match": wanted}]


def _terms(scan: TaskScan) -> dict[str, Any]:
    terms = prefix_range(join_key(scan.tenant_id, "")) if scan.tenant_id and scan.effect_ids is None else {}
    name = {"$in": ["", PROJECTION]} if scan.name == PROJECTION else scan.name
    place = {"$not": {"$gt": ""}} if scan.error_at == UNKNOWN_PLACE else scan.error_at
    given = {"bot_id": name, "error_class": scan.error, "error_at": place}
    given["origin.sub_id" if TASK in scan.kinds else "sub_id"] = scan.subscription
    given[TAGS] = scan.tags[0] if scan.tags else None
    return terms | {field: value for field, value in given.items() if value is not None}


def scan_filter(scan: TaskScan) -> dict[str, Any]:
    """Return the whole filter. It is written with `$nor`, which the server does not try to answer from an index."""
    query = _range(scan)
    excluded: list[dict[str, Any]] = []
    if scan.after is not None and scan.after.effect_id:
        passed = {"$lte" if scan.oldest_first else "$gte": scan.after.effect_id}
        excluded.append({time_field(scan): scan.after.at, "_id": passed})
    query |= _terms(scan)
    excluded += _left_out(scan)
    for state in TaskState:
        shares_stored_state = not {one.value for one in STORED_STATES[state]}.isdisjoint(query["state"]["$in"])
        if shares_stored_state and state not in scan.states:
            excluded.append({**_in_state(state, scan), **(_NOT_HELD if scan.with_held else {})})
    if scan.queues:
        excluded.append({"$nor": [clause for queue in scan.queues for clause in in_queue(queue)]})
    excluded += [{"$nor": found} for pattern in scan.patterns if (found := _containing(pattern, scan))]
    if scan.called_before is not None:
        not_matched_before = {"matched_at": {"$not": {"$lt": scan.called_before}}}
        excluded.append({"created_at": {"$gte": scan.called_before}, **not_matched_before})
    excluded += [*_in_other_steps(scan), *_on_other_paths(scan), *_without_other_tags(scan)]
    if scan.with_steps:
        excluded.append({"steps": {"$exists": False}, "done_after": {"$exists": False}, "has_undo": None})
    if scan.delayed and scan.or_started:
        delayed = {"state": State.PENDING.value, "not_before": {"$gt": scan.now}}
        between_runs = {"state": {"$ne": State.CLAIMED.value}, **STARTED}
        excluded.append({"$nor": [delayed, between_runs, *WITH_OPEN_WAIT, *_STOPPED]})
    elif scan.delayed:
        query["not_before"] = {"$gt": scan.now}
    if excluded:
        query["$nor"] = excluded
    return _within_index(query, scan)


def _in_other_steps(scan: TaskScan) -> list[dict[str, Any]]:
    """Return the tasks to leave out if a scan has a step. The fields of a wait or an error can outlast it."""
    if scan.step is None:
        return []
    name, number = split_label(scan.step)
    waits: list[dict[str, Any]] = [
        {"waits_for": _waits_named(scan.step)},
        {f"{OPEN_WAIT}.target": _waits_named(scan.step), **HAS_CURRENT_WAIT},
    ]
    if number:
        waits.append({f"{OPEN_WAIT}.target": _waits_named(name), f"{OPEN_WAIT}.number": number, **HAS_CURRENT_WAIT})
    with_error = [{"state": State.FAILED.value}, _in_state(TaskState.RETRYING, scan), _in_state(TaskState.RAISED, scan)]
    has_failed = {"error_step": {"$regex": f"^{re.escape(scan.step)}(?: #[0-9]+)?$"}, "$or": with_error}
    return [{"$nor": [{"state": {"$ne": State.DONE.value}, "$or": waits}, has_failed]}]


def _on_other_paths(scan: TaskScan) -> Iterator[dict[str, Any]]:
    """Yield the tasks to leave out if a scan selects by the code that calls need."""
    if scan.only_started:
        starting = [
            {"state": State.CLAIMED.value, "bot_id": name, "claimed_by": {"$in": list(workers)}}
            for name, workers in scan.starting_first_version
        ]
        yield from ({"$nor": [STARTED, *starting]}, *_NEVER_RUNS)
    if scan.stopped:
        yield {"$nor": _STOPPED}
    if scan.version:
        yield {VERSION: {"$nin": [1, None] if scan.version == 1 else [scan.version]}}
    if scan.patch:
        name, is_new = scan.patch
        yield {f"{patch_field(name)}.is_new": {"$ne": is_new}}


def _waits_named(name: str) -> dict[str, Any]:
    return {"$in": [wait_target(kind, name) for kind in StepKind]}


def _left_out(scan: TaskScan) -> Iterator[dict[str, Any]]:
    if not scan.with_merged and scan.among is not None:
        yield {"merged_calls": {"$gt": 0}}
    if not scan.with_merged and scan.subscription:
        yield {"origin.shared": True}
    if scan.failed_with_undo:
        without_undo = [{"has_undo": None}, {"without_undo": True}, {"error_class": RESTORED}]
        yield {"state": State.FAILED.value, "$or": without_undo}
    if scan.with_set_aside:
        yield {"set_aside": {"$exists": False}}
    if not scan.with_erased:
        yield {"erased": True, TAGS: {"$exists": False}}  # An erased task that still has tags must be erased again.
    if scan.workflows and scan_index(scan) != "tasks_in_workflows":
        yield {field: {"$exists": False} for field in _WORKFLOW_FIELDS}
    if TASK not in scan.kinds:
        yield {"state": State.DONE.value, "outcome": ENQUEUED}  # Its task is listed instead.
        yield {"bot_id": {"$in": sorted(scan.subscribed)}, "outcome": DELIVERED}  # It was matched a second time.
        yield from _other_launches(scan)
        if LAUNCH not in scan.kinds:
            yield {"outcome": PROMOTED}
    elif scan.name is None and not scan.with_own:
        yield from _own_tasks(scan)


def _own_tasks(scan: TaskScan) -> Iterator[dict[str, Any]]:
    """Yield the outbox's own tasks that a scan leaves out unless it names them."""
    # An erasure must reach the result of a task that a group has replaced, but a search does not cover results.
    selected = [] if scan.with_erased or scan.patterns else [ACCUMULATE]
    if scan.with_outputs:  # An erasure lists the waiting signals that may have the data.
        selected += [DELIVER, SIGNAL_ENTITY]
        yield {"bot_id": {"$in": [DELIVER, SIGNAL_ENTITY]}, "state": State.DONE.value}
    elif scan.tags:  # A signal on its way would start a call with these tags.
        selected.append(SIGNAL_ENTITY)
        if scan.with_erased:
            yield {"bot_id": SIGNAL_ENTITY, "state": State.DONE.value}
    yield {"bot_id": {"$regex": OWN_TASKS.pattern, "$nin": selected}, "state": {"$ne": State.FAILED.value}}


def _containing(pattern: str, scan: TaskScan) -> list[dict[str, Any]]:
    """Return the alternatives that match work whose displayed arguments may contain a pattern, or none if any may."""
    contains = {"$regex": f"(?i){pattern}"}
    if TASK in scan.kinds:
        alternatives: list[dict[str, Any]] = [{"message": contains}, {"message": {"$regex": _ENCODED_LIST}}]
        if scan.with_outputs:
            alternatives += [{field: contains} for field in OUTPUT_TEXTS]
            alternatives += [{field: {"$exists": True}} for field in OUTPUT_ENTRIES]
        return alternatives
    if pattern.lower() in ("event", *EVENT_FIELDS):
        return []
    matches = {"bot_id": {"$in": sorted(scan.subscribed)}}  # Their arguments are in their events.
    return [matches, {"event_id": contains}, *({f"attributes.{name}": contains} for name in EVENT_FIELDS)]


def _in_state(state: TaskState, scan: TaskScan) -> dict[str, Any]:
    now = scan.now
    running: dict[str, Any] = {"state": State.CLAIMED.value}
    reserved = []
    if scan.started is not None:
        reserved.append({**running, "_id": {"$nin": sorted(scan.started)}})
        running["_id"] = {"$in": sorted(scan.started)}
    pending = {"state": State.PENDING.value}
    new = {**pending, **_NOT_SUSPENDED, "$nor": _RETRIED}
    blocked = {"state": State.BLOCKED.value}
    done = {"state": State.DONE.value}
    filters: dict[TaskState, dict[str, Any]] = {
        TaskState.WAITING: {"$or": [{**new, "not_before": {"$not": {"$gt": now}}}, blocked, *reserved]},
        TaskState.RUNNING: running,
        TaskState.SCHEDULED: {**new, "not_before": {"$gt": now}},
        TaskState.RETRYING: {**pending, **_NOT_SUSPENDED, "$or": _RETRIED},
        TaskState.SUSPENDED: {**pending, "waits_for": {"$gt": ""}},
        TaskState.SUCCEEDED: {**done, "outcome": {"$nin": [*NEVER_FINISHED, RAISED]}},
        TaskState.RAISED: {**done, "outcome": RAISED},
        TaskState.CANCELLED: {**done, "outcome": {"$in": NEVER_FINISHED}},
    }
    return filters[state]


def of_subscription(sub_id: str) -> dict[str, Any]:
    """Return the filter for a subscription's launches and tasks."""
    return {"sub_id": {"$in": [sub_id, TASKS]}, "$or": [{"sub_id": sub_id}, {"origin.sub_id": sub_id}]}
