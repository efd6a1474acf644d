"""Read-only effect queries for inspection and for scheduling the next sweep."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import dead_event_key, join_key
from outbox_core.effects.order import EffectPosition, in_ms, parse_position, position_text
from outbox_core.effects.states import State
from outbox_core.effects.store import MAX_SCANNED, EffectPage
from outbox_core.errors import EffectNotFoundError
from outbox_core.stores.mongo.documents import raw, readable
from outbox_core.stores.mongo.effects.rows import BY_ID, LIVE_STATES, STATE_INDEX, EffectRows
from outbox_core.stores.mongo.effects.transitions import FIRST_DATE, LAST_DATE
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.limiters import MongoLimiters

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from pymongo.collection import Collection

    from outbox_core.effects.limits import Limiter

_EVENT_BATCH = 100
_EFFECT_BATCH = 1_000
_RUN_BATCH = 200
"""A run may hold a result of 64 KiB."""


class ReadingRows(EffectRows):
    """Reads by id and by time."""

    def next_due(self) -> datetime | None:
        times = []
        for state in LIVE_STATES:
            query = {"tenant_id": self._tenant, "state": state, "not_before": {"$gte": FIRST_DATE, "$lte": LAST_DATE}}
            with translated():
                found = self._rows.find_one(query, {"_id": 0, "not_before": 1}, sort=[("not_before", 1)])
            if found is not None:
                times.append(found["not_before"])
        return min(times, default=None)

    def limiter(self, bot_id: str) -> Limiter | None:
        found = map(MongoLimiters(self._rows.database).read, (bot_id, join_key(self._tenant, bot_id)))
        return max((one for one in found if one.limits), key=lambda one: one.granted_at, default=None)

    def get(self, effect_id: str) -> Mapping[str, Any]:
        query = {"_id": effect_id, "tenant_id": self._tenant}
        with translated():
            found, run = raw(self._rows).find_one(query), raw(self._runs).find_one(query)
        if found is None:
            raise EffectNotFoundError(f"tenant {self._tenant} has no effect {effect_id[:200]!r}")
        return {**readable(found), "run": None if run is None else readable(run)}

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        query = {**self._own_rows(after), "tenant_id": self._tenant}
        query |= {name: value for name, value in (("state", state), ("sub_id", sub_id)) if value is not None}
        with translated():
            return list(self._rows.find(query).sort(BY_ID).hint(BY_ID).limit(limit))

    def _own_rows(self, after: str = "") -> dict[str, Any]:
        """Return the tenant's `_id` range. No other index contains all of its effects."""
        prefix = join_key(self._tenant, "")
        return {"_id": {"$gt": max(after, prefix), "$lt": prefix + "\U0010ffff"}}


@dataclass(frozen=True, slots=True)
class _Order:
    """The index, time field and direction by which effects in one state are sorted."""

    index: str
    time: str
    direction: int
    keys_say_rule: bool = False


_ORDERS = {
    State.PENDING: _Order("live", "not_before", 1),
    State.CLAIMED: _Order("live", "not_before", 1),
    State.PAUSED: _Order("paused", "not_before", 1, keys_say_rule=True),
    State.BLOCKED: _Order("blocked", "not_before", 1),
    State.FAILED: _Order("dead", "updated_at", -1, keys_say_rule=True),
    State.DONE: _Order("done", "done_at", -1),
}


