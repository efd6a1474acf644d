"""A stored task as operators see it."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_count, stored_text, stored_time
from outbox_core.common.redaction import redact_text
from outbox_core.effects.flow import broker_queue
from outbox_core.effects.model import LAUNCH, TASK
from outbox_core.effects.states import UNFINISHED
from outbox_core.effects.steps import StepKind
from outbox_core.operations.masking import call_for_display
from outbox_core.tasks.display import (
    first_step_time,
    hidden_in,
    json_text,
    one_line,
    parameters_of,
    read_message,
    run_period,
    waits_forever,
)
from outbox_core.tasks.scan import UNKNOWN_PLACE
from outbox_core.tasks.states import RESERVED, TaskState, task_state

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta

_WAITS: Mapping[str, str] = {
    StepKind.SLEEP: "sleeps in the step",
    StepKind.WAIT_FOR: "waits for the signal",
    StepKind.CALL: "waits for the call",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredTask:
    """A call, or the work of a bot or projection. `arguments`, `error` and `progress` are short lines without secrets.

    `queue` is "" for the default queue. `retries` counts the runs that failed or asked for a retry. `worker` and
    `started_at` belong to the latest run, and `run_time` is how long that run took or has taken so far. `due_at` is
    set while the task waits for a time. `progress` is what a running task last passed to `update_state`, or its steps.

    `error_class` and `error_at` are the cause of `error`. `waits_for` describes the wait of a suspended task, and
    `root_id` is shared by the tasks of one workflow. `batch_id` and `batch_size` describe the batch of its latest run.
    The times of a task with steps cover all of them. `subscription` and `event_id` say what has caused it.
    """

    task_id: str
    tenant_id: str
    effect_id: str
    name: str
    queue: str
    state: TaskState
    arguments: str
    retries: int
    error: str
    worker: str
    progress: str
    created_at: datetime | None
    due_at: datetime | None
    started_at: datetime | None
    finished_at: datetime | None
    run_time: timedelta | None
    error_class: str = ""
    error_at: str = ""
    waits_for: str = ""
    root_id: str = ""
    batch_id: str = ""
    batch_size: int = 0
    kind: str = TASK
    subscription: str = ""
    event_id: str = ""

    @property
    def batch(self) -> str:
        """The batch of its latest run in words, or ""."""
        return f"{self.batch_id}, with {self.batch_size:,} call{'s' * (self.batch_size > 1)}" if self.batch_id else ""


@dataclass(frozen=True, slots=True)
class TaskPage:
    """A page of tasks, read at server time `now`. `next_after` is the next page's cursor, or "" at the end.

    `looked` is the number of stored tasks that were examined. A page that `stopped_early` is short because the search
    ran out of time.
    """

    tasks: Sequence[StoredTask]
    next_after: str
    looked: int
    stopped_early: bool
    now: datetime


def stored_task(effect: Mapping[str, Any], now: datetime, progress: str = "") -> StoredTask:
    """Describe a task from its stored effect, which may be malformed."""
    state = task_state(effect, now)
    unfinished = effect.get("state") in UNFINISHED
    running = state is TaskState.RUNNING
    started_at = None if effect.get(RESERVED) else stored_time(effect, "claimed_at")
    finished_at = None if unfinished else stored_time(effect, "done_at") or stored_time(effect, "updated_at")
    ran_to_end = state in {TaskState.SUCCEEDED, TaskState.RAISED, TaskState.FAILED}
    ended_at = now if running else finished_at if ran_to_end else None
    run_time = ended_at - started_at if started_at and ended_at else None
    if ran_to_end and (period := run_period(effect)):
        started_at, run_time = period
    if began := first_step_time(effect):
        started_at = min(began, started_at or began)
        run_time = finished_at - started_at if finished_at else run_time
    kind = stored_text(effect, "kind") or TASK
    origin = effect.get("origin") if kind == TASK else effect
    origin = origin if isinstance(origin, dict) else {}
    due_at = stored_time(effect, "due_at" if effect.get(RESERVED) else "not_before")
    call = call_for_display(effect)
    has_error = state in {TaskState.FAILED, TaskState.RAISED, TaskState.RETRYING}
    return StoredTask(
        task_id=stored_text(effect, "event_id"),
        tenant_id=stored_text(effect, "tenant_id"),
        effect_id=str(effect.get("_id")),
        name=stored_text(effect, "bot_id") or kind,
        queue=broker_queue(stored_text(effect, "queue")),
        state=state,
        arguments=one_line(call_text(call)),
        retries=stored_count(effect, "retries")
        + max(0, stored_count(effect, "attempts") - (state is TaskState.FAILED)),
        error=one_line(error_text(effect, "last_error")) if has_error else "",
        worker=stored_text(effect, "claimed_by"),
        progress=progress,
        created_at=stored_time(effect, "created_at"),
        due_at=due_at if unfinished and not running and not waits_forever(effect) else None,
        started_at=started_at,
        finished_at=finished_at,
        run_time=run_time,
        error_class=one_line(stored_text(effect, "error_class")) if has_error else "",
        error_at=one_line(stored_text(effect, "error_at") or UNKNOWN_PLACE) if has_error else "",
        waits_for=_wait_text(effect) if state is TaskState.SUSPENDED else "",
        root_id=_root_id(effect, call),
        batch_id=stored_text(effect, "claim_id") if effect.get("batch_size") else "",
        batch_size=stored_count(effect, "batch_size"),
        kind="bot" if kind == LAUNCH else kind,
        subscription=stored_text(origin, "sub_id"),
        event_id=stored_text(origin, "event_id"),
    )


def _wait_text(effect: Mapping[str, Any]) -> str:
    kind, _, name = stored_text(effect, "waits_for").partition(":")
    return one_line(f"{_WAITS.get(kind, 'waits in')} {name!r}")


def _root_id(effect: Mapping[str, Any], call: Mapping[str, Any]) -> str:
    """The members of a group that no task has called are their own roots."""
    task_id = stored_text(effect, "event_id")
    root_id = stored_text(call, "root_id") or task_id
    return one_line((root_id == task_id and stored_text(call, "group")) or root_id)


def error_text(effect: Mapping[str, Any], field: str) -> str:
    """Return a stored error, traceback or log without secrets. An earlier release may have stored them."""
    return redact_text(stored_text(effect, field), hidden_in(read_message(effect.get("message"))))


def arguments_text(effect: Mapping[str, Any]) -> str:
    """Return a call's arguments as they would stand between its parentheses, with their names and without secrets."""
    return call_text(call_for_display(effect))


def call_text(call: Mapping[str, Any], *, named: bool = True) -> str:
    """Return the arguments of a `call_for_display`, with the names of positional ones if `named`."""
    args = call.get("args") or []
    kwargs = call.get("kwargs") or {}
    if isinstance(args, str) and args == kwargs:  # For another serializer, both are the same placeholder.
        return _unwrapped(args)
    if isinstance(args, list):
        names = parameters_of(call) if named else ()
        prefixes = chain((f"{name}=" for name in names), repeat(""))
        positional = [prefix + json_text(value) for value, prefix in zip(args, prefixes, strict=False)]
    else:
        positional = [_unwrapped(str(args))]
    keywords = (
        [f"{name}={json_text(value)}" for name, value in kwargs.items()] if isinstance(kwargs, dict) else [kwargs]
    )
    return ", ".join(map(str, [*positional, *keywords]))


def _unwrapped(argsrepr: str) -> str:
    return argsrepr[1:-1].rstrip(",") if argsrepr.startswith("(") and argsrepr.endswith(")") else argsrepr
