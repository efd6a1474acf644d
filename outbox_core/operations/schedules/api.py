"""The methods of `Outbox` with which operators read, pause, resume and run the schedules of tasks."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING
from uuid import NAMESPACE_OID, uuid5

from outbox_core.common.ids import Id, as_id, is_id, require_id
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.errors import ContentionError, InvalidInputError, ScheduleNotFoundError
from outbox_core.events.transaction import retry_transaction
from outbox_core.wiring import Wiring

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.operations.schedules.reading import TaskSchedule
    from outbox_core.tasks.periodic.stored import StoredSchedule

    Change = Callable[[StoredSchedule, datetime], StoredSchedule]

_MAX_REQUESTED = 10


class ScheduleOperatorMethods(Wiring):
    """`name` may also be a `schedule_id`. `tenant` is needed only if several tenants use the name.

    Each change is audited with `by` and `why`. A missing schedule raises ScheduleNotFoundError.
    """

    def task_schedules(self, tenant: Id | None = None, *, after: str = "", limit: int = 100) -> Sequence[TaskSchedule]:
        """Return a page of schedules. For the next one, pass the last `schedule_id` as `after`."""
        from outbox_core.operations.schedules.reading import list_schedules

        if limit < 1:
            raise InvalidInputError(f"limit must be at least 1, not {limit!r:.40}")
        return list_schedules(self.store, _tenant_id(tenant), after, limit)

    def task_schedule(self, name: Id, tenant: Id | None = None) -> TaskSchedule:
        """Return one schedule."""
        from outbox_core.operations.schedules.reading import describe, find_schedule

        return describe(self.store, [find_schedule(self.store, as_id(name), _tenant_id(tenant))])[0]

    def pause_schedule(self, name: Id, tenant: Id | None = None, *, by: str, why: str) -> bool:
        """Skip a schedule's occurrences until it is resumed, even if it is replaced. False if it was paused."""
        from outbox_core.tasks.periodic.firing import with_due_kept

        request = operator_request(by, why, self.runtime.entropy.token())

        def pause(schedule: StoredSchedule, now: datetime) -> StoredSchedule:
            text = f"by {request.by} at {now:%Y-%m-%d %H:%M} UTC: {request.why}"
            return schedule if schedule.paused else replace(with_due_kept(schedule, now), paused=text)

        return self._change_schedule(name, tenant, "paused", request, pause)

    def resume_schedule(self, name: Id, tenant: Id | None = None, *, by: str, why: str) -> bool:
        """Continue a schedule with its next occurrence. Returns False if it was not paused."""

        def resume(schedule: StoredSchedule, now: datetime) -> StoredSchedule:
            if schedule.paused and schedule.next_at and schedule.next_at <= now:
                schedule = replace(schedule, next_at=schedule.definition.timing.after(now), changed_at=now)
            return replace(schedule, paused="")

        request = operator_request(by, why, self.runtime.entropy.token())
        return self._change_schedule(name, tenant, "resumed", request, resume)

    def run_schedule(self, name: Id, tenant: Id | None = None, *, by: str, why: str) -> str:
        """Have a worker store one more call now, even of a paused schedule, and return that call's id."""
        from outbox_core.tasks.periodic.stored import Outcome, Record

        request = operator_request(by, why, self.runtime.entropy.token())
        task_id = str(uuid5(NAMESPACE_OID, request.operation))

        def run(schedule: StoredSchedule, now: datetime) -> StoredSchedule:
            if any(one.task_id == task_id for one in (*schedule.requested, *schedule.recent)):
                return schedule  # An unclear commit had succeeded.
            if sum(one.is_manual for one in schedule.requested) >= _MAX_REQUESTED:
                raise InvalidInputError(f"{_MAX_REQUESTED} runs of this schedule are waiting for a worker already")
            record = Record(now, Outcome.STORED.value, task_id, is_manual=True)
            return replace(schedule, requested=[*schedule.requested, record])

        self._change_schedule(name, tenant, "run", request, run)
        return task_id

    def _change_schedule(
        self, name: Id, tenant: Id | None, action: str, request: OperatorRequest, change: Change
    ) -> bool:
        from outbox_core.engine.store.audit import MongoAuditLog
        from outbox_core.operations.schedules.reading import find_schedule
        from outbox_core.tasks.periodic.saving import write
        from outbox_core.tasks.periodic.store import MongoTaskSchedules
        from outbox_core.tasks.periodic.stored import StoredSchedule

        store = self.store
        found = find_schedule(store, as_id(name), _tenant_id(tenant))
        owner = store.tenant(found["tenant"] if is_id(found.get("tenant")) else DEFAULT_TENANT)

        def attempt(opened: OutboxTransaction) -> bool:
            read = store.part(MongoTaskSchedules).get(found["_id"], opened.transaction)
            if read is None or read.get("ended_at"):
                raise ScheduleNotFoundError(f"schedule {name!r:.200} has been removed")
            try:
                old = StoredSchedule.of(read)
            except InvalidInputError as error:
                raise InvalidInputError(f"schedule {name!r:.200}: {error}; set it again, or remove it") from None
            new = change(old, store.maintenance.now())
            if new == old:
                return False
            if not write(store, self.runtime, read, new, opened.transaction):
                raise ContentionError("the schedule has changed since it was read")
            owner.part(MongoAuditLog).note(f"schedule:{action}", old.definition.name, request, opened.transaction)
            return True

        return retry_transaction(owner, self.runtime, attempt)


def _tenant_id(tenant: Id | None) -> str | None:
    return None if tenant is None else require_id(as_id(tenant), "tenant")
