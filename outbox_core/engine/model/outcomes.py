"""Define the ways in which a run can end, and decide which state transition each one causes.

An `Outcome` says what happened. `settlement` converts it, without I/O, to a `Settlement`, which says what to write.
Each effect has a limited number of attempts. Failures and crashes use them, but retries that a task asks for do not.
"""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from datetime import timedelta
from enum import StrEnum
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, assert_never

from outbox_core.common.ids import encodable
from outbox_core.common.limits import MAX_ERROR_CHARS, MAX_ERROR_CLASS_CHARS
from outbox_core.common.redaction import redact_text
from outbox_core.engine.model import states
from outbox_core.engine.model.flow import DEFAULT_RETRIES

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.common.limits import Limits
    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.model.flow import Placement, RetryPolicy
    from outbox_core.engine.model.states import Edge
    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import FailedSteps, Wait

DELIVERED = "delivered"
PROMOTED = "promoted"
ENQUEUED = "enqueued"

PASSED_OVER = "Unknown"
"""The error class of work that a worker has postponed, because it lacks the code."""

THIS_WORKER = "this worker"
"""The prefix of the error that goes with PASSED_OVER. The class alone could also be an application's exception."""

LONGEST_PASS_OVER = timedelta(minutes=10)

DISCARDED = "discarded"
CANCELLED = "cancelled"
REMATCHED = "rematched"
RAISED = "raised"
"""The outcome of a task that raised an exception which it lists in `throws`."""


class DropReason(StrEnum):
    """Why an effect is done although its bot did not run."""

    SUBSCRIPTION_NOT_FOUND = "subscription_not_found"
    SUBSCRIPTION_DISABLED = "subscription_disabled"
    SUBSCRIPTION_EDITED = "subscription_no_longer_matches"
    LABEL_SPENT = "label_spent_by_another"
    CARD_GONE = "card_gone"
    REVOKED = "revoked"
    EXPIRED = "expired"
    IGNORED = "ignored"
    REPLACED = "replaced"


CANCELLED_OUTCOMES = (CANCELLED, DISCARDED, DropReason.REVOKED.value, DropReason.EXPIRED.value)
UNSUCCESSFUL_OUTCOMES = (*CANCELLED_OUTCOMES, DropReason.IGNORED.value, RAISED)


@dataclass(frozen=True, kw_only=True)
class RunRecord:
    """The record of a launch, one per effect. `error` is None on success; `result` is JSON."""

    bot_id: str
    args: Mapping[str, Any]
    started_at: datetime
    finished_at: datetime
    result: Any = None
    error: str | None = None


@dataclass(frozen=True)
class Delivered:
    """The effect succeeded."""

    run: RunRecord | None = None
    """The record of a launch's run. It is None if there was no run, or an earlier claim has recorded it."""
    outcome: str = DELIVERED
    result: str = ""
    """What a task stored through the result backend "outbox". The field means the same in the other outcomes."""
    message: str = ""
    """The text that replaces a task's stored message, or "" to keep the message."""


@dataclass(frozen=True, slots=True)
class Dropped:
    """The effect is no longer required, and becomes done."""

    reason: DropReason
    result: str = ""
    replaced_by: tuple[str, ...] = ()
    """The tasks of the canvas that replaces it. The last one will take over its id."""


@dataclass(frozen=True, slots=True)
class DoneAfter:
    """The names of the steps that a task has finished after its error, and whether an operator must name them."""

    steps: tuple[str, ...]
    refuses_retry: bool


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt failed. The effect is retried while attempts remain, and then becomes failed: a dead letter."""

    error: str
    definitive: bool = False
    """Whether it becomes a dead letter at once, even if attempts remain."""
    run: RunRecord | None = None
    error_class: str = ""
    """The exception's class name, or a name for the problem. Dead letters are grouped by it."""
    traceback: str = ""
    result: str = ""
    expected: bool = False
    """Whether the task lists the exception in `throws`, and so becomes done instead of failed."""
    error_at: str = ""
    """The place in a task's code that raised the exception."""
    log: str = ""
    """The last lines that the task logged."""
    error_step: str = ""
    """The label of the step that raised the exception."""
    done_after: DoneAfter | None = None
    """None if the run had no steps, or was killed."""
    is_of_task: bool = False
    """Whether it is the task's own failure, as opposed to one of the outbox's errors, such as a failed check."""


@dataclass(frozen=True, slots=True)
class Postponed:
    """The task or bot asked to run again after `delay`, or its transaction conflicted. Uses no attempt."""

    delay: timedelta
    error: str
    deadline: datetime | None = None
    """When a task's postponements must end. A run that sets it reports the failure itself after that time."""
    run: RunRecord | None = None
    """The delivery whose response has asked for the delay."""


