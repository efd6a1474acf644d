"""Turn a claim into jobs, and check and run each according to its kind."""

from __future__ import annotations

import logging
from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING, cast

from outbox_core.boards.projecting import check_projection, project_move
from outbox_core.common.frames import free_locals
from outbox_core.common.limits import DONE_TTL
from outbox_core.effects import model as effects
from outbox_core.effects.job import Job, Result
from outbox_core.effects.outcomes import ENQUEUED, THIS_WORKER, Delivered, Failed, Hung, PassedOver, Refused, Rerouted
from outbox_core.effects.revocations import apply_revocations, jobs_to_check
from outbox_core.effects.running import contended
from outbox_core.effects.stored_queues import is_separate, limiter_key
from outbox_core.errors import ClaimLostError, OutboxError, TransientError, UnclearCommitError
from outbox_core.events.backfill_launches import record_backfilled
from outbox_core.events.batches import run_launches
from outbox_core.events.launching import (
    EventJob,
    ExecutionContext,
    bot_of,
    check_launch,
    missing_event,
    promote_card,
    read_context,
    read_shared,
    retry_policy,
    run_launch,
)
from outbox_core.events.ordered import is_ordered_launch, launch_in_order
from outbox_core.events.subscriptions import BOARD_MODE, Subscription
from outbox_core.events.unsubscribed import apply_subscriptions
from outbox_core.tasks.running.claimed import check_task, run_task, run_tasks

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.held import HeldJobs
    from outbox_core.effects.job import Stores
    from outbox_core.effects.model import Claim, Effect
    from outbox_core.effects.outcomes import Outcome
    from outbox_core.effects.pauses import Scope
    from outbox_core.events.leaving import Leaving
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantGroup, TenantStore

    TenantPauses = Mapping[str, frozenset[Scope]]


_log = logging.getLogger("outbox.slice")

_PAUSE_SCAN_LIMIT = 1_000
"""How many due effects one claim scans for those of paused subscriptions."""


def accept_claim(  # noqa: PLR0913 - the optional ones are what only a dispatcher has
    stores: Stores,
    runtime: Runtime,
    held: HeldJobs,
    claim: Claim,
    pauses: TenantPauses,
    group: TenantGroup | None = None,
    contexts: Mapping[str, ExecutionContext] | None = None,
    *,
    leaving: Leaving | None = None,
    last_revoked_at: datetime | None = None,
) -> list[Job]:
    """Add a claim's effects to `held`, finish those that must not run, and return the others in order.

    A tenant's pauses are read unless they are in `pauses`, and its events and subscriptions unless they are in
    `contexts`. On an error, the effects are left in `held` for release.
    """
    jobs = [new_job(runtime, claim, effect) for effect in claim.effects]
    held.add(jobs)
    try:
        if contexts and group and _has_shared_launch(claim, contexts):
            pauses = group.pauses()
        pauses = _with_missing_pauses(stores, claim, pauses)
        shared = contexts or (read_shared(group, claim.effects) if group else {})
        _read_contexts(stores, claim, jobs, pauses, shared)
        apply_subscriptions(stores, jobs, pauses, group)
        if unchecked := jobs_to_check(jobs, last_revoked_at):
            apply_revocations((group or stores(unchecked[0].effect.tenant_id)).effects, unchecked)
        outcomes = [outcome_without_run(runtime, job, pauses[job.effect.tenant_id], leaving) for job in jobs]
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
    return _join_batches(runtime, held, runnable)


def _join_batches(runtime: Runtime, held: HeldJobs, jobs: Sequence[Job]) -> list[Job]:
    """Join each tenant's jobs into a batch, and return the first job of each, which stands for its batch.

    A batch whose calls differ in their headers needs several calls of the function.
    A rate's permit allows only one, so `has_rate` tells `run_batch` to leave the other calls for a later claim.
    """
    batches = defaultdict(list)
    for job in jobs:
        batches[job.effect.tenant_id].append(job)
    if quota := runtime.quota(limiter_key(jobs[0].effect.queue)):
        for tenant_id, batch in batches.items():
            batch[0].has_rate = bool(runtime.controls.stored.applied(quota, tenant_id).rate)
    return [first for batch in batches.values() for first in held.join(batch)]


