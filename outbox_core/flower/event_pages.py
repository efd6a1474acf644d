"""The tab's pages that list events and show one."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.errors import EventNotFoundError, InvalidInputError
from outbox_core.flower.base import ROWS, Page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.operations.events.query import EventQuery
    from outbox_core.telemetry.metrics import Overview

_FILTERS = ("type", "subject", "search", "since", "until", "event", "tenant")


def event_filters(page: Page) -> dict[str, str]:
    """Return the parameters that select events. `event` is an id."""
    return {name: text for name in _FILTERS if (text := page.given(name))}


def event_query(page: Page, filters: Mapping[str, str]) -> EventQuery:
    """Return the events that the result of `event_filters` selects."""
    terms = dict(filters)
    event_ids = [terms.pop("event")] if "event" in terms else []
    return page.outbox.find_events(*event_ids, **terms)


class EventsPage(Page):
    """The events of one tenant or of all, newest first."""

    template = section = "events"

    def _variables(self) -> dict[str, Any]:
        filters = event_filters(self)
        page = event_query(self, filters).page(after=self.given("after"), limit=ROWS)
        is_costly = "search" in filters or page.stopped_early
        tenants = [] if filters else list(islice(self.outbox.tenants(), ROWS + 1))
        overview = self.overview()
        is_tick_late = overview is not None and self._is_tick_late(overview)
        return {
            "filters": filters,
            "linked_tenants": tenants[:ROWS],
            "has_more_tenants": len(tenants) > ROWS,
            "page": page,
            "overview": overview,
            "is_tick_late": is_tick_late,
            "refusal": self.write_refusal() if is_tick_late else None,
            "refresh": 0 if is_costly else self.auto_refresh,
        }

    def _is_tick_late(self, overview: Overview) -> bool:
        if "ticks_overdue" in overview.unknown:
            return False
        overdue = overview.ticks_overdue.get("sweep")
        return overdue is None or overdue > 3 * self.outbox.settings.limits.sweep_tick


class EventPage(Page):
    """One event, by its id or sequence number, with its causes and what each subscription made of it."""

    template = "event"
    section = "events"

    def _variables(self) -> dict[str, Any]:
        tenant = self.given("tenant") or DEFAULT_TENANT
        event_id = self.given("id")
        found: Any = None
        detail = None
        try:
            found = self.outbox.explain(tenant, event=event_id or self.number("seq", 0))
        except EventNotFoundError:
            if not event_id:
                raise
            detail = self.outbox.event(event_id, tenant)  # It may be staged.
        work = {}
        if found and found.event_id:
            work = {one.effect_id: one for one in self.outbox.find_tasks(tenant=tenant, event=found.event_id)}
            with suppress(EventNotFoundError, InvalidInputError):  # Only its explanation can describe a damaged event.
                detail = self.outbox.event(found.event_id, tenant)
        return {"found": found, "detail": detail, "work": work}
