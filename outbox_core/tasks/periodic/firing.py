"""Decide what due schedules call and record, and store those calls in the transaction that advances the schedules."""

from __future__ import annotations

import json
import logging
import math
from collections import deque
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from functools import cached_property, lru_cache, partial
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID, uuid5

from outbox_core.common.cron import time_zone
from outbox_core.common.ids import task_key
from outbox_core.common.redaction import redact_text
from outbox_core.common.terminal import printable
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.hints import hint_tasks
from outbox_core.engine.model.order import in_ms
from outbox_core.engine.model.states import State
from outbox_core.engine.store.workers import belongs_to_sender
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import (
    ContentionError,
    DefinitiveError,
    OutboxError,
    TransientError,
    UnreachableError,
    is_outage,
)
from outbox_core.events.transaction import open_transaction
from outbox_core.tasks.display import one_line
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import MAX_RECENT, Outcome, Record, StoredSchedule
from outbox_core.tasks.sql.rows import decode_row

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Store
    from outbox_core.engine.store.workers import MongoWorkers
    from outbox_core.tasks.periodic.stored import Definition, Timing
    from outbox_core.tasks.runtime import TaskRuntime

    Document = Mapping[str, Any]

LEAVE_TO_BEAT = 'to let beat send an entry, add "periodic": False to its options'
BATCH = 250
_HORIZON = timedelta(seconds=2)
_FIRST_WAIT_S = 0.25
_LONGEST_WAIT_S = 4.0
_RECHECK = timedelta(minutes=1)
_log = logging.getLogger("outbox.schedules")

FOLLOWS_ROUTES = "follows_routes"
"""The field of a schedule's call whose signature names no queue."""

MAX_AT_ONCE = 100
"""A schedule that is further behind goes on in the next pass."""

_LONGEST_DELAY = timedelta(seconds=95)
"""How late a worker that is up can be, when a killed one has left a transaction open."""

_NAMESPACE = UUID("5b1f0c0e-6d3a-4f0b-9a57-0f6f6b0d7c21")


class Entry(NamedTuple):
    """An entry of `beat_schedule` as this process has it. `build` makes its call, if each has its own arguments.

    `skipped` names the application's code that beat would have run for each call.
    """

    definition: Definition
    build: Callable[[], NewTask] | None = None
    skipped: Sequence[str] = ()
    task_name: str = ""

    @property
    def warning(self) -> str:
        """What its calls skip."""
        return f"the calls of entry {self.definition.name!r} skip {' and '.join(self.skipped)}"


@dataclass(frozen=True)
class Entries:
    """The entries that this process fires, by their schedules' ids. `app` is the same in all of an app's processes."""

    app: str = ""
    is_periodic: bool = False
    by_key: Mapping[str, Entry] = field(default_factory=dict)

    @cached_property
    def tokens(self) -> tuple[str, ...]:
        """What a worker reports about them."""
        return tuple(entry.definition.token for entry in self.by_key.values())

    @property
    def warnings(self) -> list[str]:
        """What the entries' calls skip."""
        return [entry.warning for entry in self.by_key.values() if entry.skipped]


class Fired(NamedTuple):
    """The number of schedules that advanced, and the seconds until there is more to do."""

    schedules: int
    wait_s: float
    is_contended: bool = False


class _Plan(NamedTuple):
    read: Document
    schedule: StoredSchedule
    records: Sequence[Record]
    calls: Sequence[NewTask]


class _Held(NamedTuple):
    """Schedules that failed together. They are tried apart from the others, so that those are not delayed."""

    until: float
    wait_s: float
    keys: Sequence[str]


