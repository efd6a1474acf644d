"""The page that shows in full a value which other pages have cut."""

from __future__ import annotations

from typing import Any

from outbox_core.flower.base import Page
from outbox_core.operations.tasks.lookup import find_task
from outbox_core.operations.tasks.values import schedule_arguments, whole_value


class ValuePage(Page):
    """One of a task's values, which the parameters `part` and `name` select, or a `schedule`'s arguments."""

    template = "value"
    section = "tasks"

    def _variables(self) -> dict[str, Any]:
        store = self.outbox.store
        if schedule_id := self.given("schedule"):
            schedule = self.outbox.task_schedule(schedule_id)
            text = schedule_arguments(store, schedule_id)
            return {"text": text, "owner": schedule.name, "back": self.link("schedule", name=schedule_id), "refresh": 0}
        task = find_task(store, self.given("id"), self.given("tenant") or None)
        text = whole_value(store, task, self.given("part"), self.given("name"))
        return {"text": text, "owner": task.name, "back": self.task_url(self.given("id"), task.tenant_id), "refresh": 0}
