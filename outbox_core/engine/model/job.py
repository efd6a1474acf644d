"""A claimed effect, and the result of running it. Both can be sent between processes.

The classes that they usually contain have no `slots`, which would make pickling several times slower.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.effect import Claim
from outbox_core.engine.model.outcomes import RunPeriod
from outbox_core.engine.model.work_kind import WorkKind
from outbox_core.engine.run.cancellation import Cancellation
from outbox_core.telemetry.context import bound

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager
    from datetime import datetime

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.model.flow import RetryPolicy
    from outbox_core.engine.model.outcomes import Outcome, Settlement
    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import FailedSteps
    from outbox_core.telemetry.task_runs import Timing


@dataclass
class Result:
    """What a run leaves to be recorded."""

    outcome: Outcome | None = None
    """How the run ended. Without one, nothing is written, because the claim was lost or a commit was unclear."""
    follow_ons: list[NewTask] = field(default_factory=list)
    """The tasks that are stored together with the outcome."""
    committed: bool = False
    """Whether the run's transaction has already stored the outcome and the follow-on tasks."""
    lost: bool = False
    """Whether the run found that it had lost its claim."""
    ran: tuple[str, float] | None = None
    """The handler's name and the seconds for which it ran, or None if it was not called."""
    ran_from: float = 0.0
    """When the handler started, on the monotonic clock."""
    failed_steps: FailedSteps | None = None
    """The steps that are removed with the outcome."""
    path: PathChange | None = None
    """What the outcome changes about the task's open wait and patches."""
    has_steps: bool = False
    """Whether the task has used steps, and so may have signals that it has not read."""
    calls_ordinary: bool = False
    """Whether the run has called an ordinary task that stores a result, which an erasure cannot find."""
    interrupted: bool = False
    """Whether the worker ended the run before it could report `calls_ordinary`."""
    batch_limit: int = 0
    """The size of the largest batch in which a retry may run, or 0 for any."""
    shown: str | None = None
    """The value or the exception of a call in a batch, for monitors."""
    others: Sequence[Result] = ()
    """The results of the job's `others`. It is empty if they all have this one's outcome."""


@dataclass(eq=False, kw_only=True)
class Job:
    """One claimed effect that a worker holds."""

    effect: Effect
    """The effect as it was when it was claimed."""
    claim_id: str
    """The claim that every later write must still hold."""
    worker: str
    """The id of the worker that made the claim."""
    claimed_at: datetime
    """When the claim was made, in server time."""
    sent_at: float
    """When the claim was sent, on the monotonic clock."""
    lease_ends: float
    """When the lease ends unless it is renewed, on the monotonic clock."""
    clock: Clock
    """The source of the monotonic times."""
    started_at: float = 0.0
    """When the job started, on the monotonic clock. It is 0 until then."""
    pool_limits: bool = False
    """Whether the worker's pool enforces the task's time limits, so that the running process does not."""
    gives_keys: bool = False
    """Whether it gives a call by name its keys, instead of running it."""
    is_unsubscribed: bool = False
    """Whether its call is revoked only because its subscription is disabled or removed."""
    has_rate: bool = False
    """Whether its batch has a rate limit. The permit is then for one call of the function."""
    keep: timedelta | None = None
    """How long the finished task is kept, if that is less than DONE_TTL."""
    retries: RetryPolicy | None = None
    """The retry policy, or None for the default one."""
    transaction_limit: timedelta | None = None
    """The time limit of a run in a transaction."""
    result: Result = field(default_factory=Result)
    """What the run has left to be recorded so far."""
    cancellation: Cancellation = field(default_factory=Cancellation)
    """Tells the running code that it should stop."""
    others: Sequence[Job] = ()
    """For the first job of a batch, the other jobs. They wait, run and end with it."""
    settlement: Settlement | None = None
    """How it is to be settled, once it has finished."""
    errors: list[BaseException] = field(default_factory=list)
    """The exceptions of the current run. Their local variables are freed when it has ended."""

    @property
    def members(self) -> Sequence[Job]:
        """This job and the others of its batch."""
        return (self, *self.others)

    @property
    def work(self) -> WorkKind:
        """The kind of work that it belongs to."""
        return WorkKind(self.effect.tenant_id, self.effect.queue, self.effect.bot_id)

    def now(self) -> datetime:
        """Estimate the server time from the claim's timestamp and the local time elapsed since."""
        return self.claimed_at + timedelta(seconds=self.clock.monotonic() - self.sent_at)

    def run_period(self, result: Result) -> RunPeriod | None:
        """Return when the function of a task ran, or None if it did not or this is not a task."""
        if result.ran is None or self.effect.call is None:
            return None
        started_at = self.claimed_at + timedelta(seconds=max(0.0, result.ran_from - self.sent_at))
        return RunPeriod(started_at, round(1_000 * result.ran[1]))

    @property
    def claim(self) -> Claim:
        """The claim of this effect alone, for fenced writes."""
        return self.claim_of((self.effect,))

    def claim_of(self, effects: tuple[Effect, ...]) -> Claim:
        """Return the claim of these effects, which were claimed together with this one."""
        return Claim(
            claim_id=self.claim_id,
            worker=self.worker,
            effects=effects,
            claimed_at=self.claimed_at,
            lease_ends=self.lease_ends,
            more=False,
        )

    def log_context(self) -> AbstractContextManager[None]:
        """Add the job's ids to the log records of a block."""
        effect = self.effect
        return bound(
            worker=self.worker,
            claim_id=self.claim_id,
            tenant=effect.tenant_id,
            effect_id=effect.effect_id,
            event_id=effect.event_id,
            bot=effect.bot_id,
            attempt=str(effect.attempts + 1),
        )


@dataclass(eq=False, slots=True)
class Finished:
    """A job's settlement and follow-on tasks. They need no write if the run's own transaction `committed` them."""

    job: Job
    settlement: Settlement
    follow_ons: Sequence[NewTask]
    committed: bool = False
    written: bool = False
    timing: Timing | None = None
    renew_at: float = math.inf
    """When its lease is next renewed, on the monotonic clock."""
    is_refused: bool = False
    """Whether its settlement is the failure that replaces an outcome which MongoDB can never accept."""
