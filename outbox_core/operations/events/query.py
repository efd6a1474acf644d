"""The query over stored events that commands, pages and programs share."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.common.user_code import require_callbacks
from outbox_core.engine.model.dead_letters import SettleReport
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.errors import InvalidInputError
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.operations.dead_letters import dead_filter, require_limit
from outbox_core.operations.erasing.postgres import reach_postgres
from outbox_core.operations.erasing.searching import CountingSearch
from outbox_core.operations.events.erasing import EventEraser, note_searched_tasks
from outbox_core.operations.events.model import EventPage
from outbox_core.operations.events.reading import cursor_of, find_event, parse_cursor
from outbox_core.operations.events.started import describe_events
from outbox_core.operations.events.store.model import EventFilter, LogPosition

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from outbox_core.operations.events.model import StoredEvent
    from outbox_core.operations.events.reading import EventReader
    from outbox_core.operations.events.store.model import FoundEvent
    from outbox_core.operations.tasks.api import TaskOperatorMethods

SEARCH_S = 0.4
"""A page ends early once it has looked for matches for this long."""

_BATCH = 100


class EventQuery:
    """A lazy query over stored events, returned by `Outbox.find_events(...)`.

    Any call may raise TransientError and is safe to retry.
    """

    def __init__(self, outbox: TaskOperatorMethods, reader: EventReader) -> None:
        self._outbox = outbox
        self._reader = reader

    def __iter__(self) -> Iterator[StoredEvent]:
        """Yield all matches, newest first."""
        matches = self._reader.matches()
        while batch := list(islice(matches, _BATCH)):
            yield from describe_events(self._outbox.store, batch)

    def page(self, *, after: str = "", limit: int = 50) -> EventPage:
        """Return up to `limit` events, newest first. `after` is the previous page's `next_after`.

        A search ends its page within a second, so follow the cursor even if the page is short.
        """
        require_limit(limit)
        position = parse_cursor(after)
        clock = self._outbox.runtime.clock
        deadline = clock.monotonic() + SEARCH_S
        found: list[FoundEvent] = []
        looked = 0
        for progress in self._reader.read(position, limit + 1):
            if progress.found and len(found) == limit:
                break
            position = progress.position
            looked += progress.looked
            if progress.found:
                found.append(progress.found)
            elif looked >= _BATCH and clock.monotonic() >= deadline:
                break
        else:
            position = None
        return EventPage(
            events=describe_events(self._outbox.store, found),
            next_after=cursor_of(position) if position else "",
            looked=looked,
            reached=position.recorded_at if isinstance(position, LogPosition) else None,
            stopped_early=position is not None and len(found) < limit,
        )

    def erase(
        self,
        *,
        by: str,
        why: str,
        without_postgres: bool = False,
        dry_run: bool = False,
        as_of: datetime | None = None,
        progress: Callable[[SettleReport], object] | None = None,
        stopping: Callable[[], bool] | None = None,
    ) -> SettleReport:
        """Remove the subject and data of the matching events, also from the work that they started, and audit that.

        The report counts the erased events in `settled`, and those that were erased before in `taken`. An event with
        unfinished work is kept, and explained in `failures`. Failed work is cancelled.

        The report's `remains` lists what is left. With a `search`, that includes other tasks with the data, which a dry
        run checks only if it finds no event to erase. Unless `without_postgres`, it needs the workers' PostgreSQL.

        `dry_run` only counts. Pass its report's `until` as `as_of` to leave later events alone. Raises
        InvalidInputError without ids or a filter, and EventNotFoundError for an unknown id.
        """
        outbox = self._outbox
        terms = self._reader.terms
        if terms == EventFilter() and self._reader.search is None:
            raise InvalidInputError("erase needs event ids, or a filter such as a subject, a type or a search")
        request = operator_request(by, why, outbox.runtime.entropy.token())
        require_callbacks(progress=progress, stopping=stopping)
        forbid_in_observer("erase events")
        postgres = reach_postgres(outbox, optional=without_postgres)
        postgres.require_relayed("events")
        eraser = EventEraser(outbox, request, postgres, dry_run=dry_run)
        for event_id in terms.event_ids:
            find_event(outbox.store, event_id, terms.tenant_id)
        until = dead_filter(until=as_of).until or outbox.store.maintenance.now()
        reader = self._reader._replace(terms=replace(terms, until=min(terms.until or until, until)))
        if reader.search:
            reader = reader._replace(search=CountingSearch(reader.search.text, eraser.leftovers))
        reads = reader.read(None, _BATCH)
        report = SettleReport(until=until)
        while batch := list(islice(reads, _BATCH)):
            if stopping and stopping():
                report = replace(report, ended=False)
                break
            report += eraser.erase([one.found.event for one in batch if one.found])
            if progress:
                progress(report)
        # After a dry run, the search would also find the tasks that the erasure is going to erase.
        if reader.search and not (dry_run and report.settled):
            note_searched_tasks(outbox, eraser.leftovers, reader.search.text, terms.tenant_id)
        return eraser.finish(report)
