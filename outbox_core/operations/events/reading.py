"""Read stored events for operators: by a filter, by an id, or to find the types that no subscription wants.

The events that match a filter are read newest first, in steps that each take a short time. Staged events come first.
One that a worker moves to the log meanwhile is then found there.

An event that is found by its id is shown with its causes. A type of recent events that nothing wants may be misspelt.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import require_event_id
from outbox_core.common.scanning import note_scanned
from outbox_core.engine.model.causes import MAX_DEPTH
from outbox_core.engine.model.effect import BOARD
from outbox_core.engine.model.order import EPOCH, in_ms
from outbox_core.errors import EventNotFoundError, InvalidInputError
from outbox_core.events.model import Event
from outbox_core.events.numbering import number_events
from outbox_core.events.staged_events import read_staged
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.model import Allocation
from outbox_core.operations.events.model import EventDetail
from outbox_core.operations.events.started import UNMATCHED, describe_events
from outbox_core.operations.events.store.model import EventFilter, FoundEvent, LogPosition, StagedPosition
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.subscriptions.notices import MAX_TYPES, with_nearest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.store.store import Store
    from outbox_core.events.store.model import StagedEvent
    from outbox_core.operations.tasks.searching import ArgumentSearch

Position = StagedPosition | LogPosition

_EVENTS_PER_READ = 100
_SEARCHED_PER_SCAN = 1_000
_FIRST_SCAN = 1_000
_MAX_SCAN = 16_000
_CURSOR = re.compile(r"(staged|-?[0-9]{1,15})@([0-9]{1,18})@([\w.-]*)", re.ASCII)

_MAX_TENANTS_NAMED = 5

_RECENT = timedelta(days=7)
_SAMPLE = 50
"""A subscription that names no type can match any. This many of a type's newest events show whether one has."""


class Progress(NamedTuple):
    """A point at which reading can stop."""

    position: Position
    """Where it would continue."""
    found: FoundEvent | None
    """The event at that position, if it matches."""
    looked: int = 1
    """The number of events that were examined since the previous point."""


class EventReader(NamedTuple):
    """Its methods may raise TransientError."""

    store: MongoEventSearch
    terms: EventFilter
    search: ArgumentSearch | None = None

    def matches(self) -> Iterator[FoundEvent]:
        """Yield all matching events."""
        return (progress.found for progress in self.read(None, _EVENTS_PER_READ) if progress.found)

    def read(self, after: Position | None, wanted: int) -> Iterator[Progress]:
        """Yield everything after a position. `wanted` is the number of matches that the caller is likely to take."""
        staged_keys = set()
        if not isinstance(after, LogPosition):
            for progress in self._staged(after):
                if progress.found is None or progress.found.key in staged_keys:
                    yield progress._replace(found=None)
                else:
                    staged_keys.add(progress.found.key)
                    yield progress
            after = None
        for progress in self.log(after, wanted):
            if progress.found is None or progress.found.key not in staged_keys:
                yield progress

    def _staged(self, after: StagedPosition | None) -> Iterator[Progress]:
        while staged := self.store.staged(self.terms.tenant_id, after, _EVENTS_PER_READ):
            matches = {position: self._if_found(self._decoded(one)) for position, one in staged.items()}
            duplicates = self.store.logged([found.key for found in matches.values() if found])
            for position, found in matches.items():
                yield Progress(position, None if found and found.key in duplicates else found)
            after = min(staged)

    def _decoded(self, staged: StagedEvent) -> FoundEvent | None:
        published = read_staged(staged)
        if published is None:
            return None
        unnumbered = Allocation(0, 1, staged.published_at or EPOCH, was_undrained=True)
        (event,) = number_events(staged.tenant_id, [published], unnumbered)
        return FoundEvent(event) if self.terms.accepts(event) else None

    def log(self, after: LogPosition | None, wanted: int) -> Iterator[Progress]:
        """Like `read`, without the staged events."""
        size = _FIRST_SCAN
        while True:
            scanned = self.store.scan(self.terms, after, size, _SEARCHED_PER_SCAN if self.search else wanted)
            for start in range(0, len(scanned.matches), _EVENTS_PER_READ):
                positions = scanned.matches[start : start + _EVENTS_PER_READ]
                events = self.store.at(positions)
                for position in positions:
                    yield Progress(position, self._if_found(events.get(position)))
            if scanned.last is None:
                return
            note_scanned(scanned.looked, "events", scanned.last.recorded_at)
            yield Progress(scanned.last, None, scanned.looked - len(scanned.matches))
            after = scanned.last
            if after not in scanned.matches:
                size = min(4 * size, _MAX_SCAN)

    def _if_found(self, found: FoundEvent | None) -> FoundEvent | None:
        if found and self.search and not self.search.matches_event(found.event):
            return None
        return found


