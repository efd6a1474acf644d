"""Operators' reads of a tenant's effects and dead letters: by id, by event and in pages."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import TASKS, dead_event_key, join_key
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_text
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.model.order import EffectPosition, in_ms, parse_position, position_text
from outbox_core.engine.model.repeats import launch_id_range
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.decoding import StoredAttributes, document_id, prefix_range
from outbox_core.engine.mongo.documents import raw, readable, whole_number
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, COUNT_S, LIVE_STATES, STATE_INDEX
from outbox_core.engine.store.base import READ_BATCH, EffectCollections
from outbox_core.engine.store.dead_pages import dead_groups, dead_page, group_of
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.transitions_codec import FIRST_DATE, LAST_DATE
from outbox_core.errors import EffectNotFoundError
from outbox_core.tasks.store.effects.changes import DEAD_EVENTS, NO_DEAD_EVENTS
from outbox_core.tasks.store.scan_codec import of_subscription

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.limiters import Limiter
    from outbox_core.engine.model.dead_letters import DeadFilter, LetterGroup, LetterPosition
    from outbox_core.engine.model.effect import Attributes

_INDEXED_BY_SUBSCRIPTION = (State.PAUSED, State.FAILED)
_IDENTITY_FIELDS = ["seq", "event_id", "kind", "sub_id"]
_EVENT_BATCH = 100
_AUDIT_BATCH = 5_000

FINISHED_AT = {State.FAILED: "updated_at", State.DONE: "done_at"}
"""Finished effects are listed by these fields, newest first. The others are listed by `not_before`, oldest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CreatedEffect:
    """The fields that an effect was created with. Unreadable ones are None or ""."""

    effect_id: str
    seq: int | None
    event_id: str
    kind: str
    sub_id: str
    attributes: Attributes | None


MAX_SCANNED = 1_000
"""Maximum effects scanned per page when filtering by subscription."""


@dataclass(frozen=True, slots=True)
class EffectPage:
    """A page of raw effects. `next_after` is "" on the last page; `looked` counts the effects scanned."""

    rows: Sequence[Mapping[str, Any]]
    next_after: str
    looked: int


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


class Operations(EffectCollections):
    """Inspects and counts effects."""

    def get(self, effect_id: str) -> Mapping[str, Any]:
        """Return the raw effect with its run record under `run`, or raise EffectNotFoundError."""
        query = {"_id": effect_id, "tenant_id": self._tenant}
        with translated():
            effect = raw(self._effects).find_one(query)
            run = raw(self._runs).find_one(query)
        if effect is None:
            raise EffectNotFoundError(f"tenant {self._tenant} has no effect {effect_id[:200]!r}")
        return {**self._as_stored(readable(effect)).document, "run": None if run is None else readable(run)}

    def next_due(self) -> datetime | None:
        """Return when the next live effect is due, or None."""
        times = []
        for state in LIVE_STATES:
            query = {"tenant_id": self._tenant, "state": state, "not_before": {"$gte": FIRST_DATE, "$lte": LAST_DATE}}
            with translated():
                found = self._effects.find_one(query, {"_id": 0, "not_before": 1}, sort=[("not_before", 1)])
            if found is not None:
                times.append(found["not_before"])
        return min(times, default=None)

    def counts(self, most_done: int | None = None) -> Mapping[str, int]:
        """Count effects by state in one snapshot, with done effects as `done:<outcome>`.

        Uses only the index. Effects in an unknown state are not counted, nor are done effects other than the
        latest `most_done`.
        """
        total = {"$count": "rows"}
        by_outcome = {"$group": {"_id": "$outcome", "rows": {"$sum": 1}}}
        latest: list[Mapping[str, Any]] = [{"$sort": {"done_at": -1}}, {"$limit": most_done}] if most_done else []
        stages: dict[State, list[Mapping[str, Any]]] = {state: [total] for state in STATE_INDEX}
        stages[State.DONE] = [*latest, by_outcome]
        counted: Counter[str] = Counter()
        # Without a snapshot, an effect that changes state between commands would be counted twice or missed.
        with translated(), pymongo.timeout(COUNT_S), self._database.client.start_session(snapshot=True) as session:
            for state, counting in stages.items():
                match = {"$match": {"tenant_id": self._tenant, "state": state.value}}
                for group in self._effects.aggregate([match, *counting], hint=STATE_INDEX[state], session=session):
                    name = f"{state}:{group['_id']}" if state is State.DONE else state.value
                    counted[name] += group["rows"]
        return dict(counted)

    def dead(
        self, filters: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """Return raw failed effects after `after`, sorted by `updated_at` (the time of dead-lettering) and key.

        Those without a valid `updated_at` are omitted. Keys use the store's order, so a damaged, non-string key does
        not break pagination. Only the effect and event kinds match. Reads only the documents it returns.
        """
        query = self._dead_filter(filters)
        if query is None:
            return []
        return dead_page(self._effects, query, "updated_at", filters=filters, after=after, limit=limit)

    def dead_counts(self, filters: DeadFilter) -> Mapping[LetterGroup, int]:
        """Count what `dead` would return, by kind, bot and error class, using only the index."""
        query = self._dead_filter(filters)
        if query is None:
            return {}
        group = {"event": {"$eq": ["$kind", DEAD_EVENT]}, "name": "$bot_id", "error_class": "$error_class"}
        counted: Counter[LetterGroup] = Counter()
        # The index covers the count of a subscription's launches, but not that of its tasks.
        parts = [query]
        if filters.sub_id:
            launches, tasks = query.pop("$or")  # From `of_subscription`.
            parts = [{**query, **launches}, {**query, "sub_id": TASKS, **tasks}]
        for part in parts:
            for group_key, count in dead_groups(self._effects, part, "updated_at", filters, group):
                kind = LetterKind.EVENT if group_key["event"] else LetterKind.EFFECT
                counted[group_of(kind, group_key)] += count
        return counted

    def limiter(self, bot_id: str) -> Limiter | None:
        """Return the most recently used limiter that applies to this tenant's effects of a bot."""
        limiters = MongoLimiters(self._database)
        for_all_tenants = limiters.read(bot_id)
        for_this_tenant = limiters.read(join_key(self._tenant, bot_id))
        limiting = [one for one in (for_all_tenants, for_this_tenant) if one.limits]
        return max(limiting, key=lambda one: one.granted_at, default=None)

    def _dead_filter(self, filters: DeadFilter) -> dict[str, Any] | None:
        """Build the filter for dead letters, without its time range. Return None if no effect can match."""
        effects = filters.asks_for(LetterKind.EFFECT)
        events = filters.asks_for(LetterKind.EVENT)
        if not effects and not events:
            return None
        query: dict[str, Any] = {"tenant_id": self._tenant, "state": State.FAILED.value}
        if not events:
            query |= NO_DEAD_EVENTS
        if not effects:
            query |= DEAD_EVENTS
        if filters.sub_id:
            query |= of_subscription(filters.sub_id)
        terms = {"bot_id": filters.bot_id, "error_class": filters.error_class}
        return query | {name: value for name, value in terms.items() if value}
