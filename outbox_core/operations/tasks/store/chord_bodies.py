"""Remove the body of an ended chord once none of its tasks is kept, if that body holds tags.

A chord can outlast its tasks by up to 90 days. Its members' results stay, because a copy of the body may read them.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import ID_PATTERN, task_key
from outbox_core.common.limits import DONE_TTL, MAX_COMMAND_ROWS, SHORTEST_RETENTION
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_ids, stored_time
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.features import UnlessIndexIsPending
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.chunks import CHUNKS
from outbox_core.engine.workflows.store.chords_codec import CHORDS, chord_key
from outbox_core.operations.tasks.store.needed import NeededTasks

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.tasks.store.ended import Document

_REMOVE_BODY = {"$set": {"body": ""}, "$unset": {CHUNKS: "", "review_at": ""}}


def chords_to_review(database: Database[dict[str, Any]], now: datetime, limit: int) -> dict[str, list[str]]:
    """Return the ids of the chords whose tasks may have expired, by tenant."""
    chords = database.get_collection(CHORDS, codec_options=TOLERANT)
    query = {"tenant_id": {"$regex": rf"^{ID_PATTERN}\z"}, "chord_id": {"$type": "string"}, "review_at": {"$lte": now}}
    ids = defaultdict(list)
    with UnlessIndexIsPending(), translated():
        for chord in chords.find(query, ["tenant_id", "chord_id"], hint="review", limit=limit):
            ids[chord["tenant_id"]].append(chord["chord_id"])
    return ids


class ChordBodies(NeededTasks):
    """The method for the retention of chords' bodies."""

    def review_chords(self, chord_ids: Sequence[str], now: datetime) -> None:
        """Remove the bodies of those ended chords that have no kept task. Postpone the review of the others."""
        wanted = self._in_states([*UNFINISHED, State.FAILED])
        with translated():
            # This is read first. If a retried member succeeds meanwhile, it is found among the kept tasks.
            heads = self._heads(chord_ids)
            needed = {head["chord_id"] for head in heads if not head.get("expires_at")} | self._retriable(heads, wanted)
            times = dict.fromkeys(needed, now + SHORTEST_RETENTION)
            times |= self._kept_until({*chord_ids} - needed, now)
            still_due = {"tenant_id": self._tenant, "review_at": {"$lte": now}}
            updates = []
            for chord_id in chord_ids:
                query = {"_id": chord_key(self._tenant, chord_id), **still_due}
                update = {"$set": {"review_at": times[chord_id]}} if chord_id in times else _REMOVE_BODY
                updates.append(UpdateOne(query, update, hint=BY_ID))
            self._chords.bulk_write(updates, ordered=False)

    def _kept_until(self, chord_ids: Collection[str], now: datetime) -> dict[str, datetime]:
        """Return when the last member or later task may expire, for the chords that still have any."""
        query = {"tenant_id": self._tenant, "chord_id": {"$in": list(chord_ids)}}
        chords_of_tasks = defaultdict(list)
        for part in self._chords.find(query, ["chord_id", "task_id", "related"], hint="by_chord"):
            for task_id in stored_ids([part.get("task_id"), *stored_ids(part.get("related"))]):
                chords_of_tasks[task_key(self._tenant, task_id)].append(part["chord_id"])
        times: dict[str, datetime] = {}
        for keys in pages_of(list(chords_of_tasks), MAX_COMMAND_ROWS):
            kept = {"_id": {"$in": keys}, "tenant_id": self._tenant, "erased": None}
            for task in self._effects.find(kept, ["expires_at", "review_at", "done_at"], hint=BY_ID):
                if (until := _end_of_retention(task, now)) > now:
                    for chord_id in chords_of_tasks[task["_id"]]:
                        times[chord_id] = max(until, times.get(chord_id, until))
        return times


def _end_of_retention(task: Document, now: datetime) -> datetime:
    """Return when a task expires or, if that is not decided, when to look at it again."""
    if expires_at := stored_time(task, "expires_at"):
        return expires_at
    done_at = stored_time(task, "done_at")
    if done_at is None:
        return now + SHORTEST_RETENTION
    latest = done_at + DONE_TTL
    review_at = stored_time(task, "review_at") or latest
    return min(latest, review_at if review_at > now else now + SHORTEST_RETENTION)