def outcome_without_run(
    runtime: Runtime, job: Job, pauses: frozenset[Scope], leaving: Leaving | None
) -> Outcome | None:
    """Return the outcome of a job that this worker must not run, or None if it must."""
    _set_policy(runtime, job)
    outcome = check_effect(runtime, job, pauses)
    returns_to_limit = isinstance(outcome, Rerouted) and job.effect.call is not None
    if leaving is not None and (outcome is None or isinstance(outcome, PassedOver) or returns_to_limit):
        return leaving.outcome(job) or outcome
    return outcome


def new_job(runtime: Runtime, claim: Claim, effect: Effect) -> Job:
    """Return the job for one of a claim's effects."""
    job_class = EventJob if effect.call is None else Job
    return job_class(
        effect=effect,
        claim_id=claim.claim_id,
        worker=claim.worker,
        claimed_at=claim.claimed_at,
        sent_at=claim.lease_ends - runtime.limits.effect_lease.total_seconds(),
        lease_ends=claim.lease_ends,
        clock=runtime.clock,
    )


def _has_shared_launch(claim: Claim, contexts: Mapping[str, ExecutionContext]) -> bool:
    """Return whether a drain has claimed a launch of a shared subscription, whose pauses it cannot see."""
    return any(contexts[effect.tenant_id].is_shared(effect) for effect in claim.effects)


def _with_missing_pauses(stores: Stores, claim: Claim, known: TenantPauses) -> TenantPauses:
    pauses = dict(known)
    for effect in claim.effects:
        if effect.tenant_id not in pauses:
            pauses[effect.tenant_id] = stores(effect.tenant_id).subscriptions.pauses()
    return pauses


def _read_contexts(
    stores: Stores, claim: Claim, jobs: Sequence[Job], pauses: TenantPauses, shared: Mapping[str, ExecutionContext]
) -> None:
    """Read the events, subscriptions and bindings of the jobs that are not tasks."""
    by_tenant: dict[str, list[EventJob]] = defaultdict(list)
    for job in jobs:
        if isinstance(job, EventJob):
            by_tenant[job.effect.tenant_id].append(job)
    for tenant_id, tenant_jobs in by_tenant.items():
        store = stores(tenant_id)
        claimed = [job.effect for job in tenant_jobs]
        context = read_context(store, claimed, pauses[tenant_id], shared.get(tenant_id))
        record_backfilled(store, claimed, context.events)
        if claim.more or is_separate(claimed[0].queue):
            _pause_queued(store, claimed, context)
        for job in tenant_jobs:
            job.context = context.only(job.effect)


def _pause_queued(store: TenantStore, effects: Sequence[Effect], context: ExecutionContext) -> None:
    """Pause the other due effects of paused subscriptions, so that they need not be claimed."""
    sub_ids = {effect.sub_id for effect in effects if context.is_paused(effect)}
    if not sub_ids:
        return
    try:
        store.effects.pause_due(sub_ids, _PAUSE_SCAN_LIMIT)
    except TransientError as error:
        _log.info("tenant %s: could not pause the queued effects of paused subscriptions: %s", store.tenant_id, error)


def _set_policy(runtime: Runtime, job: Job) -> None:
    """Copy the retry policy and transaction limit of the job's task or bot."""
    if isinstance(job, EventJob):
        job.retries = retry_policy(runtime, job)
        bot = bot_of(runtime, job)
        if bot is not None and bot.transactional:
            job.transaction_limit = bot.limit(runtime.limits)
        return
    handler = runtime.tasks.get(job.effect.name)
    if handler is not None and handler.keep < DONE_TTL:
        job.keep = handler.keep
    if handler is not None and handler.transactional:
        job.transaction_limit = runtime.limits.transactional_time_limit


