"""The stored form of a chord: one document for the chord, and one for each member.

A member's document also stores its part, the record of how it has ended.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, NamedTuple, assert_never

from outbox_core.common.limits import RUN_TTL, SHORTEST_RETENTION
from outbox_core.common.payload import stored_ids, stored_text
from outbox_core.engine.mongo.decoding import chunk_fields
from outbox_core.engine.workflows.chord_writes import (
    ChordEnded,
    ChordKept,
    ChordReopened,
    ChordStarted,
    MemberAdded,
    Part,
)
from outbox_core.engine.workflows.chords import Chord, ChordHead, stored_members, task_ids
from outbox_core.engine.workflows.places import stored_place
from outbox_core.errors import DefinitiveError

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.workflows.chord_writes import ChordWrite

CHORDS = "chords"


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
            yield ChordUpdate(chord_id, chord_key(tenant_id, chord_id, write.task_id), _part_values(write), on_insert)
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
    return Chord(own["body"], [*shape, *(member["task_id"] for member in added)], parts, decode_head(own))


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
