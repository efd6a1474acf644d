"""Turn a claim into jobs that are ready to run."""

from __future__ import annotations

import logging
from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.domain.errors import TransientError
from outbox_core.domain.queues import limited_bot
from outbox_core.execution.context import ExecutionContext, read_context, read_shared
from outbox_core.execution.effect import check_effect
from outbox_core.execution.job import Job, Result

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.domain.effect import Claim, Effect
    from outbox_core.domain.pause import Scope
    from outbox_core.execution.held import HeldJobs
    from outbox_core.execution.job import Stores
    from outbox_core.ports.group import TenantGroup
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.slice")

_PAUSE_SCAN_LIMIT = 1_000
"""How many due effects one claim scans for those of paused subscriptions."""


def accept_claim(
    stores: Stores,
    runtime: Runtime,
    held: HeldJobs,
    claim: Claim,
    pauses: Mapping[str, frozenset[Scope]],
    group: TenantGroup | None = None,
) -> list[Job]:
    """Add a claim's effects to `held`, finish those that must not run, and return the others in order.

    A tenant's pauses are read unless they are in `pauses`. On an error, the effects are left in `held` for release.
    """
    jobs = [_new_job(runtime, claim, effect) for effect in claim.effects]
    held.add(jobs)
    by_tenant: dict[str, list[Job]] = defaultdict(list)
    for job in jobs:
        by_tenant[job.effect.tenant_id].append(job)
    try:
        shared = read_shared(group, claim.effects) if group else {}
        for tenant_id, own in by_tenant.items():
            _read_contexts(stores, own, pauses.get(tenant_id), shared.get(tenant_id), more=claim.more)
    except BaseException:
        held.give_up(jobs)
        raise
    runnable = []
    for job in jobs:
        outcome = check_effect(runtime, job)
        if outcome is None:
            runnable.append(job)
        elif held.start(job):
            held.finish(job, Result(outcome))
    return runnable


_NO_CONTEXT = ExecutionContext()


def _new_job(runtime: Runtime, claim: Claim, effect: Effect) -> Job:
    return Job(
        effect=effect,
        context=_NO_CONTEXT,
        claim_id=claim.claim_id,
        worker=claim.worker,
        claimed_at=claim.claimed_at,
        sent_at=claim.lease_ends - runtime.limits.effect_lease.total_seconds(),
        lease_ends=claim.lease_ends,
        clock=runtime.clock,
    )


def _read_contexts(
    stores: Stores, jobs: Sequence[Job], pauses: frozenset[Scope] | None, shared: ExecutionContext | None, *, more: bool
) -> None:
    """Give one tenant's jobs their contexts."""
    effects = [job.effect for job in jobs]
    if pauses is not None and all(effect.call is not None for effect in effects):
        context = ExecutionContext(pauses=pauses)  # Without building a handle for each of many tenants.
    else:
        store = stores(effects[0].tenant_id)
        context = read_context(store, effects, store.subscriptions.pauses() if pauses is None else pauses, shared)
        if more or limited_bot(effects[0].queue):
            _pause_queued(store, effects, context)
    for job in jobs:
        job.context = context.only(job.effect)


def _pause_queued(store: TenantStore, effects: Sequence[Effect], context: ExecutionContext) -> None:
    """Pause the other due effects of paused subscriptions, so that they need not be claimed."""
    sub_ids = {effect.sub_id for effect in effects if effect.call is None and context.is_paused(effect)}
    if not sub_ids:
        return
    try:
        store.effects.lay_down(sub_ids, _PAUSE_SCAN_LIMIT)
    except TransientError as error:
        _log.info("tenant %s: could not pause the queued effects of paused subscriptions: %s", store.tenant_id, error)