def check_effect(runtime: Runtime, job: Job, pauses: frozenset[Scope]) -> Outcome | None:
    """Return the outcome of a job that must not run, or None if it must. Calls no user code and no store."""
    effect = job.effect
    if job.retries is not None and job.retries.exhausted(effect.attempts, runtime.limits):
        return Hung()
    if effect.owner != effect.tenant_id:
        return Refused(f"tenant mismatch: the effect's key has {effect.owner!r}, its tenant_id is {effect.tenant_id!r}")
    if isinstance(job, EventJob):
        return _check_event_job(runtime, job)
    return check_task(runtime, job, pauses)


def _check_event_job(runtime: Runtime, job: EventJob) -> Outcome | None:
    effect = job.effect
    if effect.effect_id in job.context.finished:
        return Delivered(outcome=ENQUEUED) if _calls_task(runtime, job) else Delivered()
    match effect.kind:
        case effects.LAUNCH:
            return check_launch(runtime, job)
        case effects.PROJECTION:
            return missing_event(job) or check_projection(runtime, job)
        case unknown:
            return PassedOver(f"{THIS_WORKER} does not know the kind {unknown!r}")


def _calls_task(runtime: Runtime, job: EventJob) -> bool:
    """Return whether a launch is that of a task, which this worker may lack."""
    name = job.effect.bot_id
    subscription = job.context.subscriptions.get(job.effect.sub_id)
    is_for_task = isinstance(subscription, Subscription) and subscription.calls_task
    return runtime.bots.get(name) is None and (is_for_task or runtime.tasks.get(name) is not None)


def run_effect(stores: Stores, runtime: Runtime, job: Job) -> Result:
    """Run a job that has passed `check_effect`. Errors of user code become outcomes.

    After a crash, the effect is reclaimed and runs again with the same id. A launch's run record is written before its
    settlement, so a launch whose success was recorded is then settled without running (E37).
    """
    with job.log_context():
        if _is_batch(runtime, job):
            _run_batch(stores, runtime, job)
        else:
            _record(runtime, [job], lambda: [_run(stores, runtime, job)])
    for member in job.members:
        if member.errors:  # Failure handlers and error trackers have seen their local variables by now.
            free_locals(member.errors)
            member.errors.clear()
    return job.result


def _record(runtime: Runtime, jobs: Sequence[Job], run: Callable[[], Sequence[Outcome | None]]) -> None:
    """Give jobs the outcomes that `run` returns, or the one that its error means."""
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


def _is_batch(runtime: Runtime, job: Job) -> bool:
    """A single call of a batch task is a batch too, as when it is claimed without a permit."""
    if isinstance(job, EventJob):
        bot = bot_of(runtime, job)
        return bool(job.others or (bot and bot.flow.batch and job.subscription.mode != BOARD_MODE))
    return runtime.flow(job.effect.name).batch is not None


def _run_batch(stores: Stores, runtime: Runtime, job: Job) -> None:
    members = job.members
    if isinstance(job, EventJob):
        _record(runtime, members, partial(run_launches, stores, runtime, cast("Sequence[EventJob]", members)))
    else:
        _record(runtime, members, partial(run_tasks, stores, runtime, members))
    job.result.others = [other.result for other in job.others]


def _run(stores: Stores, runtime: Runtime, job: Job) -> Outcome | None:
    effect = job.effect
    if not isinstance(job, EventJob):
        return run_task(stores, runtime, job)
    if effect.kind == effects.PROJECTION:
        return project_move(runtime, job, job.event)
    if job.subscription.mode == BOARD_MODE:
        return promote_card(stores(effect.tenant_id), runtime, job)
    if is_ordered_launch(runtime, job):
        return launch_in_order(stores(effect.tenant_id), runtime, job)
    return run_launch(stores, runtime, job)