def cursor_of(position: Position) -> str:
    """Return the text with which a later page continues."""
    if isinstance(position, StagedPosition):
        return f"staged@{position.position}@{position.tenant_id}"
    return f"{in_ms(position.recorded_at)}@{position.seq}@{position.tenant_id}"


def parse_cursor(after: object) -> Position | None:
    """Read the result of `cursor_of`, or "" for the first page. Raises InvalidInputError."""
    if after == "":
        return None
    if isinstance(after, str) and (found := _CURSOR.fullmatch(after)):
        time, number, tenant_id = found.groups()
        if time == "staged":
            return StagedPosition(int(number), tenant_id)
        with suppress(OverflowError):
            return LogPosition(EPOCH + timedelta(milliseconds=int(time)), int(number), tenant_id)
    raise InvalidInputError(f"after: {after!r:.80} is not the start of a page; use the previous page's next_after")


def find_event(store: Store, event_id: str, tenant_id: str | None) -> FoundEvent:
    """Return the only event with an id. Raises EventNotFoundError, or InvalidInputError if several tenants have one."""
    require_event_id(event_id)
    reader = EventReader(store.part(MongoEventSearch), EventFilter(event_ids=(event_id,), tenant_id=tenant_id))
    logged = (
        [progress.found for progress in reader.log(None, _MAX_TENANTS_NAMED) if progress.found] if tenant_id else []
    )
    # Staged events are not indexed by id, so they are read only if necessary.
    found = logged or list(islice(reader.matches(), _MAX_TENANTS_NAMED))
    if not found:
        where = f"tenant {tenant_id} has" if tenant_id else "there is"
        raise EventNotFoundError(f"{where} no event {event_id!r}; `outbox events list` shows the stored events")
    if len(found) > 1:
        tenants = ", ".join(sorted(one.event.tenant_id for one in found))
        raise InvalidInputError(f"several tenants have an event {event_id!r}; name the tenant, such as {tenants}")
    return found[0]


def event_detail(store: Store, event_id: str, tenant_id: str | None) -> EventDetail:
    """Describe an event and its causes. Raises as `find_event` does."""
    chain = [find_event(store, event_id, tenant_id)]
    while len(chain) <= MAX_DEPTH and (cause := chain[-1].event.cause):
        earlier = store.tenant(cause.tenant_id).part(MongoEventLog).get([cause.event_id]).get(cause.event_id)
        if not isinstance(earlier, Event):
            break
        chain.append(FoundEvent(earlier))
    event, *causes = describe_events(store, chain)
    return EventDetail(event, causes)


def unmatched_types(store: Store) -> list[str]:
    """Describe each such type. Those that resemble a declared type come first. Raises TransientError."""
    types = store.part(MongoEventSearch).types(store.maintenance.now() - _RECENT, MAX_TYPES)
    declared = store.part(MongoEventSearch).declared_types()
    texts = {
        name: with_nearest(name, declared) for name in types if name not in declared and _is_unmatched(store, name)
    }
    likeliest_first = sorted(texts, key=lambda name: texts[name] == with_nearest(name, ()))
    return [texts[name] for name in likeliest_first]


def _is_unmatched(store: Store, event_type: str) -> bool:
    newest = store.part(MongoEventSearch).scan(EventFilter(type=event_type), None, _SAMPLE, _SAMPLE).matches
    events = describe_events(store, list(store.part(MongoEventSearch).at(newest).values()))
    if any(event.started for event in events):
        return False
    return any(event.status == UNMATCHED and event.source != BOARD for event in events)