class Firing:
    """Fires the entries that this process has and, with `at_run_time`, the schedules of `schedule_task`.

    Any number of processes may do this at once, because a schedule advances only from the revision that was read.
    """

    def __init__(
        self,
        store: Store,
        runtime: TaskRuntime,
        entries: Entries,
        *,
        all_entries: bool = False,
        at_run_time: bool = True,
    ) -> None:
        """With `all_entries`, it also fires those of the app's entries that this process lacks."""
        self._store = store
        self._runtime = runtime
        self._entries = entries
        self._keys = None if all_entries else list(entries.by_key)
        self._at_run_time = at_run_time
        self._held: list[_Held] = []

    def fire_all(self) -> int:
        """Fire everything that is due, as after an outage, and return how many schedules advanced."""
        advanced = 0
        while True:
            fired = self.fire(timedelta(0))
            advanced += fired.schedules
            if fired.wait_s > 0:
                return advanced

    def fire(self, uptime: timedelta) -> Fired:
        """Fire a batch, and retry some that have failed. `uptime` is how long some worker has been able to fire.

        Raises TransientError in an outage.
        """
        now = self._store.maintenance.now()
        found = self._read(now + _HORIZON)
        due = [one for one in found if one["fire_at"] <= now]
        advanced = self._try(due, now, uptime, 0.0)
        is_contended = bool(due) and not advanced
        clock = self._runtime.clock
        if self._held and self._held[0].until <= clock.monotonic():
            held = heappop(self._held)
            advanced += self._try(
                self._store.part(MongoTaskSchedules).due_among(held.keys, now), now, uptime, held.wait_s
            )
        waits = [(one["fire_at"] - now).total_seconds() for one in found[:1]]
        waits += [held.until - clock.monotonic() for held in self._held[:1]]
        return Fired(advanced, max(0.0, min(waits, default=math.inf)), is_contended)

    def _read(self, until: datetime) -> Sequence[Document]:
        held = {key for one in self._held for key in one.keys}
        if self._at_run_time:
            return self._store.part(MongoTaskSchedules).due(self._entries.app, self._keys, until, BATCH, held)
        return self._store.part(MongoTaskSchedules).due_among(self._entries.by_key.keys() - held, until)

    def _try(self, due: Sequence[Document], now: datetime, uptime: timedelta, waited_s: float) -> int:
        """Return how many advanced. A batch that fails is halved, until the schedule at fault is alone."""
        plans = [plan for one in due if (plan := self._plan(one, now, now - uptime))]
        try:
            self._commit(plans)
        except catchable() as error:  # A damaged call can cause any error.
            if is_outage(error):
                raise
            keys = [plan.read["_id"] for plan in plans]
            if len(keys) > 1:
                self._hold(keys[::2], 0.0)
                self._hold(keys[1::2], 0.0)
            elif isinstance(error, TransientError):
                self._hold(keys, min(_LONGEST_WAIT_S, 2 * waited_s or _FIRST_WAIT_S))
            else:
                self._set_aside(plans[0].read, now, error)
            return 0
        return len(plans)

    def _hold(self, keys: Sequence[str], wait_s: float) -> None:
        heappush(self._held, _Held(self._runtime.clock.monotonic() + wait_s, wait_s, keys))

    def _plan(self, read: Document, now: datetime, up_since: datetime) -> _Plan | None:
        try:
            schedule = StoredSchedule.of(read)
            build = None
            if schedule.definition.is_local:
                entry = self._entries.by_key.get(read["_id"])
                if entry is None or entry.definition != schedule.definition:
                    self._hold([read["_id"]], _LONGEST_WAIT_S)
                    return None
                schedule = replace(schedule, definition=entry.definition)
                build = entry.build
            definition = schedule.definition
            build = build or partial(routed_call, definition, self._runtime, self._store.workers)
            records, next_at = due_records(schedule, now, up_since)
            calls = [call_for(definition, build(), one, now) for one in records if one.task_id]
        except UnreachableError:
            raise
        except catchable() as error:  # An entry's arguments may be computed by user code.
            self._set_aside(read, now, error)
            return None
        return _Plan(read, replace(schedule, next_at=next_at), records, calls)

    def _set_aside(self, read: Document, now: datetime, error: Exception) -> None:
        reason = str(error) if isinstance(error, OutboxError) else f"{type(error).__name__}: {error}"
        reason = printable(one_line(redact_text(reason)))
        text = f"schedule {read.get('name')!r:.140} calls nothing: {reason}"
        runtime = self._runtime
        changes = {"fire_at": now + _RECHECK, "error": reason, "has_failed": True, "revision": runtime.entropy.token()}
        self._store.part(MongoTaskSchedules).update([(read, changes)])
        runtime.meters.alarm(Alarm.UNREADABLE_SCHEDULE, str(read["_id"]), text)
        if runtime.log_throttle.is_time(text, runtime.clock.monotonic()):
            _log.error(text)

    def _commit(self, plans: Sequence[_Plan]) -> None:
        if not plans:
            return
        store = self._store
        runtime = self._runtime
        failed = self._with_failures(plans)
        calls = [call for plan in plans for call in plan.calls]
        with open_transaction(store.tenant(DEFAULT_TENANT), runtime) as opened:
            merged: Mapping[str, str] = {}
            if calls:
                effects = store.group(list(dict.fromkeys(call.tenant_id for call in calls))).effects
                stored = effects.enqueue(calls, opened.transaction)
                opened.on_commit(partial(hint_tasks, runtime.hints, calls, stored.at))
                merged = stored.merged
            revision = runtime.entropy.token()
            changes = []
            for plan in plans:
                schedule = replace(plan.schedule, has_failed=plan.read["_id"] in failed)
                changes.append((plan.read, recorded(schedule, plan.records, merged).state(revision)))
            if not store.part(MongoTaskSchedules).update(changes, opened.transaction):
                raise ContentionError("a schedule has changed since it was read")
            opened.commit()
        for plan in plans:
            _log_missed(plan)

    def _with_failures(self, plans: Sequence[_Plan]) -> set[str]:
        """Return the schedules of which a recent task has failed or is blocked. The oldest may have retried long."""
        sampled = {}
        for plan in plans:
            ids = [one.task_id for one in plan.schedule.recent if one.outcome == Outcome.STORED]
            for task_id in (*ids[:1], *ids[-2:]):
                sampled[task_key(plan.schedule.definition.tenant, task_id)] = plan.read["_id"]
        outcomes = self._store.part(MongoTaskSchedules).outcomes(sampled)
        return {sampled[key] for key, task in outcomes.items() if task.state in (State.FAILED, State.BLOCKED)}


def _log_missed(plan: _Plan) -> None:
    for record in plan.records:
        if record.outcome == Outcome.MISSED:
            _log.warning(
                "schedule %r missed %d occurrences up to %s, while no worker could store them",
                plan.schedule.definition.name,
                record.number,
                record.at.isoformat(timespec="seconds"),
            )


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
