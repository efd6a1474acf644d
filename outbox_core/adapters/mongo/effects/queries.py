"""Looking at rows, for people and for the next sweep; nothing here changes one."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from outbox_core.adapters.mongo.documents import raw, readable
from outbox_core.adapters.mongo.effects.rows import BY_ID, LIVE_STATES, EffectRows
from outbox_core.adapters.mongo.effects.transitions import FIRST_DATE, LAST_DATE
from outbox_core.adapters.mongo.errors import translated
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import EffectNotFoundError
from outbox_core.domain.identity import dead_event_key, join_key
from outbox_core.domain.row_place import RowPlace, in_ms, place_of, place_text
from outbox_core.ports.effect_outbox import LOOKED_AT, RowPage

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from pymongo.collection import Collection

_EVENTS_AT_ONCE = 100
_ROWS_AT_ONCE = 1_000
_RUNS_AT_ONCE = 200
"""A run may hold a result of 64 KiB."""


class ReadingRows(EffectRows):
    """Reads by id and by time."""

    def next_due(self) -> datetime | None:
        """See the port."""
        times = []
        for state in LIVE_STATES:
            query = {"tenant_id": self._tenant, "state": state, "not_before": {"$gte": FIRST_DATE, "$lte": LAST_DATE}}
            with translated():
                found = self._rows.find_one(query, {"_id": 0, "not_before": 1}, sort=[("not_before", 1)])
            if found is not None:
                times.append(found["not_before"])
        return min(times, default=None)

    def get(self, effect_id: str) -> Mapping[str, Any]:
        """See the port."""
        query = {"_id": effect_id, "tenant_id": self._tenant}
        with translated():
            found, run = raw(self._rows).find_one(query), raw(self._runs).find_one(query)
        if found is None:
            raise EffectNotFoundError(f"tenant {self._tenant} has no effect {effect_id[:200]!r}")
        return {**readable(found), "run": None if run is None else readable(run)}

    def list(
        self, *, state: str | None = None, sub_id: str | None = None, after: str = "", limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        """See the port."""
        query = {**self._own_rows(after), "tenant_id": self._tenant}
        query |= {name: value for name, value in (("state", state), ("sub_id", sub_id)) if value is not None}
        with translated():
            return list(self._rows.find(query).sort(BY_ID).hint(BY_ID).limit(limit))

    def _own_rows(self, after: str = "") -> dict[str, Any]:
        """Return the range of the tenant's row keys: the index on `_id` serves what no other index holds whole."""
        prefix = join_key(self._tenant, "")
        return {"_id": {"$gt": max(after, prefix), "$lt": prefix + "\U0010ffff"}}


@dataclass(frozen=True, slots=True)
class _Order:
    """The order of a state's rows: the index that gives it, the time in it, and in which direction."""

    index: str
    time: str
    direction: int
    keys_say_rule: bool = False


_ORDERS = {
    State.PENDING: _Order("live", "not_before", 1),
    State.CLAIMED: _Order("live", "not_before", 1),
    State.PAUSED: _Order("paused", "not_before", 1, keys_say_rule=True),
    State.FAILED: _Order("dead", "updated_at", -1, keys_say_rule=True),
    State.DONE: _Order("done", "done_at", -1),
}


