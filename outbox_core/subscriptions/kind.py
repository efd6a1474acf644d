"""The launches of subscriptions and the projections of boards, as a `Kind` of work."""

from __future__ import annotations

import logging
from collections import defaultdict
from typing import TYPE_CHECKING, cast

from outbox_core.engine.model import effect as effects
from outbox_core.engine.model.outcomes import ENQUEUED, THIS_WORKER, Delivered, PassedOver
from outbox_core.errors import TransientError
from outbox_core.events.subscriptions import BOARD_MODE, Subscription
from outbox_core.subscriptions.backfill import record_backfilled
from outbox_core.subscriptions.batches import run_launches
from outbox_core.subscriptions.launching import (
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
from outbox_core.subscriptions.ordered import is_ordered_launch, launch_in_order
from outbox_core.subscriptions.projecting import check_projection, project_move
from outbox_core.subscriptions.unsubscribed import apply_subscriptions, drop_of, record_drops

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.extending import Accepting
    from outbox_core.engine.model.effect import Claim, Effect
    from outbox_core.engine.model.job import Finished, Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Stores, Tenant
    from outbox_core.subscriptions.runtime import Runtime


_log = logging.getLogger("outbox.slice")

_PAUSE_SCAN_LIMIT = 1_000
"""How many due effects one claim scans for those of paused subscriptions."""


class Launches:
    """Implements `Kind`. It also applies subscriptions to the calls that launches have made."""

    job_class = EventJob

    def prepare(self, accepting: Accepting) -> None:
        """Read the events, subscriptions and bindings of a claim, unless the drain that claimed it has done so."""
        claim = accepting.claim
        stores, group = accepting.stores, accepting.group
        contexts = cast("Mapping[str, ExecutionContext]", accepting.known)
        # A drain cannot see the pauses of a shared subscription.
        if contexts and group and any(contexts[one.tenant_id].is_shared(one) for one in claim.effects):
            accepting.pauses = group.pauses()
        accepting.read_missing_pauses()
        shared = contexts or (read_shared(group, claim.effects) if group else {})
        _read_contexts(stores, claim, accepting.jobs, accepting.pauses, shared)
        apply_subscriptions(stores, accepting.jobs, accepting.pauses, group)

    def set_policy(self, runtime: Runtime, job: EventJob) -> None:
        """Copy the retry policy, and the time limit of a transactional bot."""
        job.retries = retry_policy(runtime, job)
        bot = bot_of(runtime, job)
        if bot is not None and bot.transactional:
            job.transaction_limit = bot.limit(runtime.limits)

    def check(self, runtime: Runtime, job: EventJob, _pauses: frozenset[Scope]) -> Outcome | None:
        """Return the outcome of a job that must not run. Its context already has the pauses."""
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

    def is_batch(self, runtime: Runtime, job: EventJob) -> bool:
        """Return whether the job is for a batch bot. A single launch of such a bot is a batch too."""
        bot = bot_of(runtime, job)
        return bool(job.others or (bot and bot.flow.batch and job.subscription.mode != BOARD_MODE))

    def run(self, stores: Stores, runtime: Runtime, job: EventJob) -> Outcome | None:
        """Project a card's move, promote a card, or launch a bot or task.

        A launch's run record is written before its settlement. After a crash between the two, the next claim settles
        the launch without running it again (E37).
        """
        effect = job.effect
        if effect.kind == effects.PROJECTION:
            return project_move(runtime, job, job.event)
        if job.subscription.mode == BOARD_MODE:
            return promote_card(stores(effect.tenant_id), runtime, job)
        if is_ordered_launch(runtime, job):
            return launch_in_order(stores(effect.tenant_id), runtime, job)
        return run_launch(stores, runtime, job)

    run_batch = staticmethod(run_launches)

    def needs_transaction(self, finished: Finished) -> bool:
        """Return whether the work was dropped with its subscription, which its event must record."""
        return drop_of(finished) is not None

    write_with = staticmethod(record_drops)


def _read_contexts(
    stores: Stores,
    claim: Claim,
    jobs: Sequence[Job],
    pauses: Mapping[str, frozenset[Scope]],
    shared: Mapping[str, ExecutionContext],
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
        if claim.more or claimed[0].queue.key:
            _pause_queued(store, claimed, context)
        for job in tenant_jobs:
            job.context = context.only(job.effect)


def _pause_queued(store: Tenant, effects: Sequence[Effect], context: ExecutionContext) -> None:
    """Pause the other due effects of paused subscriptions, so that they need not be claimed."""
    sub_ids = {effect.sub_id for effect in effects if context.is_paused(effect)}
    if not sub_ids:
        return
    try:
        store.effects.pause_due(sub_ids, _PAUSE_SCAN_LIMIT)
    except TransientError as error:
        _log.info("tenant %s: could not pause the queued effects of paused subscriptions: %s", store.tenant_id, error)


def _calls_task(runtime: Runtime, job: EventJob) -> bool:
    """Return whether a launch is that of a task, which this worker may lack."""
    name = job.effect.bot_id
    subscription = job.context.subscriptions.get(job.effect.sub_id)
    is_for_task = isinstance(subscription, Subscription) and subscription.calls_task
    return runtime.bots.get(name) is None and (is_for_task or runtime.tasks.get(name) is not None)
