"""The reads on MongoDB with which operators find the tasks, chords and steps of a workflow.

Of a long workflow's pages of steps, only a part is read; see `engine/workflows/pages.py`.
"""

from __future__ import annotations

import json
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.outcomes import RAISED
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.places import root_key
from outbox_core.engine.workflows.store.chords_mongo import CHORDS, chord_key
from outbox_core.tasks.states import NEVER_FINISHED

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.store.store import Store

_MAX_MERGED_KEYS = 100
"""For more keys, MongoDB would read every match before it sorts them."""


class MongoWorkflows:
    """Reads of tasks and chords for a view of their workflow. A `tenant_id` of None stands for every tenant."""

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)

    def _find(
        self, collection: str, query: Mapping[str, Any], fields: Sequence[str], hint: str, limit: int = 0
    ) -> Sequence[Mapping[str, Any]]:
        with translated():
            return list(self._database[collection].find(query, _only(fields), hint=hint, limit=limit))

    def tasks(self, tenant_id: str | None, task_ids: Sequence[str], fields: Sequence[str]) -> Sequence[StoredEffect]:
        """Return fields of the tasks with these ids."""
        query = {"event_id": {"$in": list(task_ids)}, "kind": TASK, **_of(tenant_id)}
        return list(map(StoredEffect, self._find(EFFECTS, query, fields, "by_task_id")))

    def progress(self, tenant_id: str | None, task_ids: Sequence[str], fields: Sequence[str]) -> Sequence[StoredEffect]:
        """Like `tasks`. The field `awaited_groups` has the chord of a group that the task waits for."""
        query = {"event_id": {"$in": list(task_ids)}, "kind": TASK, **_of(tenant_id)}
        steps = {"$objectToArray": {"$cond": [{"$eq": [{"$type": "$steps"}, "object"]}, "$steps", {}]}}
        groups = {"$filter": {"input": steps, "cond": {"$and": ["$$this.v.group_size", {"$not": ["$$this.v.error"]}]}}}
        projection = {
            **dict.fromkeys(fields, True),
            "awaited_groups": {"$map": {"input": groups, "in": "$$this.v.chord_id"}},
        }
        with translated():
            return list(map(StoredEffect, self._database[EFFECTS].find(query, projection, hint="by_task_id")))

    def count_members(self, chords: Sequence[tuple[str, str]]) -> Sequence[tuple[int, int]]:
        """Return how many members have ended, and how many there are, for each pair of a tenant and a chord's id."""
        tenant_ids, chord_ids = map(list, zip(*chords, strict=True))
        chord = {"tenant": "$tenant_id", "id": "$chord_id"}
        has_ended = {"$cond": [{"$eq": ["$waiting", True]}, 0, 1]}
        pipeline: list[dict[str, Any]] = [
            {"$match": {"tenant_id": {"$in": tenant_ids}, "chord_id": {"$in": chord_ids}, "member": True}},
            {"$group": {"_id": chord, "done": {"$sum": has_ended}, "total": {"$sum": 1}}},
        ]
        with translated():
            found = list(self._database[CHORDS].aggregate(pipeline, hint="by_chord"))
        counts = {(one["_id"]["tenant"], one["_id"]["id"]): (one["done"], one["total"]) for one in found}
        return [counts.get(key, (0, 0)) for key in chords]

    def unsuccessful_canvases(self, tenant_id: str | None, root_ids: Sequence[str]) -> set[tuple[str, str]]:
        """Return the tenant and the root's id of each of these canvases that has a task which has not succeeded."""
        unsuccessful = [{"state": {"$ne": State.DONE.value}}, {"outcome": {"$in": [*NEVER_FINISHED, RAISED]}}]
        keys = [*root_ids, *map(root_key, root_ids)]  # The members of a group have its id, and no root.
        query = {"related": {"$in": keys}, "place.parent": None, "$or": unsuccessful}
        pipeline: list[dict[str, Any]] = [
            {"$match": {**query, **_of(tenant_id)}},
            {"$group": {"_id": {"tenant": "$tenant_id", "root": {"$ifNull": ["$place.root", "$place.group"]}}}},
        ]
        with translated():
            found = [one["_id"] for one in self._database[EFFECTS].aggregate(pipeline, hint="related")]
        return {(stored_text(one, "tenant"), stored_text(one, "root")) for one in found}

    def has_failure(self, tenant_id: str, key: str) -> bool:
        """Return whether a task or a chord that has this key in `related` is failed."""
        related = {"related": key, "tenant_id": tenant_id}
        if self._find(EFFECTS, {**related, "state": State.FAILED.value}, ["state"], "related", 1):
            return True
        has_failed = {"failed": True, "succeeded": {"$ne": True}}
        return bool(self._find(CHORDS, {**related, **has_failed}, ["failed"], "related", 1))

    def related_tasks(
        self, tenant_id: str | None, keys: Sequence[str], fields: Sequence[str], limit: int
    ) -> Sequence[StoredEffect]:
        """Return fields of tasks that have one of these keys in `related`. For a few keys, the newest come first."""
        query = {"related": {"$in": list(keys)}, **_of(tenant_id)}
        with translated():
            found = self._database[EFFECTS].find(query, _only(fields), hint="related", limit=limit)
            if len(keys) <= _MAX_MERGED_KEYS:
                found = found.sort("created_at", -1)
            return list(map(StoredEffect, found))

    def chords(self, tenant_id: str, chord_ids: Sequence[str], fields: Sequence[str]) -> Sequence[Mapping[str, Any]]:
        """Return fields of the chords with these ids."""
        keys = [chord_key(tenant_id, chord_id) for chord_id in chord_ids]
        return self._find(CHORDS, {"_id": {"$in": keys}, **_of(tenant_id)}, fields, "_id_")

    def related_chords(
        self, tenant_id: str | None, keys: Sequence[str], fields: Sequence[str], limit: int
    ) -> Sequence[Mapping[str, Any]]:
        """Return fields of chords that have one of these keys in `related`."""
        return self._find(CHORDS, {"related": {"$in": list(keys)}, **_of(tenant_id)}, fields, "related", limit)

    def following(self, tenant_id: str, keys: Sequence[str], after: Sequence[str], since: datetime) -> Sequence[str]:
        """Return the ids of the tasks, and of the chords' members, that directly follow those in `after`.

        They must have one of `keys` in `related`, and the tasks must have been stored `since` a time.
        """
        follows = {"place.after": {"$in": list(after)}, "place.on_error": None}
        query = {"related": {"$in": list(keys)}, **follows, **_of(tenant_id)}
        tasks = self._find(EFFECTS, {**query, "created_at": {"$gte": since}}, ["event_id"], "related")
        members = [
            task_id for chord in self._find(CHORDS, query, ["shape"], "related") for task_id in member_ids(chord)
        ]
        return [*(stored_text(task, "event_id") for task in tasks), *members]

    def open_members(self, tenant_id: str, chord_ids: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        """Return `task_id` and `waiting` of the chords' members that have not succeeded."""
        query = {**_of(tenant_id), "chord_id": {"$in": list(chord_ids)}, "member": True, "succeeded": {"$ne": True}}
        return self._find(CHORDS, query, ["task_id", "waiting"], "by_chord", limit)


def _only(fields: Sequence[str]) -> dict[str, bool]:
    return {"_id": False, **dict.fromkeys(fields, True)}


def _of(tenant_id: str | None) -> dict[str, str]:
    return {} if tenant_id is None else {"tenant_id": tenant_id}


def listing_pages_from(task: StoredEffect, start: int, without: Container[str] = ()) -> StoredEffect:
    """Return a copy of a task that lists only its paged steps from a position on, `without` some pages."""
    steps = {}
    for position, step in task.steps.items():
        kept = [one for one in step.pages if one.last >= start and one.page_id not in without]
        ranges = [[one.page_id, max(one.first, start), one.last] for one in kept]
        steps[position] = {**step.document, "pages": ranges}
    return replace(task, document={**task.document, "steps": steps})


def values_in_page(text: str) -> list[tuple[str, str]]:
    """Return the name and encoded value of each step of a page that has one. A damaged page has none."""
    try:
        return [(step["name"], step["value"]) for step in json.loads(text).values() if "value" in step]
    except (ValueError, TypeError, LookupError, AttributeError):
        return []


def member_ids(chord: Mapping[str, Any]) -> list[str]:
    """Return the task ids in the `shape` of a stored chord, which may be malformed."""
    return re.findall(r'"([^"]+)"', stored_text(chord, "shape"))
