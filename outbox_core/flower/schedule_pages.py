"""The tab's pages about schedules."""

from __future__ import annotations

from typing import Any

from outbox_core.flower.base import ROWS, Page, PerTenantPage
from outbox_core.flower.beat import beat_entries
from outbox_core.operations.schedules.reading import failing_schedules


class SchedulesPage(PerTenantPage):
    """The schedules of tasks, the entries that depend on beat, and the schedules that append events."""

    template = section = "schedules"

    def _variables(self) -> dict[str, Any]:
        listing = self.listing(lambda tenant: ((one.schedule_id, one) for one in self.outbox.schedules(tenant)))
        after = self.given("after_schedule")
        found = self.outbox.task_schedules(self.given("tenant") or None, after=after, limit=ROWS + 1)
        failing = self.count("failing schedules", lambda: failing_schedules(self.outbox.store))
        return {
            **listing,
            "schedules": found[:ROWS],
            "after_schedule": found[ROWS - 1].schedule_id if len(found) > ROWS else "",
            "failing": failing or (),
            "entries": beat_entries(self.capp),
        }


class SchedulePage(Page):
    """One schedule, with its last occurrences."""

    template = "schedule"
    section = "schedules"

    def _variables(self) -> dict[str, Any]:
        return {"schedule": self.outbox.task_schedule(self.given("name"), self.given("tenant") or None)}
