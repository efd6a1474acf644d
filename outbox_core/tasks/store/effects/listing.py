"""Reading effects by id, by event and in pages."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import dead_event_key, join_key
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.order import EffectPosition, in_ms, parse_position, position_text
from outbox_core.engine.model.repeats import launch_id_range
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.decoding import (
    StoredAttributes,
    document_id,
    prefix_range,
)
from outbox_core.engine.mongo.documents import whole_number
from outbox_core.engine.mongo.indexes import BY_ID, STATE_INDEX
from outbox_core.engine.store.base import READ_BATCH, EffectCollections
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.transitions_codec import FIRST_DATE, LAST_DATE
from outbox_core.tasks.store.effects.model import MAX_SCANNED, CreatedEffect, EffectPage
from outbox_core.tasks.store.scan_codec import of_subscription

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence


_INDEXED_BY_SUBSCRIPTION = (State.PAUSED, State.FAILED)
_IDENTITY_FIELDS = ["seq", "event_id", "kind", "sub_id"]
_EVENT_BATCH = 100
_AUDIT_BATCH = 5_000

FINISHED_AT = {State.FAILED: "updated_at", State.DONE: "done_at"}
"""Finished effects are listed by these fields, newest first. The others are listed by `not_before`, oldest first."""


class Listing(EffectCollections):
    """The methods that list effects and run records."""

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return raw effects in id order after `after`."""
        terms = {name: value for name, value in (("state", state), ("sub_id", sub_id)) if value is not None}
        return self._find(EFFECTS, self._all_after(after) | terms, hint=BY_ID, sort=BY_ID, limit=limit)

    def walk(self, after: str, limit: int) -> Sequence[CreatedEffect]:
        """Return up to `limit` effects in id order after `after`, without their attributes."""
        query = self._all_after(after)
        found = self._find(
            EFFECTS, query, _IDENTITY_FIELDS, hint=BY_ID, sort=BY_ID, limit=limit, batch_size=limit, lenient=True
        )
        return [self._decode_created(document) for document in found]

    def made(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[CreatedEffect]:
        """Return the effects of these events and the dead events of these documents, in one read."""
        clauses = [self._event_range(event_id) for event_id in event_ids]
        dead = [dead_event_key(self._tenant, stored_id) for stored_id in document_ids]
        if dead:
            clauses.append({"_id": {"$in": dead}})
        if not clauses:
            return []
        query = {"$or": clauses, "tenant_id": self._tenant}
        fields = [*_IDENTITY_FIELDS, "attributes"]
        found = self._find(EFFECTS, query, fields, hint=BY_ID, batch_size=_AUDIT_BATCH, lenient=True)
        return [self._decode_created(document) for document in found]

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return raw effects by id, omitting missing ones."""
        return self._by_ids(EFFECTS, effect_ids)

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return raw run records by effect id, omitting missing ones. A run record can outlive its effect."""
        return self._by_ids(RUNS, effect_ids)

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        """Return the raw effects of these events in id order, including dead events of these events or documents."""
        events = list(event_ids)
        documents = {*document_ids, *(join_key(self._tenant, event_id) for event_id in events)}
        dead = [dead_event_key(self._tenant, document) for document in documents]
        found = self._by_ids(EFFECTS, dead) | self._by_events(EFFECTS, events)
        return [found[key] for key in sorted(found)]

    def launches_of(self, event_ids: Iterable[str], sub_id: str) -> Sequence[StoredEffect]:
        """Return one subscription's first and repeated launches of these events, ordered by id."""
        found = self._by_events(EFFECTS, event_ids, sub_id)
        return [StoredEffect(found[key]) for key in sorted(found)]

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """Return the raw run records of these events by effect id. A run record can outlive its effect."""
        return self._by_events(RUNS, event_ids)

    def _all_after(self, after: str) -> dict[str, Any]:
        """Return a filter on the tenant's `_id` range. No other index contains all of its effects."""
        bounds = prefix_range(join_key(self._tenant, ""))["_id"]
        return {"_id": {**bounds, "$gt": max(after, bounds["$gt"])}, "tenant_id": self._tenant}

    def _event_range(self, event_id: str, sub_id: str = "") -> dict[str, Any]:
        if sub_id:
            first, end = launch_id_range(self._tenant, event_id, sub_id)
            return {"_id": {"$gte": first, "$lt": end}}
        return prefix_range(join_key(self._tenant, event_id, ""))

    def _by_events(self, collection: str, event_ids: Iterable[str], sub_id: str = "") -> dict[str, Mapping[str, Any]]:
        found: list[Mapping[str, Any]] = []
        for ids in pages_of(list(event_ids), _EVENT_BATCH):
            query = {"$or": [self._event_range(event_id, sub_id) for event_id in ids], "tenant_id": self._tenant}
            found += self._find(collection, query, hint=BY_ID, batch_size=READ_BATCH[collection])
        return {document["_id"]: document for document in found}

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> EffectPage:
        """Return a page of raw effects in one state.

        Live effects sort by due time, oldest first; paused ones by subscription, then due time. Failed and done effects
        sort by when they reached that state, newest first. Ties follow creation order in the same direction. Effects
        without a valid sort time are omitted.

        Raises InvalidInputError unless `after` is empty or a `next_after`. A page scans at most MAX_SCANNED effects, so
        with `sub_id` it can be short or empty without being the last.
        """
        wanted = State(state)
        cursor = parse_position(after, wanted.value, sub_id)
        filtered = sub_id is not None and wanted not in _INDEXED_BY_SUBSCRIPTION
        scan_limit = max(limit, MAX_SCANNED) if filtered else limit
        found = self._scan(wanted, None if filtered else sub_id, cursor, scan_limit + 1)
        scanned = found[:scan_limit]
        effects = []
        for position, effect in enumerate(scanned, 1):
            if not filtered or sub_id in (effect.get("sub_id"), StoredEffect(effect).origin_sub_id):
                effects.append(effect)
            if len(effects) == limit:
                scanned = scanned[:position]
                break
        more = 0 < len(scanned) < len(found)
        return EffectPage(effects, _next_after(wanted, scanned, cursor) if more else "", len(scanned))

    def _scan(
        self, state: State, sub_id: str | None, cursor: EffectPosition | None, limit: int
    ) -> Sequence[dict[str, Any]]:
        """Return up to `limit` effects in a state, starting at a pagination cursor."""
        wanted = {} if sub_id is None else of_subscription(sub_id)
        if state is not State.PAUSED:
            return self._read_in_order(state, wanted, cursor, limit)
        # Paused effects sort by `sub_id`: finish that of the previous page, then read the later ones.
        ids = wanted.get("sub_id", {"$gte": ""})
        if cursor is None:
            return self._read_in_order(state, {**wanted, "sub_id": ids}, None, limit)
        found = self._read_in_order(state, {**wanted, "sub_id": cursor.sub_id}, cursor, limit)
        if sub_id != cursor.sub_id and len(found) < limit:
            later = {**wanted, "sub_id": {**ids, "$gt": cursor.sub_id}}
            return [*found, *self._read_in_order(state, later, None, limit - len(found))]
        return found

    def _read_in_order(
        self, state: State, wanted: Mapping[str, Any], cursor: EffectPosition | None, limit: int
    ) -> Sequence[dict[str, Any]]:
        newest_first = state in FINISHED_AT
        time = FINISHED_AT.get(state, "not_before")
        times = {"$gte": FIRST_DATE, "$lte": LAST_DATE}
        skip = 0
        if cursor is not None:
            times["$lte" if newest_first else "$gte"] = cursor.at
            skip = cursor.skip
        query = {"tenant_id": self._tenant, "state": state.value, **wanted, time: times}
        sort = [(time, -1 if newest_first else 1)]
        if state is State.PAUSED:
            sort.insert(0, ("sub_id", 1))
        return self._find(EFFECTS, query, hint=STATE_INDEX[state], sort=sort, skip=skip, limit=limit, batch_size=limit)

    def _decode_created(self, document: dict[str, Any]) -> CreatedEffect:
        seq = document.get("seq")
        return decode_created({**document, "seq": None if isinstance(seq, bool) else whole_number(seq)})


def _next_after(state: State, scanned: Sequence[Mapping[str, Any]], cursor: EffectPosition | None) -> str:
    """Return the cursor after the last scanned effect, including how many effects with its timestamp to skip."""
    time = FINISHED_AT.get(state, "not_before")
    last = scanned[-1]
    sub_id = last["sub_id"] if state is State.PAUSED else ""
    skip = sum(effect[time] == last[time] and (not sub_id or effect["sub_id"] == sub_id) for effect in scanned)
    time_ms = in_ms(last[time])
    if cursor is not None and (cursor.number, cursor.sub_id) == (time_ms, sub_id):
        skip += cursor.skip
    return position_text(EffectPosition(state.value, time_ms, skip, sub_id))


def decode_created(document: Mapping[str, Any]) -> CreatedEffect:
    """Decode what an audit compares, from a document that may be malformed."""
    try:
        attributes = StoredAttributes.model_validate(document["attributes"]).to_domain()
    except (KeyError, ValueError):
        attributes = None
    seq = document.get("seq")
    return CreatedEffect(
        effect_id=document_id(document),
        seq=seq if isinstance(seq, int) and not isinstance(seq, bool) else None,
        event_id=stored_text(document, "event_id"),
        kind=stored_text(document, "kind"),
        sub_id=stored_text(document, "sub_id"),
        attributes=attributes,
    )