@dataclass(frozen=True, slots=True)
class Refused:
    """The effect's id belongs to another tenant than its document. It becomes a dead letter without running."""

    error: str


@dataclass(frozen=True, slots=True)
class Crashed:
    """The process that ran the effect ended. It keeps its place, and uses an attempt unless it shared a batch."""

    error: str


@dataclass(frozen=True, slots=True)
class Hung:
    """The effect has used all its attempts, the last on a lost worker or process, so it fails without running.

    Its edge is DEAD_LETTER_HUNG, and its stored error class is `NeverCameBack`.
    """


@dataclass(frozen=True, slots=True)
class PassedOver:
    """This worker has no code for the effect's kind, mode or bot, and postpones it. `error` begins with THIS_WORKER."""

    error: str


@dataclass(frozen=True, slots=True)
class Paused:
    """A pause applies to the effect, which waits until that pause is lifted."""

    run: RunRecord | None = None
    """The delivery whose response has caused the pause."""


@dataclass(frozen=True, slots=True)
class Retried:
    """A task asked to run again as `task`, because of `cause`. Uses no attempt."""

    task: NewTask
    cause: Failed


@dataclass(frozen=True, slots=True)
class Suspended:
    """A task sleeps, or waits for a signal or a call. Uses no attempt."""

    wait: Wait
    result: str = ""


@dataclass(frozen=True, slots=True)
class Rerouted:
    """The effect is put back to wait in the queue, limit or ordering key of `placement`. Uses no attempt.

    For example, its sender did not know that the task has a limit.
    """

    placement: Placement


Outcome = (
    Rerouted
    | Delivered
    | Dropped
    | Failed
    | Crashed
    | Retried
    | Postponed
    | Refused
    | Hung
    | PassedOver
    | Paused
    | Suspended
)


@dataclass(frozen=True, kw_only=True)
class _OutcomeValues:
    """The values that a `Settlement` passes unchanged to its state transition."""

    outcome: str = ""
    error: str = ""
    error_class: str = ""
    error_at: str = ""
    error_step: str = ""
    done_after: DoneAfter | None = None
    traceback: str = ""
    log: str = ""
    result: str = ""
    message: str = ""
    failed_steps: FailedSteps | None = None
    path: PathChange | None = None
    replaced_by: tuple[str, ...] = ()
    wait: Wait | None = None
    retry: NewTask | None = None
    placement: Placement | None = None
    calls_ordinary: bool = False
    has_output: bool = False
    interrupted: bool = False
    batch_limit: int = 0
    keep: timedelta | None = None


_OUTCOME_FIELDS = [field.name for field in fields(_OutcomeValues)]
_read_outcome_fields = attrgetter(*_OUTCOME_FIELDS)


@dataclass(frozen=True, kw_only=True)
class TransitionValues(_OutcomeValues):
    """The values that a state transition writes. `by`, `why` and `operation` come from an operator's request."""

    claim_id: str = ""
    worker: str = ""
    duration: timedelta = timedelta(0)
    """The lease or the delay, for an edge whose `not_before` needs one."""
    by: str = ""
    why: str = ""
    operation: str = ""
    from_start: bool = False
    accept_changes: bool = False
    stopped_workers: tuple[str, ...] = ()
    """The workers that were asked to stop. Reclaiming their effects uses no attempt."""
    unstarted: bool = False
    """Whether the claim is known to have started no run."""
    is_refusal: bool = False
    """Whether it counts in `Effect.refusals`."""


class RunPeriod(NamedTuple):
    """When a task's function began, in server time, and how long it took. The claim may be much earlier."""

    started_at: datetime
    milliseconds: int


@dataclass(frozen=True, kw_only=True)
class Settlement(_OutcomeValues):
    """The state transition and the values to write for one outcome.

    Settlements that differ only in `ran` are written together.
    """

    edge: Edge
    ran: RunPeriod | None = None
    delay: timedelta = timedelta(0)
    run: RunRecord | None = None
    is_of_task: bool = False
    """See `Failed.is_of_task`."""

    @property
    def is_end(self) -> bool:
        """Whether the call ends, so that neither a further run nor a replacement continues it."""
        return self.edge.target in {states.State.DONE, states.State.FAILED} and self.outcome != DropReason.REPLACED

    @property
    def is_unsuccessful_end(self) -> bool:
        """Whether the effect ends without success, so that it may have to be undone."""
        return self.edge.target is states.State.FAILED or self.outcome in UNSUCCESSFUL_OUTCOMES

    def transition_values(self) -> TransitionValues:
        """Return the values to write to the effect."""
        values = dict(zip(_OUTCOME_FIELDS, _read_outcome_fields(self), strict=True))
        is_refusal = self.edge is states.RETRY_LATER and self.run is not None
        return TransitionValues(duration=self.delay, is_refusal=is_refusal, **values)