class PagingRows(EffectRows):
    """Reads of many rows."""

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> RowPage:
        """See the port."""
        wanted = State(state)
        place = place_of(after, wanted.value, sub_id)
        filtered = sub_id is not None and not _ORDERS[wanted].keys_say_rule
        most = max(limit, LOOKED_AT) if filtered else limit
        found = self._from(wanted, sub_id, place, most + 1)
        looked = found[:most]
        rows: list[dict[str, Any]] = []
        for position, row in enumerate(looked, 1):
            if not filtered or row.get("sub_id") == sub_id:
                rows.append(row)
            if len(rows) == limit:
                looked = looked[:position]
                break
        ends = len(looked) == len(found)
        return RowPage(rows, "" if ends or not looked else _after(wanted, looked, place), len(looked))

    def _from(self, state: State, sub_id: str | None, place: RowPlace | None, limit: int) -> list[dict[str, Any]]:
        """Return up to `limit` rows of a state from a place on."""
        order = _ORDERS[state]
        query: dict[str, Any] = {"tenant_id": self._tenant, "state": state.value}
        if state is not State.PAUSED:
            if sub_id is not None and order.keys_say_rule:
                query["sub_id"] = sub_id
            return self._read(order, {**query, order.time: _times(order, place)}, place, limit)
        # By rule first: the rest of the rule where the page before ended, then those of later rules.
        first, found = (sub_id if place is None else place.sub_id), []
        if first is not None:
            found = self._read(order, {**query, "sub_id": first, order.time: _times(order, place)}, place, limit)
        if sub_id is None and len(found) < limit:
            later = {"$gt": first} if first is not None else {"$gte": ""}
            every = {**query, "sub_id": later, order.time: _times(order, None)}
            found += self._read(order, every, None, limit - len(found))
        return found

    def _read(self, order: _Order, query: dict[str, Any], place: RowPlace | None, limit: int) -> list[dict[str, Any]]:
        keys = [(order.time, order.direction)]
        sort = [("sub_id", 1), *keys] if order.index == "paused" else keys
        with translated():
            found = self._rows.find(query).sort(sort).hint(order.index).limit(limit).batch_size(limit)
            return list(found if place is None else found.skip(place.skip))

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """See the port."""
        found: dict[str, Mapping[str, Any]] = {}
        for ids in _chunks(list(effect_ids), _ROWS_AT_ONCE):
            query = {"_id": {"$in": ids}, "tenant_id": self._tenant}
            with translated():
                found |= {row["_id"]: row for row in self._rows.find(query).hint(BY_ID).batch_size(len(ids) + 1)}
        return found

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """See the port."""
        found: dict[str, Mapping[str, Any]] = {}
        for ids in _chunks(list(effect_ids), _RUNS_AT_ONCE):
            query = {"_id": {"$in": ids}, "tenant_id": self._tenant}
            with translated():
                found |= {run["_id"]: run for run in self._runs.find(query).hint(BY_ID).batch_size(len(ids) + 1)}
        return found

    def counts(self) -> Mapping[str, int]:
        """See the port."""
        rows: list[Mapping[str, Any]] = [{"$count": "rows"}]
        counted: dict[str, int] = {}
        asked = [(state, "live", rows) for state in LIVE_STATES]
        asked += [(State.PAUSED.value, "paused", rows), (State.FAILED.value, "dead", rows)]
        asked += [(State.DONE.value, "done", [{"$group": {"_id": "$outcome", "rows": {"$sum": 1}}}])]
        # Of one moment: a row that moves on between two commands would else be counted twice, or not at all.
        with translated(), self._rows.database.client.start_session(snapshot=True) as session:
            for state, index, pipeline in asked:
                match = {"$match": {"tenant_id": self._tenant, "state": state}}
                for group in self._rows.aggregate([match, *pipeline], hint=index, session=session):
                    name = f"{state}:{group['_id']}" if state == State.DONE.value else state
                    counted[name] = counted.get(name, 0) + group["rows"]
        return counted

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        """See the port."""
        events, documents = list(event_ids), list(document_ids)
        dead = {dead_event_key(self._tenant, join_key(self._tenant, event_id)) for event_id in events}
        dead |= {dead_event_key(self._tenant, document) for document in documents}
        found = {**self.rows(dead), **self._under(self._rows, events, _ROWS_AT_ONCE)}
        return [found[key] for key in sorted(found)]

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        """See the port."""
        return self._under(self._runs, list(event_ids), _RUNS_AT_ONCE)

    def _under(
        self, collection: Collection[dict[str, Any]], event_ids: list[str], at_once: int
    ) -> dict[str, Mapping[str, Any]]:
        """Return a collection's documents under the keys of these events, by key."""
        found: dict[str, Mapping[str, Any]] = {}
        for chunk in _chunks(event_ids, _EVENTS_AT_ONCE):
            prefixes = [join_key(self._tenant, event_id, "") for event_id in chunk]
            under = [{"_id": {"$gt": prefix, "$lt": prefix + "\U0010ffff"}} for prefix in prefixes]
            query = {"$or": under, "tenant_id": self._tenant}
            with translated():
                found |= {one["_id"]: one for one in collection.find(query).hint(BY_ID).batch_size(at_once)}
        return found


def _times(order: _Order, place: RowPlace | None) -> dict[str, Any]:
    """Return the range of times from a place on; every date where there is none."""
    if place is None:
        return {"$gte": FIRST_DATE, "$lte": LAST_DATE}
    return {"$gte": place.at, "$lte": LAST_DATE} if order.direction == 1 else {"$gte": FIRST_DATE, "$lte": place.at}


def _after(state: State, looked: Sequence[Mapping[str, Any]], place: RowPlace | None) -> str:
    """Return the place after the last row that was looked at: how many of its time were passed is said with it."""
    order, last = _ORDERS[state], looked[-1]
    rule = last["sub_id"] if state is State.PAUSED else ""

    def here(row: Mapping[str, Any]) -> bool:
        return row[order.time] == last[order.time] and (not rule or row["sub_id"] == rule)

    skip = sum(here(row) for row in looked)
    number = in_ms(last[order.time])
    if place is not None and (place.number, place.sub_id) == (number, rule):
        skip += place.skip
    return place_text(RowPlace(state.value, number, skip, rule))


def _chunks(items: list[str], size: int) -> Iterator[list[str]]:
    for start in range(0, len(items), size):
        yield items[start : start + size]
