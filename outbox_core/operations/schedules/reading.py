"""Describe the schedules of tasks: their times, their last results and their health."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import timedelta
from itertools import islice, takewhile
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import TASKS, join_key, task_key
from outbox_core.common.payload import stored_text
from outbox_core.common.redaction import redact_text
from outbox_core.common.user_code import catchable
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.errors import InvalidInputError, OutboxError, ScheduleNotFoundError
from outbox_core.operations.health.store.write_probe import MongoWriteProbe, advice_on_workers
from outbox_core.operations.tasks.model import message_arguments_text
from outbox_core.operations.tasks.pausing import ActivePauses, pause_sentence
from outbox_core.tasks.display import one_line
from outbox_core.tasks.parameters import KnownParameters
from outbox_core.tasks.periodic.firing import FOLLOWS_ROUTES, stored_call
from outbox_core.tasks.periodic.saving import readable
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.stored import ENTRIES, MAX_RECENT, Outcome, StoredSchedule
from outbox_core.tasks.states import TaskState, task_state
from outbox_core.telemetry.metrics import ScheduleHealth

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.periodic.stored import Definition, Record

    Document = Mapping[str, Any]

OVERDUE_AFTER = timedelta(minutes=1)
FAILURES = 2
"""A schedule is failing if this many of its tasks in a row have failed."""

_NEXT_TIMES = 3
_MAX_FAILING = 500
_ENDED = {TaskState.SUCCEEDED, TaskState.RAISED, TaskState.FAILED}


@dataclass(frozen=True, slots=True, kw_only=True)
class Occurrence:
    """An occurrence whose `outcome` is "stored" or "merged", or `number` "missed" ones up to `at`.

    `state` is that of its task, or "" if there is none or it has expired. It `is_manual` if an operator ran it.
    """

    at: datetime
    outcome: str
    task_id: str
    number: int
    is_manual: bool
    state: str
    error_class: str

    @property
    def result(self) -> str:
        """What became of it, in words."""
        if self.outcome == Outcome.MISSED:
            return "missed" if self.number == 1 else f"missed, with {self.number - 1} before it"
        state = f"{self.state} ({self.error_class})" if self.error_class else self.state or "no longer stored"
        merged = "merged into a task that was unfinished; " if self.outcome == Outcome.MERGED else ""
        return f"{'run by an operator; ' if self.is_manual else ''}{merged}{state}"


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskSchedule:
    """A task's schedule. `source` is "beat_schedule" or "schedule_task", and `when` is its timing in words.

    `state` is "active", "paused", "overdue", "failing", "broken" or "ended", and `note` explains it. `occurrences` are
    the last ones, newest first. `missed` and `merged` count since its creation.

    It `is_skipping` its occurrences while the schedule itself is paused. If only its task, queue or tenant is paused,
    its calls are stored and wait.
    """

    schedule_id: str
    name: str
    tenant_id: str
    source: str
    state: str
    note: str
    task: str = ""
    arguments: str = ""
    when: str = ""
    catch_up: int = 1
    next_times: Sequence[datetime] = ()
    occurrences: Sequence[Occurrence] = ()
    missed: int = 0
    merged: int = 0
    is_skipping: bool = False

    @property
    def after_outage(self) -> str:
        """What it calls after all workers were down."""
        if self.catch_up == 1:
            return "the latest missed occurrence runs"
        return f"up to {self.catch_up} missed occurrences run"


def list_schedules(store: Store, tenant_id: str | None, after: str, limit: int) -> list[TaskSchedule]:
    """Return the entries and then the other schedules, by id."""
    found = list(store.part(MongoTaskSchedules).page(join_key(ENTRIES, ""), after, limit, tenant_id))
    if len(found) < limit:
        prefix = join_key(TASKS, tenant_id, "") if tenant_id else join_key(TASKS, "")
        found += store.part(MongoTaskSchedules).page(prefix, after, limit - len(found))
    return describe(store, found)


def find_schedule(store: Store, name: object, tenant_id: str | None) -> Document:
    """Return the schedule with this name or id. Raises ScheduleNotFoundError, or InvalidInputError for several."""
    if not isinstance(name, str) or not name:
        raise InvalidInputError("give a schedule's name")
    if name.startswith((join_key(ENTRIES, ""), join_key(TASKS, ""))) and (
        by_id := store.part(MongoTaskSchedules).get(name)
    ):
        return by_id
    found = store.part(MongoTaskSchedules).named(name, tenant_id, 5)
    found = [one for one in found if not one.get("ended_at")] or found
    if not found:
        where = f" in tenant {tenant_id}" if tenant_id else ""
        raise ScheduleNotFoundError(f"no task has a schedule {name!r:.200}{where}; see `outbox schedules`")
    if len(found) > 1:
        ids = ", ".join(repr(one["_id"]) for one in found)
        raise InvalidInputError(f"several schedules are called {name!r:.200}; give the tenant, or an id such as {ids}")
    return found[0]


def describe(store: Store, documents: Sequence[Document]) -> list[TaskSchedule]:
    """Describe schedules, with one read of their tasks."""
    now = store.maintenance.now()
    schedules = filter(None, map(readable, documents))
    ids = {task_key(one.definition.tenant, record.task_id) for one in schedules for record in one.recent}
    tasks = store.part(MongoTaskSchedules).outcomes(ids)
    pauses = ActivePauses(store, store.pauses.all())
    return [_describe(store, document, tasks, pauses, now) for document in documents]


def _describe(
    store: Store, document: Document, tasks: Mapping[str, StoredEffect], pauses: ActivePauses, now: datetime
) -> TaskSchedule:
    identity: dict[str, Any] = {
        "schedule_id": str(document["_id"]),
        "name": one_line(stored_text(document, "name")),
        "tenant_id": one_line(stored_text(document, "tenant")),
        "source": "beat_schedule" if document.get("app") else "schedule_task",
    }
    try:
        schedule = StoredSchedule.of(document)
        definition = schedule.definition
        call = stored_call(definition)
        next_times = _next_times(schedule, now)
        when = str(definition.timing)
    except catchable() as error:  # A damaged expression can cause any error.
        reason = str(error) if isinstance(error, OutboxError) else "it is damaged"
        return TaskSchedule(**identity, state="broken", note=one_line(f"{reason}; set it again, or remove it"))
    rows = [(one, tasks.get(task_key(definition.tenant, one.task_id))) for one in reversed(schedule.recent)]
    occurrences = [_occurrence(record, task, now) for record, task in rows]
    blocked = len(list(takewhile(lambda row: row[1] and row[1].state == State.BLOCKED, rows)))
    error_text = stored_text(document, "error")
    state, note = _state(store, schedule, error_text, now) or _results_state(occurrences, blocked)
    queue = _queue_of(definition, call, [task for _record, task in rows if task])
    if state != "ended" and (of_task := pauses.of_task(definition.tenant, call.bot_id, queue)):
        state = "paused" if state == "active" else state
        waits = f"its calls wait, because {', and '.join(map(pause_sentence, of_task))}"
        note = f"{note}; {waits}" if note else waits
    return TaskSchedule(
        **identity,
        state=state,
        note=one_line(redact_text(note)),
        task=call.bot_id,
        arguments=one_line(message_arguments_text(store.part(KnownParameters).in_message(call.bot_id, call.message))),
        when=when,
        catch_up=definition.catch_up,
        next_times=next_times,
        occurrences=occurrences,
        missed=schedule.missed,
        merged=schedule.merged,
        is_skipping=bool(schedule.paused),
    )


def _queue_of(definition: Definition, call: NewTask, latest_first: Sequence[StoredEffect]) -> str:
    """Return the queue of a schedule's calls. If the worker that stores a call chooses it, the latest call shows it."""
    is_routed_later = definition.is_local or json.loads(definition.call).get(FOLLOWS_ROUTES)
    routed = (task.queue for task in latest_first if is_routed_later and task.name == call.bot_id)
    return next(routed, StoredQueue.parse(call.queue)).name


