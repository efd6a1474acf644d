"""Find one event by its id, and follow its causes."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.common.ids import require_event_id
from outbox_core.engine.model.causes import MAX_DEPTH
from outbox_core.errors import EventNotFoundError, InvalidInputError
from outbox_core.events.model import Event
from outbox_core.events.store.log import MongoEventLog
from outbox_core.operations.events.model import EventDetail
from outbox_core.operations.events.reading import EventReader
from outbox_core.operations.events.started import describe_events
from outbox_core.operations.events.store.model import EventFilter, FoundEvent
from outbox_core.operations.events.store.search import MongoEventSearch

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store

_MAX_TENANTS_NAMED = 5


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
