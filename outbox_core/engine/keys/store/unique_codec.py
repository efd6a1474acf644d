"""Compute the stored fields of a unique task, and how they change when a further call is merged into it.

The store applies `merged_fields` in a write that conflicts with the task's claim, so a call is merged only into a run
that starts afterwards.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.tags import TAGS, TRACED_TAGS, tag_fields
from outbox_core.engine.keys.named import AWAITS_RELAY, CALLED_AT
from outbox_core.engine.keys.staged import unmerged
from outbox_core.engine.keys.turns import AWAITS_KEY, UNSHARED
from outbox_core.engine.keys.unique import expiry, unique_fields, unique_of
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS, charge_fields
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.model.causes import SOURCE
from outbox_core.engine.model.chunks import chunk_ids, is_large
from outbox_core.engine.model.flow import BACKFILL_POSITIONS, BACKFILL_RANK
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.store.steps_codec import UNTIL_FINISHED, signal_document

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.model.effect import NewTask, Origin, Unique

STARTED = (
    "may_have_run", "attempts", "retries", "waiting_since", "waits_for", "steps", "replacement", "has_undo",
    "undone_by", UNSHARED,
)  # fmt: skip
"""The fields that show that a waiting task has run before. Not every such task has `may_have_run`."""

_REMOVED = object()
"""The value of a field that a merge removes."""

_ORDER_IN_LINE = frozenset({CHARGES, "not_before", "rank"})


def waits(task: Mapping[str, Any]) -> bool:
    """Return whether a stored task has not started."""
    return task["state"] not in (State.CLAIMED, State.DONE) and not any(task.get(name) for name in STARTED)


def takes(task: Mapping[str, Any], call: NewTask) -> bool:
    """Return whether a call may be merged into an unfinished task with its key. Only signals reach an unshared one."""
    if task.get(UNSHARED) and not call.signal:
        return False
    return unique_of(call).may_join(task["event_id"], is_waiting=waits(task))


def key_fields(call: NewTask, now: datetime) -> dict[str, Any]:
    """Return the fields that a unique call has when it is stored. A staged one keeps what its merge will need."""
    unique = unique_of(call)
    fields: dict[str, Any] = {"unique_key": unique.key}
    if unique.debounce is not None:
        fields["debounce_key"] = unique.key
    if unique.until_finished:
        fields[UNTIL_FINISHED] = True
    if unique.awaits_key:
        fields[AWAITS_KEY] = True
    if call.signal and not unique.is_staged:
        fields |= {"signals": {"0": {"at": now, **signal_document(call.signal)}}, "received": 1}
    if unique.is_staged:
        requested = now + replace(call, unique=None).delay(now)
        fields["unique_key"] = unmerged(unique.key)
        found = {"expected": unique.expected, "calls_seen": unique.calls_seen}
        fields["merge"] = {**unique_fields(unique), **found, "due": requested}
    return fields


def merged_fields(waiting: Mapping[str, Any], call: NewTask, unique: Unique, now: datetime) -> dict[str, Any]:
    """Return the fields of a waiting task that change when a further call is merged into it.

    `merged_calls` always changes, so the update is always a write, and conflicts with a concurrent claim. A task that
    gets other keys or another turn is unparked.
    """
    fields = _changed_fields(waiting, call, unique, now)
    queue = fields.get("queue") or waiting.get("queue") or ""
    if StoredQueue.parse(queue).key and not _ORDER_IN_LINE.isdisjoint(fields):
        fields |= {"queue": str(StoredQueue.parse(queue).unparked), LINE: _REMOVED}
    return fields


def as_expressions(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return `merged_fields` for the `$set` of a pipeline."""
    return {name: "$$REMOVE" if value is _REMOVED else {"$literal": value} for name, value in fields.items()}


def _changed_fields(waiting: Mapping[str, Any], call: NewTask, unique: Unique, now: datetime) -> dict[str, Any]:
    fields: dict[str, Any] = {"merged_calls": waiting.get("merged_calls", 0) + 1, "updated_at": now}
    own = expires_of(call, now)
    earlier = expiry(waiting["created_at"], json.loads(waiting["message"]).get("expires"))
    expires = max(own, earlier) if own and earlier else None
    origin = waiting.get("origin") or {}
    if origin.get("shared") or origin.get("sub_id") != (call.origin and call.origin.sub_id):
        fields |= _shared(waiting, call)
    if _is_backfilled(waiting) and call.rank != BACKFILL_RANK:
        fields |= _as_live_work(waiting, call)
    is_debounced = unique.debounce is not None
    is_older = call.origin is not None and _has_newer_data(
        waiting, call.origin.seq, is_backfilled=call.rank == BACKFILL_RANK
    )
    is_overtaken = call.relayed and call.called_at and call.called_at < waiting.get(AWAITS_RELAY, call.called_at)
    if is_debounced and (is_older or is_overtaken):  # The newest event or call wins.
        return fields
    if is_debounced:
        fields |= {CALLED_AT: call.called_at or now, **({AWAITS_RELAY: now} if call.awaits_relay else {})}
    if is_debounced or (_is_backfilled(waiting) and not is_older):
        fields["message"] = _expiring(call.message, expires) if own else call.message
        fields |= _fields_of_arguments(waiting, call, is_shared="origin" in fields)
    elif expires != earlier:
        fields["message"] = _expiring(waiting["message"], expires)
    if is_debounced:
        fields["not_before"] = _debounced_start(waiting, call, unique, now)
        return fields
    requested = now + call.delay(now)
    if requested < waiting["not_before"]:
        fields["not_before"] = requested
    return fields


