"""Read and write chords on MongoDB, and fail the chords that wait for a call which was discarded as a duplicate.

A chord is stored as one document for the chord, and one for each member. A member's document also stores its part, the
record of how it has ended.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, NamedTuple, assert_never

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import task_key
from outbox_core.common.limits import RUN_TTL, SHORTEST_RETENTION
from outbox_core.common.payload import stored_ids, stored_text, stored_time
from outbox_core.engine.model.effect import id_taken
from outbox_core.engine.model.outcomes import DELIVERED, TransitionValues
from outbox_core.engine.model.states import CHECKED, State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.decoding import chunk_fields
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import collection_in, session_of
from outbox_core.engine.store.base import EffectCollections, first_of_tenant
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.chord_writes import (
    ChordEnded,
    ChordKept,
    ChordReopened,
    ChordStarted,
    MemberAdded,
    Part,
)
from outbox_core.engine.workflows.chords import (
    END,
    Chord,
    ChordCheck,
    ChordHead,
    ChordState,
    failed_parts,
    stored_members,
    task_ids,
)
from outbox_core.engine.workflows.places import stored_place
from outbox_core.errors import DefinitiveError

if TYPE_CHECKING:
    from collections.abc import Collection, Container, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.workflows.chord_writes import ChordWrite

_MEMBERS_BATCH = 5_000

CHORDS = "chords"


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


class ChordUpdate(NamedTuple):
    """An upsert of the document `key` or, if `key` is None, an update of every document of the chord."""

    chord_id: str
    key: str | None
    values: Mapping[str, Any]
    on_insert: Mapping[str, Any]
    condition: Mapping[str, Any] = {}
    """A filter that limits an update of every document."""


def chord_key(tenant_id: str, chord_id: str, task_id: str = "#") -> str:
    """Return the id of a member's document or, without `task_id`, of the chord's document."""
    return f"{tenant_id}|{chord_id}|{task_id}"


def chord_updates(tenant_id: str, write: ChordWrite, now: datetime) -> Iterator[ChordUpdate]:
    """Yield the updates for a write. Each can be repeated, and a failure never replaces a success."""
    chord_id = write.chord_id
    own_key = chord_key(tenant_id, chord_id)
    match write:
        case ChordStarted(_, body, shape, place, outer):
            fields: dict[str, Any] = {"body": body, "shape": json.dumps(shape), **(place.fields() if place else {})}
            fields |= chunk_fields(body)
            if outer:
                fields["outer"] = [list(member) for member in outer]
            yield ChordUpdate(chord_id, own_key, {}, fields)
            for task_id in task_ids(shape):
                key = chord_key(tenant_id, chord_id, task_id)
                yield ChordUpdate(chord_id, key, {}, {"task_id": task_id, "member": True, "waiting": True})
        case MemberAdded(_, task_id):
            values = {"task_id": task_id, "member": True, "added_at": now, "expires_at": None}
            yield ChordUpdate(chord_id, chord_key(tenant_id, chord_id, task_id), values, {"waiting": True})
        case Part():
            # The upsert inserts only if the chord has expired, or if the member has not been added to it yet.
            on_insert = {"task_id": write.task_id, "expires_at": now + RUN_TTL}
            values = {**_part_values(write), "ended_at": now}
            yield ChordUpdate(chord_id, chord_key(tenant_id, chord_id, write.task_id), values, on_insert)
        case ChordEnded(_, succeeded, keep, round_id, body, has_tags):
            ended: dict[str, Any] = {"succeeded" if succeeded else "failed": True}
            if round_id:
                ended["ended_round"] = round_id
            if has_tags:
                ended["review_at"] = now + SHORTEST_RETENTION
            yield ChordUpdate(chord_id, own_key, {**ended, "body": body} if body else ended, {})
            yield ChordUpdate(chord_id, None, {"expires_at": now + keep}, {})
        case ChordReopened(_, round_id, members):
            yield ChordUpdate(chord_id, own_key, {"round": round_id}, {})
            for task_id in members:
                key = chord_key(tenant_id, chord_id, task_id)
                yield ChordUpdate(chord_id, key, {"waiting": True, "error": "", "reason": ""}, {"task_id": task_id})
            yield ChordUpdate(chord_id, None, {"expires_at": None}, {})
        case ChordKept(_, keep):
            expires_earlier = {"expires_at": {"$lt": now + keep}}
            yield ChordUpdate(chord_id, None, {"expires_at": now + keep}, {}, expires_earlier)
        case _:
            assert_never(write)


def _part_values(part: Part) -> dict[str, Any]:
    if part.succeeded:
        values = {"succeeded": True, "value": part.value, "root_id": part.root_id, **chunk_fields(part.value)}
        return {"waiting": False, **values}
    if part.value:
        return {"waiting": False, "error": part.value}
    late = {"value": part.late_value, **chunk_fields(part.late_value)} if part.late_value else {}
    return {"waiting": False, "reason": part.reason, **late}


def decode_chord(chord_id: str, documents: Sequence[Mapping[str, Any]]) -> Chord | None:
    """Build a chord from its documents, or return None if it has expired. Raises DefinitiveError if it is damaged."""
    try:
        return _chord(chord_id, documents)
    except (KeyError, TypeError, ValueError) as error:
        raise DefinitiveError(f"the stored chord {chord_id} is damaged: {type(error).__name__}") from error


def _chord(chord_id: str, documents: Sequence[Mapping[str, Any]]) -> Chord | None:
    own = next((document for document in documents if "shape" in document), None)
    if own is None:
        return None
    members = [document for document in documents if document.get("member")]
    shape = json.loads(own["shape"])
    original = set(task_ids(shape))
    added = [member for member in members if member["task_id"] not in original]
    added.sort(key=lambda member: member["added_at"])
    ended = [member for member in members if member.get("waiting") is not True]
    parts = {member["task_id"]: _part(chord_id, member) for member in ended}
    ended_at = max(filter(None, (stored_time(member, "ended_at") for member in ended)), default=None)
    return Chord(own["body"], [*shape, *(member["task_id"] for member in added)], parts, decode_head(own), ended_at)


def decode_head(own: Mapping[str, Any]) -> ChordHead:
    """Decode the document of the chord itself, as opposed to those of its members."""
    place = stored_place(own.get("place"))
    return ChordHead(
        round=stored_text(own, "round"),
        succeeded=bool(own.get("succeeded")),
        failed=bool(own.get("failed")),
        outer=stored_members(own.get("outer")),
        later=tuple(stored_ids(own.get("related"))),
        has_predecessor=bool(place and place.after),
    )


def _part(chord_id: str, document: Mapping[str, Any]) -> Part:
    succeeded = document.get("succeeded") is True
    return Part(
        chord_id,
        document["task_id"],
        succeeded,
        value=stored_text(document, "value" if succeeded else "error"),
        reason=stored_text(document, "reason"),
        root_id=stored_text(document, "root_id"),
        late_value="" if succeeded else stored_text(document, "value"),
    )
