"""Find the types of recent events that no subscription wants, which may be misspelt."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.effect import BOARD
from outbox_core.operations.events.started import UNMATCHED, describe_events
from outbox_core.operations.events.store.model import EventFilter
from outbox_core.operations.events.store.search import MongoEventSearch
from outbox_core.subscriptions.notices import MAX_TYPES, with_nearest

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store

_RECENT = timedelta(days=7)
_SAMPLE = 50
"""A subscription that names no type can match any. This many of a type's newest events show whether one has."""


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