def is_superseded_by(task: Mapping[str, Any], later: Mapping[str, Any]) -> bool:
    """Return whether a task that was stored later also has newer arguments."""
    origin = later.get("origin")
    if not origin or (origin.get("shared") and not _is_backfilled(later)):
        return True
    return not _has_newer_data(task, origin.get("seq", 0), is_backfilled=_is_backfilled(later))


def _has_newer_data(task: Mapping[str, Any], seq: int, *, is_backfilled: bool) -> bool:
    """Return whether a task's arguments are newer than the event with the number `seq`.

    A direct call has no number, but it is newer than any backfilled event.
    """
    origin = task.get("origin") or {}
    may_be_direct = not origin or origin.get("shared")
    if is_backfilled and may_be_direct and not _is_backfilled(task):
        return True
    return bool(seq < origin.get("seq", 0))


def _fields_of_arguments(waiting: Mapping[str, Any], call: NewTask, *, is_shared: bool) -> dict[str, Any]:
    """Return the other fields that change when a call's message replaces that of a waiting task."""
    fields: dict[str, Any] = {CHARGES: _REMOVED, LIMIT_KEYS: _REMOVED, **charge_fields(call.charges)}
    if call.origin:
        fields["origin"] = call.origin._replace(shared=is_shared)._asdict()
    has_tags = TRACED_TAGS in call.trace or TAGS in waiting
    # The trace names the event from which these arguments come.
    if call.origin or SOURCE in call.trace or _is_backfilled(waiting) or has_tags:
        fields["trace"] = dict(call.trace)
    if has_tags:  # An erasure by tag must find these arguments.
        fields |= {TAGS: _REMOVED, **tag_fields(call.trace)}
    if call.place:  # An erasure of the caller finds its arguments by this.
        fields |= call.place.fields()
    if is_large(call.message):
        fields["chunks"] = chunk_ids(call.message)
        fields["queue"] = str(StoredQueue.parse(waiting.get("queue") or "").large)
    return fields


def _is_backfilled(waiting: Mapping[str, Any]) -> bool:
    """Return whether a task belongs to a backfill. Its position shows this even if it was given a live rank."""
    return bool(waiting.get("rank") == BACKFILL_RANK or waiting.get("position", 0) >= BACKFILL_POSITIONS)


def _as_live_work(waiting: Mapping[str, Any], call: NewTask) -> dict[str, Any]:
    """Move a backfill's task ahead of the rest of the backfill, because it now runs for a live call too."""
    position = waiting.get("position", 0)
    if position < BACKFILL_POSITIONS:
        return {"rank": call.rank}
    return {"rank": call.rank, "position": position - BACKFILL_POSITIONS, "key_changed": True}


def _shared(waiting: Mapping[str, Any], call: NewTask) -> dict[str, Any]:
    """Return the fields that mark a task as having several callers, so that pausing one of them does not stop it.

    A paused task becomes pending. If another pause applies to it, its claim pauses it again.
    """
    origin = waiting.get("origin") or cast("Origin", call.origin)._asdict()
    resumed = {"state": State.PENDING.value} if waiting.get("state") == State.PAUSED else {}
    return {"origin": {**origin, "shared": True}, **resumed}


def expires_of(call: NewTask, now: datetime) -> datetime | None:
    """Return when a new call expires."""
    return expiry(now, json.loads(call.message).get("expires"))


def _debounced_start(waiting: Mapping[str, Any], call: NewTask, unique: Unique, now: datetime) -> datetime:
    """Return when a debounced task is due after a further call."""
    requested = now + replace(call, unique=None).delay(now)
    if not unique.debounce:
        return requested
    quiet = now + unique.debounce
    if unique.debounce_max:
        quiet = min(quiet, waiting["created_at"] + unique.debounce_max)
    start: datetime = max(waiting["not_before"], quiet, requested)
    return start


def _expiring(message: str, expires: datetime | None) -> str:
    fields = {**json.loads(message), "expires": expires.isoformat() if expires else None}
    return json.dumps(fields, separators=(",", ":"))