def _next_times(schedule: StoredSchedule, now: datetime) -> list[datetime]:
    if schedule.next_at is None or schedule.paused or schedule.ended_at:
        return []
    if now - schedule.next_at > OVERDUE_AFTER:
        return [schedule.next_at]
    return [schedule.next_at, *islice(schedule.definition.timing.times(schedule.next_at), _NEXT_TIMES - 1)]


def _occurrence(record: Record, task: StoredEffect | None, now: datetime) -> Occurrence:
    if task is None:
        return Occurrence(**record._asdict(), state="", error_class="")
    state = task_state(task, now)
    error_class = one_line(task.error_class) if state in {TaskState.FAILED, TaskState.RETRYING} else ""
    return Occurrence(**record._asdict(), state=str(state), error_class=error_class)


def _state(store: Store, schedule: StoredSchedule, error: str, now: datetime) -> tuple[str, str] | None:
    if schedule.ended_at:
        return "ended", "no worker has this entry any more"
    if schedule.paused:
        return "paused", f"paused {schedule.paused}"
    if error:
        return "broken", f"{error}; it is tried again every minute"
    if schedule.fire_at and now - schedule.fire_at > OVERDUE_AFTER:
        needed = "that has this entry and periodic=True" if schedule.definition.app else "of this release"
        problem = "its call has not been stored"
        return "overdue", advice_on_workers(store.part(MongoWriteProbe), f"start a worker {needed}", problem=problem)
    return None


def _results_state(occurrences: Sequence[Occurrence], blocked: int) -> tuple[str, str]:
    """The newest `blocked` tasks wait for their ordering key, so they cannot fail."""
    ended = [one.state for one in occurrences if one.outcome == Outcome.STORED and one.state in _ENDED]
    failures = len(list(takewhile(lambda state: state == TaskState.FAILED, ended)))
    if failures >= FAILURES:
        return "failing", f"its last {failures} tasks have failed"
    if (failures and blocked) or blocked == MAX_RECENT:
        return "failing", "its tasks wait behind an earlier one with their ordering key; retry or cancel that one"
    return "active", ""


def failing_schedules(store: Store) -> list[TaskSchedule]:
    """Return up to 500 schedules that are failing or broken."""
    marked = store.part(MongoTaskSchedules).marked_as_failed(_MAX_FAILING)
    return [one for one in describe(store, marked) if one.state in {"failing", "broken"}] if marked else []


def schedule_health(store: Store, now: datetime) -> ScheduleHealth:
    """Return the metrics of schedules."""
    earliest = min(store.part(MongoTaskSchedules).earliest().values(), default=now)
    return ScheduleHealth(overdue=max(now - earliest, timedelta(0)), failing=len(failing_schedules(store)))
