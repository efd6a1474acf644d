"""Decide what a due schedule calls, and what it records."""

from __future__ import annotations

import json
from collections import deque
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID, uuid5

from outbox_core.common.cron import time_zone
from outbox_core.engine.model.order import in_ms
from outbox_core.engine.store.workers import belongs_to_sender
from outbox_core.errors import DefinitiveError, TransientError
from outbox_core.tasks.periodic.stored import MAX_RECENT, Outcome, Record
from outbox_core.tasks.sql.rows import decode_row

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.workers import MongoWorkers
    from outbox_core.tasks.periodic.stored import Definition, StoredSchedule
    from outbox_core.tasks.periodic.timing import Timing
    from outbox_core.tasks.runtime import TaskRuntime

FOLLOWS_ROUTES = "follows_routes"
"""The field of a schedule's call whose signature names no queue."""

MAX_AT_ONCE = 100
"""A schedule that is further behind goes on in the next pass."""

_LONGEST_DELAY = timedelta(seconds=95)
"""How late a worker that is up can be, when a killed one has left a transaction open."""

_NAMESPACE = UUID("5b1f0c0e-6d3a-4f0b-9a57-0f6f6b0d7c21")


class _Due(NamedTuple):
    times: tuple[datetime, ...]
    missed: Record | None
    next_at: datetime | None


def due_records(schedule: StoredSchedule, now: datetime, up_since: datetime) -> tuple[list[Record], datetime | None]:
    """Return the records of everything that is due, and the time of the occurrence after them.

    Of the occurrences before `up_since`, when no worker could store them, only the last are called.
    """
    definition = schedule.definition
    records = list(schedule.requested)
    if schedule.paused:
        return records, schedule.next_at
    if schedule.next_at is None:
        return records, definition.timing.after(now)
    deadline = now - timedelta(seconds=definition.deadline_s) if definition.deadline_s is not None else None
    due = _due(definition.timing, schedule.next_at, now, up_since, definition.catch_up, deadline)
    if due.missed:
        records.append(due.missed)
    called = {record.at for record in schedule.recent if record.task_id and not record.is_manual}
    for at in due.times:
        if schedule.repeats_until and at < schedule.repeats_until:
            key = f"{definition.key} {in_ms(schedule.repeats_until)}"
            records.append(Record(at, Outcome.STORED.value, occurrence_id(key, at)))
        elif at not in called:  # The clock may have gone back, and a call that was merged has left no task with its id.
            records.append(Record(at, Outcome.STORED.value, occurrence_id(definition.key, at)))
    return records, due.next_at


def with_due_kept(schedule: StoredSchedule, now: datetime) -> StoredSchedule:
    """Return a schedule that still calls what is due now, even if it is then paused or gets another timing."""
    for _ in range(2):  # The occurrences of an outage can fill the first pass.
        records, next_at = due_records(schedule, now, now - _LONGEST_DELAY)
        schedule = replace(schedule, requested=records, next_at=next_at)
    return schedule


@lru_cache(maxsize=256)  # Many schedules of one pass have the same timing.
def _due(
    timing: Timing, first: datetime, now: datetime, up_since: datetime, catch_up: int, deadline: datetime | None
) -> _Due:
    missed = 0
    last_missed = first
    if timing.every_ms and not timing.relative:
        every = timedelta(milliseconds=timing.every_ms)
        missed = max(0, (up_since - first) // every - catch_up)
        first += missed * every
        last_missed = first - every
    later = timing.times(first)
    times: deque[datetime] = deque()
    at: datetime | None = first
    while at is not None and at <= now and (at <= up_since or len(times) < MAX_AT_ONCE):
        times.append(at)
        if at <= up_since and (len(times) > catch_up or (deadline and at < deadline)):
            last_missed = times.popleft()
            missed += 1
        at = next(later, None)
    return _Due(tuple(times), Record(last_missed, Outcome.MISSED.value, number=missed) if missed else None, at)


def occurrence_id(key: str, at: datetime) -> str:
    """Return the task id of an occurrence, which is the same whoever stores it."""
    return str(uuid5(_NAMESPACE, f"{key} {at.astimezone(UTC).isoformat(timespec='milliseconds')}"))


def stored_call(definition: Definition) -> NewTask:
    """Decode a schedule's call. Raises DefinitiveError if it is damaged."""
    calls = decode_row(definition.call, timedelta(0))
    if not isinstance(calls, list):
        raise DefinitiveError("its call is damaged")
    return calls[0]


def routed_call(definition: Definition, runtime: TaskRuntime, workers: MongoWorkers) -> NewTask:
    """Like `stored_call`, in the queue that this process's routes give to the task, unless it is another service's."""
    call = stored_call(definition)
    handler = runtime.tasks.get(call.bot_id)
    if handler is None or handler.usual_queue is None or not json.loads(definition.call).get(FOLLOWS_ROUTES):
        return call
    try:
        if belongs_to_sender(workers, call.bot_id, call.default_queue, runtime.default_queue):
            return call
    except TransientError:
        return call
    queue = handler.flow.stored_queue(handler.usual_queue, call.bot_id)
    return replace(call, queue=queue, default_queue=runtime.default_queue)


def call_for(definition: Definition, call: NewTask, record: Record, now: datetime) -> NewTask:
    """Return a schedule's call with the id and time of an occurrence."""
    local = record.at.astimezone(time_zone(definition.timing.zone))
    request = json.loads(call.message)
    request["scheduled_for"] = {"__type__": "datetime", "__value__": local.isoformat()}
    if isinstance(call.due, timedelta) and call.due:
        request["eta"] = (now + call.due).isoformat()
    message = json.dumps(request, separators=(",", ":"))
    return replace(call, task_id=record.task_id, message=message, may_exist=True, relayed=False, is_occurrence=True)


def recorded(schedule: StoredSchedule, records: Sequence[Record], merged: Mapping[str, str]) -> StoredSchedule:
    """Return a schedule with these records. `merged` has the task that each merged call went to."""
    records = [
        one._replace(outcome=Outcome.MERGED.value, task_id=merged[one.task_id]) if one.task_id in merged else one
        for one in records
    ]
    return replace(
        schedule,
        requested=(),
        last_at=max((one.at for one in records if not one.is_manual), default=schedule.last_at),
        recent=[*schedule.recent, *records][-MAX_RECENT:],
        missed=schedule.missed + sum(one.number for one in records if one.outcome == Outcome.MISSED),
        merged=schedule.merged + sum(one.outcome == Outcome.MERGED for one in records),
    )
