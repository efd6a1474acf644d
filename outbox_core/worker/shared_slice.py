"""Run the new tasks of the tenants that a hint names, in one claim."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_tenants, unblock
from outbox_core.domain.queues import ORDERING, limited_bot
from outbox_core.execution.admission import Admission, slice_tenants
from outbox_core.execution.claim import ExecutionContext
from outbox_core.execution.runner import ClaimRunner, SliceReport
from outbox_core.execution.slice import run_admitted

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store


def run_shared_slice(store: Store, runtime: Runtime, tenant_ids: Sequence[str]) -> None:
    """Run one claim for these distinct tenants, and dispatch a slice for each if more is due.

    A task call takes no slot, so a tenant can have many hints queued. They are ignored while its slots are all taken,
    which keeps a tenant with a backlog from getting more than its share of the workers.
    """
    limits, dispatch = runtime.limits, partial(dispatch_tenants, store, runtime, runtime.lane)
    if runtime.queue.endswith(ORDERING):
        for tenant_id in tenant_ids:
            unblock(store.tenant(tenant_id), runtime)
        return
    if limits.tenant_slots:
        dispatch(tenant_ids)
        return
    admitted = slice_tenants(runtime, store.group(tenant_ids).with_free_slot(runtime.lane))
    if len(admitted) <= 1:
        for tenant_id in admitted:
            run_admitted(store.tenant(tenant_id), runtime, None, Admission.of(store, runtime, tenant_id))
        return
    if limited_bot(runtime.queue):
        dispatch(admitted)
        return
    group = store.group(admitted)
    pauses = group.pauses()
    size = runtime.pace.rows("", limits.claim_batch, limits.lookahead)
    claim = group.effects.claim_due(size, worker=runtime.worker, lease=limits.effect_lease, queue=runtime.queue)
    if claim.more:
        dispatch(admitted)
    if claim.effects:
        with_events = {effect.tenant_id for effect in claim.effects if effect.call is None}
        contexts = {one: ExecutionContext.of_tasks(pauses[one]) for one in admitted if one not in with_events}
        runner = ClaimRunner(store.tenant, group.effects, runtime, claim, SliceReport(), dispatch)
        runner.run(limits.lookahead, contexts=contexts)
        runner.dispatch_released()
