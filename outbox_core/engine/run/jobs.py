"""Turn a claim into jobs, and check and run each according to its kind.

A job is an effect that this worker has claimed. Its `Kind` (`engine/extending.py`) knows how to run it. The worker
calls `accept_claim` after each claim, and the pool calls `run_effect` for each job that may start.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import nullcontext
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.frames import free_locals
from outbox_core.engine.extending import Accepting
from outbox_core.engine.model.deadlines import DEADLINE_PASSED
from outbox_core.engine.model.job import Job, Result
from outbox_core.engine.model.outcomes import Failed, Hung, PassedOver, Postponed, Refused, Rerouted
from outbox_core.engine.run.event_loop import await_left_threads
from outbox_core.engine.run.revocations import apply_revocations, jobs_to_check
from outbox_core.engine.run.running import contended
from outbox_core.errors import ClaimLostError, OutboxError, TransientError, UnclearCommitError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.extending import Redirect
    from outbox_core.engine.model.effect import Claim, Effect
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.settle.held import HeldJobs
    from outbox_core.engine.store.store import Group, Stores

    TenantPauses = Mapping[str, frozenset[Scope]]

_UNTIL_SWEPT = timedelta(minutes=1)
"""The delay of a call that is claimed after its deadline. The sweep of deadlines ends it meanwhile."""


def accept_claim(  # noqa: PLR0913 - the optional ones are what only a dispatcher has
    stores: Stores,
    runtime: EngineRuntime,
    held: HeldJobs,
    claim: Claim,
    pauses: TenantPauses,
    group: Group | None = None,
    known: Mapping[str, object] | None = None,
    *,
    redirects: Sequence[Redirect] = (),
    last_revoked_at: datetime | None = None,
) -> list[Job]:
    """Add a claim's effects to `held` as jobs, finish the ones that must not run, and return the others in order.

    `pauses` and `known` are what the caller has already read, by tenant: the pauses, and the data that the jobs' kinds
    need. Anything missing is read here. On an error, the jobs are queued in `held` for release.
    """
    jobs = [new_job(runtime, claim, effect) for effect in claim.effects]
    held.add(jobs)
    try:
        accepting = Accepting(claim=claim, jobs=jobs, stores=stores, group=group, pauses=pauses, known=known or {})
        for kind in runtime.kinds().values():
            kind.prepare(accepting)
        accepting.read_missing_pauses()
        pauses = accepting.pauses
        if unchecked := jobs_to_check(jobs, last_revoked_at):
            apply_revocations((group or stores(unchecked[0].effect.tenant_id)).effects, unchecked)
        outcomes = [outcome_without_run(runtime, job, pauses[job.effect.tenant_id], redirects) for job in jobs]
    except BaseException:
        held.give_up(jobs)
        raise
    runnable = []
    for job, outcome in zip(jobs, outcomes, strict=True):
        if outcome is None:
            runnable.append(job)
        else:
            held.skip(job, Result(outcome))
    if not (runnable and runnable[0].effect.batch_size):
        return runnable
    return _join_batches(held, runnable, claim)


def _join_batches(held: HeldJobs, jobs: Sequence[Job], claim: Claim) -> list[Job]:
    """Join each tenant's jobs into a batch, and return the first job of each, which stands for its batch.

    A batch whose calls differ in their headers needs several calls of the function. A permit under a rate limit allows
    only one, so `has_rate` tells `run_batch` to defer the other calls to a later claim.
    """
    batches = defaultdict(list)
    for job in jobs:
        batches[job.effect.tenant_id].append(job)
    for tenant_id, batch in batches.items():
        batch[0].has_rate = tenant_id in claim.tenants_with_rate
    return [first for batch in batches.values() for first in held.join(batch)]


def outcome_without_run(
    runtime: EngineRuntime, job: Job, pauses: frozenset[Scope], redirects: Sequence[Redirect]
) -> Outcome | None:
    """Set a job's policy, and return its outcome if this worker must not run it, or None if it must.

    Unlike `check_effect`, it also applies `redirects`, which can move the job to the stored queue of other workers.
    """
    runtime.kind(job.effect).set_policy(runtime, job)
    outcome = check_effect(runtime, job, pauses)
    returns_to_limit = isinstance(outcome, Rerouted) and job.effect.call is not None
    if outcome is None or isinstance(outcome, PassedOver) or returns_to_limit:
        for redirect in redirects:
            if rerouted := redirect(job):
                return rerouted
    return outcome


def new_job(runtime: EngineRuntime, claim: Claim, effect: Effect) -> Job:
    """Return the job for one of a claim's effects."""
    return runtime.kind(effect).job_class(
        effect=effect,
        claim_id=claim.claim_id,
        worker=claim.worker,
        claimed_at=claim.claimed_at,
        sent_at=claim.lease_ends - runtime.limits.effect_lease.total_seconds(),
        lease_ends=claim.lease_ends,
        clock=runtime.clock,
    )


def check_effect(runtime: EngineRuntime, job: Job, pauses: frozenset[Scope]) -> Outcome | None:
    """Return the outcome of a job that must not run, or None if it must. Calls no user code and no store."""
    effect = job.effect
    if job.retries is not None and job.retries.exhausted(effect.attempts, runtime.limits):
        return Hung()
    if effect.owner != effect.tenant_id:
        return Refused(f"tenant mismatch: the effect's key has {effect.owner!r}, its tenant_id is {effect.tenant_id!r}")
    call = effect.call
    if call and call.deadline_at and not call.revoked and call.deadline_at <= job.now():
        return Postponed(_UNTIL_SWEPT, DEADLINE_PASSED)
    return runtime.kind(effect).check(runtime, job, pauses)


def run_effect(stores: Stores, runtime: EngineRuntime, job: Job) -> Result:
    """Run a job that `check_effect` has allowed, and return its result. Errors of user code become outcomes.

    If the worker dies during the run, the lease expires, and the effect is reclaimed and runs again with the same id.
    """
    kind = runtime.kind(job.effect)
    with (
        job.log_context(is_shared=bool(job.others)),
        runtime.spans.job(job, runtime.default_queue) if runtime.spans.is_on else nullcontext(),
    ):
        try:
            if kind.is_batch(runtime, job):
                _record(runtime, job.members, partial(kind.run_batch, stores, runtime, job.members))
                job.result.others = [other.result for other in job.others]
            else:
                _record(runtime, [job], lambda: [kind.run(stores, runtime, job)])
        finally:
            await_left_threads(runtime, job)
    for member in job.members:
        if member.errors:  # Failure handlers and error trackers have seen their local variables by now.
            free_locals(member.errors)
            member.errors.clear()
    return job.result


def _record(runtime: EngineRuntime, jobs: Sequence[Job], run: Callable[[], Sequence[Outcome | None]]) -> None:
    """Call `run`, and set each job's outcome from its return value or from the OutboxError that it raises."""
    outcomes: Sequence[Outcome | None] = [None] * len(jobs)
    try:
        outcomes = run()
    except ClaimLostError:
        for job in jobs:
            job.result.lost = True
    except UnclearCommitError:
        pass  # The next claim reads the stored state to see whether the commit succeeded.
    except TransientError as error:
        outcomes = [contended(runtime, job.effect, job.now(), error) for job in jobs]
    except OutboxError as error:
        outcomes = [Failed(f"{type(error).__name__}: {error}", error_class=type(error).__name__)] * len(jobs)
    for job, outcome in zip(jobs, outcomes, strict=True):
        job.result.outcome = outcome
