"""The methods of `Outbox` for schedules."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from outbox_core.domain.errors import InvalidInputError
from outbox_core.domain.identity import Id, as_id, require_id
from outbox_core.domain.payload import to_json
from outbox_core.events.append import check_event
from outbox_core.schedules.cron import Schedule
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Sequence

_ANY_TIME = datetime(2000, 1, 1, tzinfo=UTC)


class Scheduling(Wiring):
    """Creates, lists and removes schedules."""

    def schedule(
        self,
        tenant: Id,
        schedule_id: Id,
        cron: str,
        *,
        timezone: str = "UTC",
        type: str | None = None,  # noqa: A002 - the event field's name
        data: object = None,
        catch_up: bool = False,
    ) -> Schedule:
        """Create or replace a schedule that appends an event at each occurrence. `type` defaults to its id.

        Occurrences more than SCHEDULE_GRACE late are skipped unless `catch_up` is set. An unchanged expression and zone
        keep their next occurrence, so this can be called on every start. Raises InvalidInputError.
        """
        wanted = Schedule(
            tenant_id=as_id(tenant),
            schedule_id=as_id(schedule_id),
            cron=cron,
            timezone=str(timezone),
            type=as_id(schedule_id) if type is None else type,
            data={} if data is None else to_json(data, "data"),
            catch_up=catch_up,
            next_at=_ANY_TIME,
        )
        check_event(wanted.event(wanted.after(_ANY_TIME)), self.runtime.limits)
        schedules = self.store.schedules
        while True:
            stored = next(iter(schedules.find(wanted.tenant_id, wanted.schedule_id)), {})
            schedule = replace(wanted, next_at=wanted.after(self.store.maintenance.now()))
            with suppress(InvalidInputError):
                old = Schedule.of(stored)
                same = (old.cron, old.timezone) == (wanted.cron, wanted.timezone)
                schedule = replace(schedule, last_at=old.last_at, next_at=old.next_at if same else schedule.next_at)
            document = schedule.document(self.runtime.entropy.token())
            if schedules.update(stored, document) if stored else schedules.add(document):
                return schedule

    def schedules(self, tenant: Id) -> Sequence[Schedule]:
        """Return a tenant's readable schedules by id."""
        found = []
        for stored in self.store.schedules.find(self.tenant(tenant).tenant_id):
            with suppress(InvalidInputError):
                found.append(Schedule.of(stored))
        return found

    def unschedule(self, tenant: Id, schedule_id: Id) -> bool:
        """Remove a schedule, and return whether it existed. An occurrence that is already due may still be appended."""
        return self.store.schedules.remove(self.tenant(tenant).tenant_id, require_id(as_id(schedule_id), "schedule id"))
