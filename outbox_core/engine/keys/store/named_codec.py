"""Build the stored fields of a call by name, and the update that gives it its keys; see `named.py`."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.process import PerProcess
from outbox_core.common.tags import TAGS, tag_fields, with_declared_tags, without_inherited_tags
from outbox_core.engine.keys.named import AWAITS_RELAY, CALLED_AT, named_field
from outbox_core.engine.keys.staged import key_of_calls
from outbox_core.engine.keys.store.unique_codec import key_fields
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.order import in_ms
from outbox_core.engine.model.states import UNFINISHED, State

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.protocols import CallKeys

NAMED_POSITION = "named_position"
"""The field with the position of a call by name. It is removed when the call is given its keys."""

LACKS_KEYS = {NAMED_POSITION: {"$gt": 0}, "state": {"$in": [state.value for state in UNFINISHED]}}
"""The filter of the index `named`, which a query must include to use it. Changing it needs a schema step."""

_MAX_LEAD_MICROSECONDS = 10_000_000


class _Positions:
    """Keeps the calls of one process in order, when some are calls by name and others have ordering keys.

    A position is a time in microseconds. A call with a key gets it from MongoDB, and a call by name from this class,
    which only has an estimate of the server time. Positions keep increasing when that estimate steps back, unless it
    does so by 10 s or more.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._last = 0
        self._last_named = 0

    def next(self, now: datetime) -> int:
        """Return the position of a call by name."""
        with self._lock:
            self._last = self._last_named = _after(self._last, now) or in_ms(now) * 1000
            return self._last

    def least(self, now: datetime) -> int:
        """Return the first position that a call with a key may get, or 0 if the server time is late enough."""
        return _after(self._last_named, now)

    def note(self, position: int, now: datetime) -> None:
        """Remember the position that a call with a key has got."""
        with self._lock:
            self._last = max(position, _after(self._last, now) - 1)


def _after(position: int, now: datetime) -> int:
    """Return the next position, or 0 if this one is in the past or too far in the future."""
    return position + 1 if 0 <= position - in_ms(now) * 1000 < _MAX_LEAD_MICROSECONDS else 0


own_positions = PerProcess(_Positions)


def order_fields(task: NewTask, now: datetime, position: int) -> dict[str, Any]:
    """Return the fields by which a worker can later put a new call in its place. `position` is 0 if it has none."""
    fields = named_field(task.named)
    if task.named:
        fields[NAMED_POSITION] = position or own_positions.get().next(now)
    if task.awaits_relay:
        fields[AWAITS_RELAY] = now
    if (task.relayed or task.waiting_signal) and task.called_at:
        fields[CALLED_AT] = task.called_at
    return fields


def keys_update(stored: StoredEffect, keys: CallKeys) -> list[dict[str, Any]]:
    """Return the update that ends any claim of a call, and makes it wait for its keys. A unique call is staged."""
    is_claimed = {"$eq": ["$state", State.CLAIMED.value]}
    fields: dict[str, Any] = {
        NAMED_POSITION: "$$REMOVE",
        "state": {"$cond": [is_claimed, State.PENDING.value, "$state"]},
        "not_before": {"$cond": [is_claimed, {"$ifNull": ["$due_at", "$not_before"]}, "$not_before"]},
    }
    values: dict[str, Any] = {}
    key = keys.ordering
    called_at = stored.created_at
    due = stored.due_at or stored.not_before
    if keys.unique and called_at and due:  # The claim of a call with damaged times reports them.
        key = key or key_of_calls(keys.unique.key)
        staged = replace(keys.unique, is_staged=True)
        call = NewTask(tenant_id="", task_id="", bot_id="", message="", due=due, unique=staged)
        values |= key_fields(call, called_at)
        values["not_before"] = called_at + call.delay(called_at)
    if keys.tags or (keys.unique and TAGS in stored.document):
        trace = stored.document.get("trace") or {}
        if keys.unique:  # Its sender did not know that it is unique.
            trace = without_inherited_tags(trace)
        trace = with_declared_tags(trace, keys.tags or {})
        fields[TAGS] = "$$REMOVE"
        values |= {"trace": trace, **tag_fields(trace)}
    if key:
        values |= key.fields(stored.document.get("position") or stored.document[NAMED_POSITION])
        fields |= {"state": State.BLOCKED.value, "key_held": "$$REMOVE"}
    return [{"$set": fields | {name: {"$literal": value} for name, value in values.items()}}]
