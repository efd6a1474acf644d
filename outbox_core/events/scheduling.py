"""Save cron schedules, and append the events of those that are due."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import DEFAULT_SCHEDULE_GRACE
from outbox_core.common.payload import stored_time
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import InvalidInputError, OutboxError, TransientError
from outbox_core.events.append import append_events
from outbox_core.events.schedules import REPEATS_UNTIL, Schedule
from outbox_core.events.store.schedules import MongoSchedules

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Store

_PAGE = 100
_RECHECK = timedelta(minutes=1)
_log = logging.getLogger("outbox.schedules")


def save_schedule(store: Store, runtime: EngineRuntime, wanted: Schedule) -> Schedule:
    """Create or replace a schedule, and return it with its next occurrence. Retries after a concurrent write."""
    while True:
        stored = next(iter(store.part(MongoSchedules).find(wanted.tenant_id, wanted.schedule_id)), {})
        schedule = replace(wanted, next_at=wanted.after(store.maintenance.now()))
        with suppress(InvalidInputError):
            old = Schedule.of(stored)
            same = (old.cron, old.timezone) == (wanted.cron, wanted.timezone)
            schedule = replace(schedule, last_at=old.last_at, next_at=old.next_at if same else schedule.next_at)
        document = schedule.document(runtime.entropy.token())
        saved = (
            store.part(MongoSchedules).update(stored, document) if stored else store.part(MongoSchedules).add(document)
        )
        if saved:
            return schedule


def fire_schedules(store: Store, runtime: EngineRuntime, *, strict: bool = False) -> int:
    """Fire due schedules for up to half a sweep interval, and return how many advanced.

    One that fails is postponed, or with `strict` raises OutboxError.
    """
    deadline = runtime.clock.monotonic() + runtime.limits.sweep_tick.total_seconds() / 2
    advanced = 0
    before = -1
    while advanced > before:
        before = advanced
        for stored in store.part(MongoSchedules).due(_PAGE):
            changes = _fire_or_postpone(store, runtime, stored)
            if strict and "next_at" not in changes:
                raise OutboxError(f"schedule {stored['_id']!r:.140} failed; try again, or set or remove it first")
            advanced += store.part(MongoSchedules).update(stored, changes)
            if runtime.stopping() or runtime.clock.monotonic() >= deadline:
                return advanced
    return advanced


def _fire_or_postpone(store: Store, runtime: EngineRuntime, stored: Mapping[str, Any]) -> dict[str, Any]:
    now = stored["now"]
    revision = runtime.entropy.token()
    try:
        fired = _fire(store, runtime, Schedule.of(stored), now, stored_time(stored, REPEATS_UNTIL))
    except TransientError as error:
        _log.warning("schedule %.140r will be retried after the others: %s", stored["_id"], error)
        return {"check_at": now + _RECHECK, "revision": revision}
    except OutboxError as error:
        text = f"schedule {stored['_id']!r:.140} appends no events: {error}"
        runtime.meters.alarm(Alarm.UNREADABLE_SCHEDULE, str(stored["_id"]), text)
        if runtime.log_throttle.is_time(text, runtime.clock.monotonic()):
            _log.error(text)
        return {"check_at": now + _RECHECK, "revision": revision}
    # A schedule with more to catch up goes behind the others that are due.
    return {
        "next_at": fired.next_at,
        "last_at": fired.last_at,
        "check_at": max(fired.next_at, now),
        "revision": revision,
    }


def _fire(
    store: Store, runtime: EngineRuntime, schedule: Schedule, now: datetime, repeats_until: datetime | None
) -> Schedule:
    at = schedule.next_at
    earliest = now - runtime.limits.schedule_grace
    if at < earliest and not schedule.catch_up:
        at = schedule.after(earliest)
        if at > now and runtime.limits.schedule_grace is DEFAULT_SCHEDULE_GRACE:
            at = _latest_occurrence(schedule, now)
        if at > schedule.next_at:
            _log.warning(
                "tenant %s: schedule %s skipped its occurrences from %s to %s, which are more than "
                "OUTBOX_SCHEDULE_GRACE late; set catch_up to append such events",
                schedule.tenant_id,
                schedule.schedule_id,
                schedule.next_at.isoformat(),
                min(earliest, at - timedelta(seconds=1)).isoformat(timespec="seconds"),
            )
    due: list[datetime] = []
    while at <= now and len(due) < _PAGE:
        due.append(at)
        at = schedule.after(at)
    if due:
        append_events(store.tenant(schedule.tenant_id), runtime, [schedule.event(one, repeats_until) for one in due])
    return replace(schedule, next_at=at, last_at=due[-1] if due else schedule.last_at)


def _latest_occurrence(schedule: Schedule, now: datetime) -> datetime:
    """Return the latest occurrence of a schedule that is due. A binary search keeps this fast after a long outage."""
    latest = schedule.next_at
    end = now
    while schedule.after(latest) <= now:
        middle = latest + (end - latest) / 2
        if (at := schedule.after(middle)) <= now:
            latest = at
        else:
            end = middle
    return latest
