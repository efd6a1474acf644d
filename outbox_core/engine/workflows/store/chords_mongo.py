"""Read and write chords on MongoDB, and fail the chords that wait for a call which was discarded as a duplicate."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import task_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.effect import id_taken
from outbox_core.engine.model.outcomes import DELIVERED, TransitionValues
from outbox_core.engine.model.states import CHECKED, State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import collection_in, session_of
from outbox_core.engine.store.base import EffectCollections, first_of_tenant
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.chords import END, ChordCheck, ChordHead, ChordState, failed_parts, stored_members
from outbox_core.engine.workflows.store.chords_codec import CHORDS, chord_key, chord_updates, decode_chord, decode_head

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.chords import Chord

_MEMBERS_BATCH = 5_000


class Chords(EffectCollections):
    """The methods for chords."""

    def chord_checks(self, chords: Collection[tuple[str, str]]) -> Mapping[tuple[str, str], ChordCheck]:
        """Return the state of each chord, given as a tenant id and a chord id. Expired chords are omitted.

        While a chord still waits, the check reads only one of its members.
        """
        pipeline: list[dict[str, Any]] = [
            {"$match": {"_id": {"$in": [chord_key(*one) for one in chords]}, "tenant_id": self._tenants}},
            {"$project": dict.fromkeys(("tenant_id", "chord_id", "succeeded", "failed", "round", "ended_round"), 1)},
            _any_member("waiting", "chord_id", {"waiting": True}),
            # The next lookup may read every member. A chord that still waits skips it, by looking up an empty id.
            {"$set": {"complete_id": {"$cond": [{"$size": "$waiting"}, "", "$chord_id"]}}},
            _any_member("unsuccessful", "complete_id", {"member": True, "succeeded": {"$ne": True}}),
        ]
        # A new primary's majority snapshot may lack the last part, and no later check would then end the chord.
        latest = self._database.get_collection(CHORDS, read_concern=LOCAL, codec_options=TOLERANT)
        with translated():
            found = {one["_id"]: one for one in latest.aggregate(pipeline, hint="_id_", batchSize=len(chords) + 1)}
        return {
            (tenant_id, chord_id): ChordCheck(chord_id, _state(own), stored_text(own, "round"))
            for tenant_id, chord_id in chords
            if (own := found.get(chord_key(tenant_id, chord_id)))
        }

    def write_chords(self, tasks: Sequence[NewTask], transaction: Transaction | None) -> None:
        """Apply the writes to chords that these calls carry, if any."""
        carrying = [task for task in tasks if task.chord_write]
        for task in carrying:
            self._require_own(task)
        if carrying:
            chords = collection_in(transaction, self._database[CHORDS])
            writes = _chord_writes(carrying, self._now())
            size = self._limits.command_rows
            with translated():
                for start in range(0, len(writes), size):
                    chords.bulk_write(writes[start : start + size], session=session_of(transaction))

    def end_checks(self, effect_ids: Collection[str]) -> None:
        """Mark stored calls of the chord check as done, unless claimed, because the caller has made the checks."""
        self._move(CHECKED, effect_ids, TransitionValues(outcome=DELIVERED))

    def chord_head(self, chord_id: str) -> ChordHead | None:
        """Read a chord without its members, or return None if it has expired."""
        query = {"_id": {"$in": [chord_key(self._tenant, chord_id)]}, "tenant_id": self._tenant, "chord_id": chord_id}
        fields = ["succeeded", "failed", "round", "outer", "related", "place"]
        for own in self._find(CHORDS, query, fields, hint=BY_ID, latest=True):
            return decode_head(own)
        return None

    def _parts_of_duplicates(self, tasks: Sequence[NewTask], duplicates: Container[str]) -> list[NewTask]:
        """Return the calls that fail the work which waits for calls that were discarded because their ids exist.

        A chord would wait forever for a discarded member, so it fails unless the existing task reports to it too. If
        the discarded call was to follow another task, the rest of its canvas fails as well.
        """
        discarded = [task for task in tasks if task.task_id in duplicates and task.bot_id != END]
        discarded = [task for task in discarded if task.members or task.follows]
        keys = [task_key(task.tenant_id, task.task_id) for task in discarded]
        if not keys:
            return []
        query = {"_id": {"$in": keys}, "tenant_id": self._tenants}
        found = self._find(EFFECTS, query, ["members", "state", "last_error"], hint=BY_ID, latest=True)
        by_id = {stored["_id"]: stored for stored in found}
        parts = []
        for key, task in zip(keys, discarded, strict=True):
            stored = by_id.get(key)
            if stored is None:
                continue
            members = [member for member in task.members if member not in stored_members(stored.get("members"))]
            reason = id_taken(task.task_id)
            parts += failed_parts(self._entropy, task.tenant_id, StoredQueue.parse(task.queue), members, reason)
            if task.follows and stored.get("state") == State.FAILED:
                parts.append(task.failing_canvas(self._entropy.token(), stored_text(stored, "last_error")))
            elif task.follows and not task.revoked and (members or not task.members):
                parts.append(task.failing_canvas(self._entropy.token(), reason))
        return parts

    def chord(self, chord_id: str) -> Chord | None:
        """Read a chord and the outcomes of its members from a majority, or return None if it has expired."""
        query = {"tenant_id": self._tenant, "chord_id": chord_id}
        return decode_chord(chord_id, self._find(CHORDS, query, hint="by_chord", batch_size=_MEMBERS_BATCH))


def _any_member(name: str, id_field: str, query: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stage that joins, as `name`, one document of the chord that matches `query`."""
    return first_of_tenant(CHORDS, name, (id_field, "chord_id"), [{"$match": query}], ["_id"])


def _state(own: Mapping[str, Any]) -> ChordState:
    """Return a chord's state, given its document with the lookups `waiting` and `unsuccessful`."""
    if own["waiting"]:
        return ChordState.WAITING
    ended = own if own.get("round") == own.get("ended_round") else {}
    if ended.get("succeeded"):
        return ChordState.ENDED
    if not own["unsuccessful"]:
        return ChordState.SUCCEEDED
    return ChordState.ENDED if ended.get("failed") else ChordState.FAILED


def _chord_writes(tasks: Sequence[NewTask], now: datetime) -> list[UpdateOne | UpdateMany]:
    writes: list[UpdateOne | UpdateMany] = []
    for task in tasks:
        if task.chord_write is None:
            continue
        for change in chord_updates(task.tenant_id, task.chord_write, now):
            own = {"tenant_id": task.tenant_id, "chord_id": change.chord_id}
            operators = {"$set": change.values, "$setOnInsert": change.on_insert}
            update = {name: fields for name, fields in operators.items() if fields}
            if change.key is None:
                writes.append(UpdateMany({**own, **change.condition}, update, hint="by_chord"))
            else:
                writes.append(UpdateOne({"_id": change.key, **own}, update, upsert=True, hint=BY_ID))
    return writes