def settlement(  # noqa: C901, PLR0911, PLR0912 - one return per outcome
    effect: Effect,
    outcome: Outcome,
    now: datetime,
    limits: Limits,
    jitter: float,
    retries: RetryPolicy = DEFAULT_RETRIES,
) -> Settlement:
    """Return the state transition and the values to write for an effect's outcome.

    `now` is the worker's estimate of server time. `jitter` scales the backoff, from 0.8 to 1.2.
    """
    match outcome:
        case Delivered(run, name, result, message):
            return Settlement(edge=states.DONE, outcome=name, run=run, result=result, message=message)
        case Crashed(error):
            earlier = min(effect.due_at - now, timedelta(0))
            return Settlement(edge=states.RETRY, error=bounded(error), error_class=states.CRASHED, delay=earlier)
        case Dropped(reason, result, replaced_by):
            return Settlement(edge=states.DROP, outcome=reason.value, result=result, replaced_by=replaced_by)
        case Refused(error):
            return Settlement(edge=states.REFUSE, error=bounded(error), error_class="CrossTenant")
        case Hung():
            error = f"claimed {effect.claims} times without finishing; no attempts remain"
            return Settlement(edge=states.DEAD_LETTER_HUNG, error=error, error_class="NeverCameBack")
        case Paused(run):
            return Settlement(edge=states.PAUSE, run=run)
        case Suspended(wait, result):
            return Settlement(edge=states.SUSPEND, wait=wait, delay=wait.until - now, result=result)
        case Rerouted(placement):
            return Settlement(edge=states.BLOCK if placement.key else states.REROUTE, placement=placement)
        case PassedOver(error):
            delay = _pass_over_delay(effect, now)
            return Settlement(edge=states.PASS_OVER, error=bounded(error), error_class=PASSED_OVER, delay=delay)
        case Postponed():
            return replace(_postpone(effect, outcome, now, limits), run=outcome.run)
        case Retried(task, cause):
            failure = settlement(effect, replace(cause, expected=False), now, limits, jitter)
            return replace(failure, edge=states.RETRY_TASK, delay=task.delay(now), retry=task)
        case Failed(error, definitive, run, error_class, traceback, result, expected, error_at, log, error_step):
            failure = Settlement(
                edge=states.FAIL,
                error=bounded(error),
                error_class=bounded_error_class(error_class),
                error_at=error_at,
                error_step=error_step,
                done_after=outcome.done_after,
                is_of_task=outcome.is_of_task,
                traceback=traceback,
                log=log,
                result=result,
                run=run,
            )
            if expected:
                return replace(failure, edge=states.DROP, outcome=RAISED)
            if definitive or effect.attempts + 1 >= retries.attempts(limits):
                return failure
            delay = retries.delay(effect.attempts, limits) * jitter
            return replace(failure, edge=states.RETRY, delay=delay)
        case _:
            assert_never(outcome)


def _postpone(effect: Effect, outcome: Postponed, now: datetime, limits: Limits) -> Settlement:
    """Return the settlement that delays an effect, or that fails it if it has been postponed for too long."""
    deadline = outcome.deadline or (effect.waiting_since or now) + limits.retry_later_max
    if now >= deadline and outcome.deadline is None:
        return Settlement(
            edge=states.FAIL, error=bounded(overdue_text(limits, outcome.error)), error_class="RetryLater"
        )
    delay = max(timedelta(0), min(outcome.delay, deadline - now))
    return Settlement(edge=states.RETRY_LATER, error=bounded(outcome.error), error_class="RetryLater", delay=delay)


def overdue_text(limits: Limits, reason: str) -> str:
    """Return the error of an effect that has been postponed for too long."""
    return f"asked to be retried later for more than {limits.retry_later_max}: {reason}"


def _pass_over_delay(effect: Effect, now: datetime) -> timedelta:
    """Return how long to postpone work for which the worker has no code: its age, from 15 seconds to 10 minutes."""
    return max(timedelta(seconds=15), min(now - effect.created_at, LONGEST_PASS_OVER))


def bounded(text: str) -> str:
    """Redact and truncate an error message for storage.

    Lone surrogates, which file names can contain, are escaped: an unwritable outcome would block its whole batch.
    """
    text = redact_text(encodable(text))
    return text if len(text) <= MAX_ERROR_CHARS else text[: MAX_ERROR_CHARS - 1] + "…"


def bounded_error_class(text: str) -> str:
    """Return an error class as one truncated, storable line."""
    return " ".join(bounded(text).split())[:MAX_ERROR_CLASS_CHARS]