class PagingRows(EffectRows):
    """Pages, counts and bulk reads of effects."""

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> EffectPage:
        wanted = State(state)
        cursor = parse_position(after, wanted.value, sub_id)
        filtered = sub_id is not None and not _ORDERS[wanted].keys_say_rule
        scan_limit = max(limit, MAX_SCANNED) if filtered else limit
        found = self._from(wanted, sub_id, cursor, scan_limit + 1)
        scanned = found[:scan_limit]
        rows: list[dict[str, Any]] = []
        for position, row in enumerate(scanned, 1):
            if not filtered or row.get("sub_id") == sub_id:
                rows.append(row)
            if len(rows) == limit:
                scanned = scanned[:position]
                break
        exhausted = len(scanned) == len(found)
        return EffectPage(rows, "" if exhausted or not scanned else _after(wanted, scanned, cursor), len(scanned))

    def _from(
        self, state: State, sub_id: str | None, cursor: EffectPosition | None, limit: int
    ) -> list[dict[str, Any]]:
        """Return up to `limit` effects in a state, starting at a pagination cursor."""
        order = _ORDERS[state]
        query: dict[str, Any] = {"tenant_id": self._tenant, "state": state.value}
        if state is not State.PAUSED:
            if sub_id is not None and order.keys_say_rule:
                query["sub_id"] = sub_id
            return self._read(order, {**query, order.time: _times(order, cursor)}, cursor, limit)
        # Paused effects sort by subscription: finish the previous page's subscription, then read the later ones.
        first, found = (sub_id if cursor is None else cursor.sub_id), []
        if first is not None:
            found = self._read(order, {**query, "sub_id": first, order.time: _times(order, cursor)}, cursor, limit)
        if sub_id is None and len(found) < limit:
            later = {"$gt": first} if first is not None else {"$gte": ""}
            later_query = {**query, "sub_id": later, order.time: _times(order, None)}
            found += self._read(order, later_query, None, limit - len(found))
        return found

    def _read(
        self, order: _Order, query: dict[str, Any], cursor: EffectPosition | None, limit: int
    ) -> list[dict[str, Any]]:
        keys = [(order.time, order.direction)]
        sort = [("sub_id", 1), *keys] if order.index == "paused" else keys
        with translated():
            found = self._rows.find(query).sort(sort).hint(order.index).limit(limit).batch_size(limit)
            return list(found if cursor is None else found.skip(cursor.skip))

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        found: dict[str, Mapping[str, Any]] = {}
        for ids in _chunks(list(effect_ids), _EFFECT_BATCH):
            query = {"_id": {"$in": ids}, "tenant_id": self._tenant}
            with translated():
                found |= {row["_id"]: row for row in self._rows.find(query).hint(BY_ID).batch_size(len(ids) + 1)}
        return found

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        found: dict[str, Mapping[str, Any]] = {}
        for ids in _chunks(list(effect_ids), _RUN_BATCH):
            query = {"_id": {"$in": ids}, "tenant_id": self._tenant}
            with translated():
                found |= {run["_id"]: run for run in self._runs.find(query).hint(BY_ID).batch_size(len(ids) + 1)}
        return found

    def counts(self) -> Mapping[str, int]:
        rows: list[Mapping[str, Any]] = [{"$count": "rows"}]
        counted: dict[str, int] = {}
        queries = [(state.value, index, rows) for state, index in STATE_INDEX.items() if state is not State.DONE]
        queries += [(State.DONE.value, "done", [{"$group": {"_id": "$outcome", "rows": {"$sum": 1}}}])]
        # Without a snapshot, an effect that changes state between commands would be counted twice or missed.
        with translated(), self._rows.database.client.start_session(snapshot=True) as session:
            for state, index, pipeline in queries:
                match = {"$match": {"tenant_id": self._tenant, "state": state}}
                for group in self._rows.aggregate([match, *pipeline], hint=index, session=session):
                    name = f"{state}:{group['_id']}" if state == State.DONE.value else state
                    counted[name] = counted.get(name, 0) + group["rows"]
        return counted

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        events, documents = list(event_ids), list(document_ids)
        dead = {dead_event_key(self._tenant, join_key(self._tenant, event_id)) for event_id in events}
        dead |= {dead_event_key(self._tenant, document) for document in documents}
        found = {**self.rows(dead), **self._by_events(self._rows, events, _EFFECT_BATCH)}
        return [found[key] for key in sorted(found)]

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        return self._by_events(self._runs, list(event_ids), _RUN_BATCH)

    def _by_events(
        self, collection: Collection[dict[str, Any]], event_ids: list[str], batch_size: int
    ) -> dict[str, Mapping[str, Any]]:
        """Return the documents that belong to these events, by key."""
        found: dict[str, Mapping[str, Any]] = {}
        for chunk in _chunks(event_ids, _EVENT_BATCH):
            prefixes = [join_key(self._tenant, event_id, "") for event_id in chunk]
            ranges = [{"_id": {"$gt": prefix, "$lt": prefix + "\U0010ffff"}} for prefix in prefixes]
            query = {"$or": ranges, "tenant_id": self._tenant}
            with translated():
                found |= {
                    document["_id"]: document for document in collection.find(query).hint(BY_ID).batch_size(batch_size)
                }
        return found


def _times(order: _Order, cursor: EffectPosition | None) -> dict[str, Any]:
    """Return the time range from a pagination cursor onward, or all dates if there is no cursor."""
    if cursor is None:
        return {"$gte": FIRST_DATE, "$lte": LAST_DATE}
    return {"$gte": cursor.at, "$lte": LAST_DATE} if order.direction == 1 else {"$gte": FIRST_DATE, "$lte": cursor.at}


def _after(state: State, scanned: Sequence[Mapping[str, Any]], cursor: EffectPosition | None) -> str:
    """Return the cursor after the last scanned effect, including how many effects with its timestamp to skip."""
    order, last = _ORDERS[state], scanned[-1]
    sub_id = last["sub_id"] if state is State.PAUSED else ""

    def here(row: Mapping[str, Any]) -> bool:
        return row[order.time] == last[order.time] and (not sub_id or row["sub_id"] == sub_id)

    skip = sum(here(row) for row in scanned)
    time_ms = in_ms(last[order.time])
    if cursor is not None and (cursor.number, cursor.sub_id) == (time_ms, sub_id):
        skip += cursor.skip
    return position_text(EffectPosition(state.value, time_ms, skip, sub_id))


def _chunks(items: list[str], size: int) -> Iterator[list[str]]:
    for start in range(0, len(items), size):
        yield items[start : start + size]
