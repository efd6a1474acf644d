"""Pages, counts and histories of in-memory effects."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import dead_event_key, join_key
from outbox_core.effects.order import EffectPosition, in_ms, parse_position, position_text
from outbox_core.effects.states import State
from outbox_core.effects.store import MAX_SCANNED, EffectPage

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.stores.memory.database import Document, MemoryDatabase

_EFFECTS = "trigger_effects"
_RUNS = "runs"

_TIMES = {State.FAILED: "updated_at", State.DONE: "done_at"}
"""Sort fields of the states that are listed newest first. Other states sort by `not_before`."""


class PagingRows:
    """Pages, counts and bulk reads of effects."""

    _database: MemoryDatabase
    _tenant_id: str

    def page(self, state: str, *, sub_id: str | None = None, after: str = "", limit: int = 100) -> EffectPage:
        wanted = State(state)
        place = parse_position(after, wanted.value, sub_id)
        if place is not None:
            _ = place.at
        filtered = sub_id is not None and wanted not in {State.PAUSED, State.FAILED}
        with self._database.lock:
            found = self._in_order(wanted, None if filtered else sub_id)
        if place is not None:
            found = _from(found, wanted, place)
        most = max(limit, MAX_SCANNED) if filtered else limit
        looked = found[:most]
        rows: list[Document] = []
        for position, row in enumerate(looked, 1):
            if not filtered or row.get("sub_id") == sub_id:
                rows.append(row)
            if len(rows) == limit:
                looked = looked[:position]
                break
        ends = len(looked) == len(found)
        after = "" if ends or not looked else _after(wanted, looked, place)
        return EffectPage(deepcopy(rows), after, len(looked))

    def rows(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        with self._database.lock:
            found = {effect_id: self._database.get(_EFFECTS, effect_id) for effect_id in effect_ids}
        return deepcopy({key: row for key, row in found.items() if row is not None and self._is_own(row)})

    def runs(self, effect_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        with self._database.lock:
            found = {effect_id: self._database.get(_RUNS, effect_id) for effect_id in effect_ids}
        return deepcopy({key: run for key, run in found.items() if run is not None and self._is_own(run)})

    def counts(self) -> Mapping[str, int]:
        states = {state.value for state in State}
        with self._database.lock:
            own = [row for row in self._database.documents(_EFFECTS).values() if self._is_own(row)]
            return Counter(
                f"{row['state']}:{row.get('outcome')}" if row["state"] == State.DONE else str(row["state"])
                for row in own
                if row.get("state") in states
            )

    def history_of(self, event_ids: Iterable[str], document_ids: Iterable[str] = ()) -> Sequence[Mapping[str, Any]]:
        events = list(event_ids)
        documents = {*document_ids, *(join_key(self._tenant_id, event_id) for event_id in events)}
        dead = {dead_event_key(self._tenant_id, document) for document in documents}
        prefixes = tuple(join_key(self._tenant_id, event_id, "") for event_id in events)
        with self._database.lock:
            found = {
                key: row
                for key, row in self._database.documents(_EFFECTS).items()
                if isinstance(key, str) and self._is_own(row) and (key in dead or key.startswith(prefixes))
            }
        return deepcopy([found[key] for key in sorted(found)])

    def runs_of(self, event_ids: Iterable[str]) -> Mapping[str, Mapping[str, Any]]:
        prefixes = tuple(join_key(self._tenant_id, event_id, "") for event_id in event_ids)
        with self._database.lock:
            found = {str(key): run for key, run in self._database.documents(_RUNS).items() if self._is_own(run)}
            return deepcopy({key: run for key, run in found.items() if key.startswith(prefixes)})

    def _is_own(self, document: Document) -> bool:
        return bool(document.get("tenant_id") == self._tenant_id)

    def _in_order(self, state: State, sub_id: str | None) -> list[Document]:
        """Return a state's effects in order, skipping those without a valid sort time."""
        found = [
            row
            for row in self._database.documents(_EFFECTS).values()
            if self._is_own(row)
            and row.get("state") == state
            and isinstance(row.get(_time_of(state)), datetime)
            and (sub_id is None or row.get("sub_id") == sub_id)
            and (state is not State.PAUSED or isinstance(row.get("sub_id"), str))
        ]
        found.sort(key=lambda row: row[_time_of(state)])
        if state is State.PAUSED:
            found.sort(key=lambda row: row["sub_id"])
        return found[::-1] if state in _TIMES else found


def _time_of(state: State) -> str:
    return _TIMES.get(state, "not_before")


def _from(found: list[Document], state: State, place: EffectPosition) -> list[Document]:
    """Return the effects from a pagination cursor onward."""

    def before(row: Document) -> bool:
        rule = row["sub_id"] if state is State.PAUSED else ""
        if rule != place.sub_id:
            return bool(rule < place.sub_id)
        time = row[_time_of(state)]
        return bool(time > place.at) if state in _TIMES else bool(time < place.at)

    def there(row: Document) -> bool:
        return state is not State.PAUSED or row["sub_id"] == place.sub_id

    rest = [row for row in found if not before(row)]
    skipped = min(place.skip, sum(there(row) for row in rest))
    return rest[skipped:]


def _after(state: State, looked: Sequence[Document], place: EffectPosition | None) -> str:
    """Return the pagination cursor after the last scanned effect."""
    last = looked[-1]
    rule = last["sub_id"] if state is State.PAUSED else ""
    time = last[_time_of(state)]
    skip = sum(row[_time_of(state)] == time and (not rule or row["sub_id"] == rule) for row in looked)
    number = in_ms(time)
    if place is not None and (place.number, place.sub_id) == (number, rule):
        skip += place.skip
    return position_text(EffectPosition(state.value, number, skip, rule))
