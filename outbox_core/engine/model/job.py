"""Define the job, which is a claimed effect in a worker, and the result of running it.

Both are pickled between the main process and the pool. The classes that they usually contain have no `slots`, which
would make pickling several times slower.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.cancellation import Cancellation
from outbox_core.engine.model.effect import Claim
from outbox_core.engine.model.outcomes import RunPeriod
from outbox_core.engine.model.work_kind import WorkKind
from outbox_core.engine.telemetry.context import bound

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractContextManager
    from datetime import datetime

    from outbox_core.common.system import Clock
    from outbox_core.engine.model.effect import Effect, NewTask
    from outbox_core.engine.model.flow import RetryPolicy
    from outbox_core.engine.model.outcomes import Outcome, Settlement
    from outbox_core.engine.telemetry.task_runs import Timing
    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import FailedSteps


@dataclass
class Result:
    """Everything that a run has produced, for the worker to store."""

    outcome: Outcome | None = None
    """How the run ended. It is None if the claim was lost or a commit's result is unknown; nothing is written then."""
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
    hidden: Sequence[str] = field(default=(), repr=False)
    """The secret arguments of a task with steps, which its span must not show."""
    has_steps: bool = False
    """Whether the task has used steps, and so may have signals that it has not read."""
    children: Sequence[str] | None = None
    """The ids of the unfinished tasks that its steps have called, if the run has reported them."""
    calls_ordinary: bool = False
    """Whether the run has called an ordinary task that stores a result, which an erasure cannot find."""
    has_output: bool = False
    """Whether the run has written output, which a later run may have to replace."""
    interrupted: bool = False
    """Whether the worker ended the run before it could report `calls_ordinary` and `has_output`."""
    batch_limit: int = 0
    """The size of the largest batch in which a retry may run, or 0 for any."""
    shown: str | None = None
    """The value or the exception of a call in a batch, as text for monitors."""
    others: Sequence[Result] = ()
    """The results of the job's `others`. It is empty if they all have the same outcome as this result."""


@dataclass(eq=False, kw_only=True)
class Job:
    """A claimed effect, from its claim until the worker has stored its outcome or released it."""

    effect: Effect
    """The effect as it was when it was claimed."""
    claim_id: str
    """The id of its claim. A later write succeeds only while the effect still has this id."""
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
    """Whether the job computes the keys of a call instead of running it; see `engine/keys/named.py`."""
    gives_charges: bool = False
    """Whether it computes the call's keys and costs under its limits instead; see `running/charging.py`."""
    is_unsubscribed: bool = False
    """Whether its call is revoked only because its subscription is disabled or removed."""
    has_rate: bool = False
    """Whether its batch has a rate limit. The batch's permit then allows only one call of the function."""
    reported_costs: dict[str, float] = field(default_factory=dict)
    """The last cost that the run has reported under each limit. A batch has them in its first job."""
    keep: timedelta | None = None
    """How long the finished task is kept, if that is less than DONE_TTL."""
    retries: RetryPolicy | None = None
    """The retry policy. With None, the default delays apply, and the job's `Kind` must limit its attempts itself."""
    transaction_limit: timedelta | None = None
    """The time limit of a run in a transaction."""
    result: Result = field(default_factory=Result)
    """What the run has produced so far."""
    cancellation: Cancellation = field(default_factory=Cancellation)
    """The flag that tells the running code to stop."""
    others: Sequence[Job] = ()
    """For the first job of a batch, the other jobs. They wait, run and end with it."""
    settlement: Settlement | None = None
    """The state transition to store, once the job has finished."""
    errors: list[BaseException] = field(default_factory=list)
    """The exceptions of the current run. Their local variables are freed when it has ended."""

    @property
    def members(self) -> Sequence[Job]:
        """This job and the others of its batch."""
        return (self, *self.others)

    @property
    def work(self) -> WorkKind:
        """Its tenant, stored queue and task or bot."""
        return WorkKind(self.effect.tenant_id, str(self.effect.queue), self.effect.bot_id)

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
        """A `Claim` that contains only this effect, for the writes that filter on the `claim_id`."""
        return self.claim_of((self.effect,))

    def claim_of(self, effects: tuple[Effect, ...]) -> Claim:
        """Return a `Claim` of `effects`, which must have been claimed together with this job's effect."""
        return Claim(
            claim_id=self.claim_id,
            worker=self.worker,
            effects=effects,
            claimed_at=self.claimed_at,
            lease_ends=self.lease_ends,
            more=False,
        )

    def log_context(self, *, is_shared: bool = False) -> AbstractContextManager[None]:
        """Add the job's ids to the log records of a block. One that `is_shared` by a batch's calls has no task id."""
        effect = self.effect
        return bound(
            task_id=effect.event_id if effect.call and not is_shared else "",
            task_name=effect.bot_id if effect.call else "",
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
    """A job that has ended, with the state transition and the follow-on tasks to store for it."""

    job: Job
    settlement: Settlement
    follow_ons: Sequence[NewTask]
    committed: bool = False
    """Whether the run's own transaction has stored both already."""
    written: bool = False
    """Whether the worker has finished writing it, even if the write found that the claim was lost."""
    timing: Timing | None = None
    renew_at: float = math.inf
    """When its lease is next renewed, on the monotonic clock."""
    is_refused: bool = False
    """Whether MongoDB can never accept the real outcome, so that `settlement` is a failure that replaces it."""
    is_without_signals: bool = False
    """Whether the write has shown that the task has never received a signal."""
