"""Read the waits, holds and unread signals of the stored calls. No index has them, so this reads the documents."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import pymongo

from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import COUNT_S
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.paths import OPEN_WAIT
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY
from outbox_core.engine.workflows.store.inbox_codec import MOVED, unread_entries
from outbox_core.engine.workflows.store.paths_codec import HAS_CURRENT_WAIT, TARGET_LABEL
from outbox_core.engine.workflows.store.steps_codec import text_of

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.store.store import Store

_LINES = [DELIVER, SIGNAL_ENTITY]
_WAITING = [State.PENDING.value, State.PAUSED.value]
_UNCLAIMED = {"$in": [*_WAITING, State.BLOCKED.value, State.FAILED.value]}
_ONE_BATCH = 100_000

_HAS_FIGURES = {"$or": [{field: {"$exists": True}} for field in ("waits_for", OPEN_WAIT, "signals")]}
"""Leaves out the plain calls of a backlog before they are grouped, which costs more than reading them."""

_IS_FAILED = {"$eq": ["$state", State.FAILED.value]}
_IS_HELD = {"$and": [f"${OPEN_WAIT}.held_at", HAS_CURRENT_WAIT["$expr"], {"$not": [_IS_FAILED]}]}
_IS_SUSPENDED = {"$and": ["$waits_for", {"$eq": ["$state", State.PENDING.value]}]}
_MAY_READ_SIGNALS = {"$and": [{"$gt": ["$signals", {"$literal": {}}]}, {"$not": ["$undone_by"]}]}
_SENT_AT = {"$map": {"input": unread_entries(), "in": "$$this.v.at"}}

_BY_STEP = {
    "_id": {
        "name": "$bot_id",
        "target": {"$cond": [_IS_SUSPENDED, {"$ifNull": [f"${OPEN_WAIT}.{TARGET_LABEL}", "$waits_for"]}, ""]},
    },
    # Release 0.9.0 does not store `since`. Its last suspension may be later than the beginning of the wait.
    "since": {"$min": {"$ifNull": [f"${OPEN_WAIT}.since", "$updated_at"]}},
    "example": {"$first": {"id": "$_id", "target": "$waits_for"}},
    "held": {"$sum": {"$cond": [_IS_HELD, 1, 0]}},
    "unread": {"$sum": {"$cond": [_MAY_READ_SIGNALS, {"$size": unread_entries()}, 0]}},
    "sent_at": {"$min": {"$cond": [_MAY_READ_SIGNALS, {"$min": _SENT_AT}, None]}},
}


class StoredCalls(NamedTuple):
    """Figures of some calls of one task."""

    name: str
    waits: list[tuple[str, datetime, str]]
    """The oldest waits of one kind, oldest first: each one's `wait_target`, when it began, and a call's effect id."""
    held: int
    unread: int
    sent_at: datetime | None
    """When the oldest unread signal was sent."""


class MongoWorkflowCounts:
    """Reads across tenants. Every call may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._effects = store.database.get_collection(EFFECTS, codec_options=TOLERANT)

    def calls(self, backlogs: Mapping[str, int], steps: int, budget: int) -> list[StoredCalls]:
        """Summarize unfinished and failed calls: as many of each task as `backlogs` allows, and `budget` of the others.

        Each result has the oldest wait in at most so many `steps`.
        """
        output = {"label": "$_id.target", "since": "$since", "id": "$example.id", "target": "$example.target"}
        oldest = {"n": steps, "sortBy": {"since": 1}, "output": output}
        by_kind = {
            "_id": {"name": "$_id.name", "kind": {"$first": {"$split": [text_of("$_id.target", ""), ":"]}}},
            "waits": {"$topN": oldest},
            "held": {"$sum": "$held"},
            "unread": {"$sum": "$unread"},
            "sent_at": {"$min": "$sent_at"},
        }
        stages: list[dict[str, Any]] = [{"$match": _HAS_FIGURES}, {"$group": _BY_STEP}, {"$group": by_kind}]

        def read(index: str, state: object, names: object, limit: int) -> list[StoredCalls]:
            return self._read(index, {"kind": TASK, "state": state, "bot_id": names}, [{"$limit": limit}, *stages])

        found = read("tasks_by_name", _UNCLAIMED, {"$nin": [*_LINES, *backlogs]}, budget)
        for name in backlogs.keys() - _LINES:
            found += read("tasks_by_name", _UNCLAIMED, name, backlogs[name])
        return found + read("due", State.CLAIMED.value, {"$nin": _LINES}, budget)

    def lines(self, budget: int) -> list[StoredCalls]:
        """Summarize the signals that wait in lines. Except for the holders, that reads only index keys."""
        names = {"kind": TASK, "bot_id": {"$in": _LINES}}
        holders = {**names, MOVED: None}
        reads: list[tuple[str, dict[str, Any], str]] = [
            ("tasks_by_name", {**names, "state": State.BLOCKED.value}, "$not_before"),
            ("tasks_by_name", {**holders, "state": {"$in": _WAITING}}, "$created_at"),
            ("due", {**holders, "state": State.CLAIMED.value}, "$created_at"),
        ]
        found = []
        for index, query, stored_at in reads:
            group = {"_id": {"name": "$bot_id"}, "unread": {"$sum": 1}, "sent_at": {"$min": stored_at}}
            found += self._read(index, query, [{"$limit": budget}, {"$group": group}])
        return found

    def _read(self, index: str, query: dict[str, Any], stages: list[dict[str, Any]]) -> list[StoredCalls]:
        with translated(), pymongo.timeout(COUNT_S):
            groups = self._effects.aggregate([{"$match": query}, *stages], hint=index, batchSize=_ONE_BATCH)
            return list(map(_decoded, groups))


def _decoded(group: dict[str, Any]) -> StoredCalls:
    waits = [(one, stored_time(one, "since")) for one in group.get("waits", ()) if stored_text(one, "label")]
    return StoredCalls(
        name=stored_text(group["_id"], "name"),
        waits=[(stored_text(one, "target"), since, stored_text(one, "id")) for one, since in waits if since],
        held=group.get("held", 0),
        unread=group["unread"],
        sent_at=stored_time(group, "sent_at"),
    )
