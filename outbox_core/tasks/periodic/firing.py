"""Store the calls of due schedules, in the transaction that advances them."""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property, partial
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import task_key
from outbox_core.common.redaction import redact_text
from outbox_core.common.terminal import printable
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.engine.model.hints import hint_tasks
from outbox_core.engine.model.states import State
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import ContentionError, OutboxError, TransientError, UnreachableError, is_outage
from outbox_core.events.transaction import open_transaction
from outbox_core.tasks.display import one_line
from outbox_core.tasks.periodic.occurrences import call_for, due_records, recorded, routed_call
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import Outcome, StoredSchedule

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.periodic.stored import Definition, Record
    from outbox_core.tasks.runtime import TaskRuntime

    Document = Mapping[str, Any]

LEAVE_TO_BEAT = 'to let beat send an entry, add "periodic": False to its options'
BATCH = 250
_HORIZON = timedelta(seconds=2)
_FIRST_WAIT_S = 0.25
_LONGEST_WAIT_S = 4.0
_RECHECK = timedelta(minutes=1)
_log = logging.getLogger("outbox.schedules")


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
