"""The counters and alarms that workers report."""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Literal, NamedTuple

from outbox_core.common.ids import TASKS, split_key
from outbox_core.engine.telemetry.context import log_context

if TYPE_CHECKING:
    from outbox_core.common.checks import Finding
    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.telemetry.task_runs import Timing


FAILURES_PER_MINUTE = 10

LASTING_FAILURE_S = 60.0
"""How long a write fails before it raises `Alarm.FAILING_WRITE`."""

REST = "_other"
"""The label that aggregates everything outside the top entries."""


WorkflowOutcome = Literal["succeeded", "failed", "raised", "cancelled"]


class Failure(NamedTuple):
    """A failed attempt."""

    effect_id: str
    bot_id: str
    error: str


class TargetKind(StrEnum):
    """What the id of a `Target` identifies."""

    TASK = "task"
    EFFECT = "effect"
    EVENT = "event"

    HELD_TASK = "held_task"
    """A call that a check holds. The alarm ends as soon as no call of its task is held."""

    TASK_NAME = "task_name"
    """All calls of a task."""

    EXAMPLE = "example"
    """The call or event in which a check has failed, if it is not the running task."""


@dataclass(frozen=True, slots=True)
class Target:
    """The work that an alarm is about. `tenant_id` is "" if the alarm names no tenant."""

    kind: TargetKind
    id: str
    tenant_id: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Raised:
    """An alarm condition, with its subject, a one-line description, and the work that it is about."""

    alarm: str
    subject: str
    text: str
    target: Target | None = None


class Count(StrEnum):
    """Monotonic counters reported by workers."""

    FENCED_OUT = "fenced_out"
    """Writes rejected because their claim was stale."""

    HOLES_FILLED = "holes_filled"
    """Sequence numbers tombstoned after the grace period."""

    EFFECTS_CREATED = "rows_made"
    """Effects created by drains."""

    EVENTS_DRAINED = "events_drained"
    """Sequence numbers drained."""

    SETTLED = "settled"
    """Settlements, by edge."""

    RUNS = "runs"
    """Finished runs, by bot."""

    RUN_SECONDS = "run_seconds"
    """Total run time, by bot."""

    CANCELLED = "cancelled"
    """Cancelled calls, by name."""

    FAILED_CHECKS = "failed_checks"
    """Failures of checks in workers, by check."""


class Alarm(StrEnum):
    """A condition that needs an operator. Reported as a gauge and one error log per subject."""

    UNKNOWN_KIND = "unknown_kind"
    """Effects have waited longer than UNKNOWN_KIND_ALARM for a worker that knows their kind or bot."""

    DEAD_EVENT = "dead_event"
    """An event was dead-lettered."""

    UNREADABLE_SUBSCRIPTION = "unreadable_rule"
    """A stored subscription does not decode, so it matches nothing."""

    COUNTER_BELOW_CURSOR = "counter_below_cursor"
    """A tenant's counter is below its cursor, for example after restoring an older backup."""

    CONSUMER_STOPPED = "consumer_stopped"
    """A consumer waits for an operator."""

    CONSUMER_DEAD_LETTER = "consumer_parked"
    """A delivery was dead-lettered."""

    UNKNOWN_LIFECYCLE_EVENT = "unknown_lifecycle_event"
    """A newer version wrote a type of event that a consumer's process does not know."""

    UNCONSUMED_QUEUE = "unconsumed_queue"
    """A named queue has due effects and no worker."""

    UNDELIVERED = "undelivered"
    """The broker or a Redis result backend has not taken a stored call or result for over a minute."""

    FAILING_WRITE = "failing_write"
    """Output was refused or, for over a minute, MongoDB has failed for output or for calls that wait for a limit."""

    LONG_EVENT_CHAIN = "long_event_chain"
    """More than MAX_DEPTH events have each caused the next, so subscribers may be in a loop."""

    UNREADABLE_SCHEDULE = "unreadable_schedule"
    """A stored schedule is invalid, so it appends no events or calls no task."""

    FAILED_CHECK = "failed_check"
    """A check has failed in a worker. The subject is the entry of `allow` that would exempt it."""


class Meters:
    """Counters and alarms. Calls never access the store. This base class discards them."""

    def count(self, what: Count, by: float = 1, label: str = "") -> None:
        """Increment a counter. `label` must have low cardinality."""

    def alarm(self, alarm: Alarm, subject: str, text: str, target: Target | None = None) -> None:
        """Raise an alarm for a subject such as a tenant or bot. Repeated calls keep it active."""

    def failed_check(self, finding: Finding) -> None:
        """Count a failed check, and raise its alarm."""
        self.count(Count.FAILED_CHECKS, 1, finding.check.id)
        self.alarm_of_check(finding)

    def alarm_of_check(self, finding: Finding) -> None:
        """Raise the alarm of a failed check, or keep it active."""
        example_id = finding.example or log_context().get("event_id")
        target = _example_target(example_id, is_held=finding.is_hold) if example_id else None
        example = f" ({_example_text(target)})" if target else ""
        self.alarm(Alarm.FAILED_CHECK, finding.key, f"{finding.detail}{example}. {finding.check.consequence}", target)

    def settled(self, effect: Effect, settlement: Settlement, timing: Timing | None = None) -> None:
        """Count a settlement that was written. `timing` is given if a task ran."""

    def left_signal(self, call: NewTask) -> None:
        """Count the call of a signal that was stored as failed, like a signal that was refused in its line."""

    def workflow_ended(self, name: str, outcome: WorkflowOutcome, seconds: float) -> None:
        """Count a workflow's whole duration."""


def _example_target(example_id: str, *, is_held: bool) -> Target:
    """Return a check's example. If it is the running task, it has its tenant, because tenants can share an id."""
    match split_key(log_context().get("effect_id", "")):
        case [tenant_id, kind, task_id] if (kind, task_id) == (TASKS, example_id):
            return Target(TargetKind.HELD_TASK if is_held else TargetKind.TASK, task_id, tenant_id)
        case _:
            return Target(TargetKind.EXAMPLE, example_id)


def _example_text(target: Target) -> str:
    if target.kind is not TargetKind.EXAMPLE:
        return f"see `outbox tasks show {shlex.quote(target.id)} --tenant {target.tenant_id}`"
    return f"for example in {target.id}"
