"""The methods of `Outbox` that find and describe stored events."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import Id, as_id, is_text, require_event_id
from outbox_core.common.times import time_range
from outbox_core.errors import InvalidInputError
from outbox_core.operations.tasks.api import TaskOperatorMethods

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.operations.events.model import EventDetail
    from outbox_core.operations.events.query import EventQuery


class EventOperatorMethods(TaskOperatorMethods):
    """They need only the database: no broker, and no Celery app."""

    def find_events(
        self,
        *event_ids: Id,
        tenant: Id | None = None,
        type: str | None = None,  # noqa: A002 - the event field's name
        subject: Id | None = None,
        since: datetime | str | None = None,
        until: datetime | str | None = None,
        search: str | None = None,
    ) -> EventQuery:
        """Select the events of one tenant or of all. Iterate over the result, or call `page` or `erase`.

        `type` and `subject` must be equal to the event's. `since` and `until` are inclusive, and each is an aware time
        or an age such as "2h". `search` is words in the data or subject, as in `find_tasks`. Raises InvalidInputError.
        """
        from outbox_core.operations.events.query import EventQuery
        from outbox_core.operations.events.reading import EventReader
        from outbox_core.operations.events.store.model import EventFilter
        from outbox_core.operations.events.store.search import MongoEventSearch
        from outbox_core.operations.tasks.searching import ArgumentSearch

        for event_id in event_ids:
            require_event_id(as_id(event_id))
        for name, text in {"type": type, "subject": as_id(subject)}.items():
            if text is not None and not (isinstance(text, str) and text and is_text(text)):
                raise InvalidInputError(f"{name}: {text!r:.80} must be text, and not empty")
        first, last = time_range(since, until, self.store.maintenance.estimated_now)
        terms = EventFilter(
            event_ids=tuple(map(as_id, event_ids)),
            tenant_id=self._tenant_id(tenant),
            type=type,
            subject=as_id(subject),
            since=first,
            until=last,
        )
        words = None if search is None else ArgumentSearch(search)
        return EventQuery(self, EventReader(self.store.part(MongoEventSearch), terms, words))

    def event(self, event_id: Id, tenant: Id | None = None) -> EventDetail:
        """Describe an event, what it has started, and the events that have caused it.

        Raises EventNotFoundError if it is not stored, and InvalidInputError if several tenants have the id.
        """
        from outbox_core.operations.events.reading import event_detail

        return event_detail(self.store, as_id(event_id), self._tenant_id(tenant))
