"""Prepare a restored backup, so that an operator can review its unfinished work before any of it runs."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.hints import Hints
from outbox_core.errors import TransientError
from outbox_core.events.scheduling import fire_schedules
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.observers.store.consumers import MongoConsumers
from outbox_core.subscriptions.drain import drain_step
from outbox_core.tasks.periodic.firing import Entries, Firing
from outbox_core.tasks.periodic.saving import readable, write
from outbox_core.tasks.periodic.store import MongoTaskSchedules
from outbox_core.tasks.periodic.syncing import MAX_ENTRIES
from outbox_core.tasks.sending.staged_calls import relay_staged

if TYPE_CHECKING:
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.operations.health.store.deployment import MongoRestore
    from outbox_core.subscriptions.runtime import Runtime

_MAX_STALLS = 50
_MOMENT = timedelta(milliseconds=1)


def declare_restore(store: Store, writer: MongoRestore, runtime: Runtime, request: OperatorRequest) -> Counter[str]:
    """Return the numbers of lifted `counters`, held `effects` and `consumers` that must reconcile.

    Missed occurrences and undrained events first become effects, so that they are reviewed like the others.
    """
    # The writers of gaps are gone, and a failing event can be replayed, so the drain waits for neither.
    limits = replace(runtime.limits, op_timeout=_MOMENT, gap_grace=2 * _MOMENT, poison_interval=_MOMENT, poison_ticks=1)
    runtime = replace(runtime, hints=Hints())
    counts = Counter(counters=sum(map(writer.lift_counters, writer.tenants())), effects=0, consumers=0)
    while fire_schedules(store, runtime, strict=True):
        pass
    _fire_task_schedules(store, runtime)
    for tenant in map(store.tenant, writer.tenants()):
        writer.lift_counters(tenant.tenant_id)  # A schedule may have created the tenant.
        _relay(store, runtime, tenant)
        _drain(tenant, replace(runtime, limits=limits))
        counts["effects"] += writer.quarantine(tenant.tenant_id, request)
        for consumer in tenant.part(MongoConsumers).all():
            if consumer.retired_at is None:
                tenant.part(MongoConsumers).require_reconcile(consumer.consumer_id, request.by, request.why)
                counts["consumers"] += 1
    return counts


def _fire_task_schedules(store: Store, runtime: Runtime) -> None:
    """Pause the entries whose calls only a worker can compute, because their last occurrence may have run."""
    for app in store.part(MongoTaskSchedules).earliest():
        Firing(store, runtime, Entries(app), all_entries=True).fire_all()
        for read in store.part(MongoTaskSchedules).due(app, None, store.maintenance.now(), MAX_ENTRIES, ()):
            if (schedule := readable(read)) and schedule.definition.is_local:
                write(store, runtime, read, replace(schedule, paused="by outbox: the database was restored"))


def _relay(store: Store, runtime: Runtime, tenant: Tenant) -> None:
    """Complete the tenant's staged work, so that its events are drained and its unique calls are merged."""
    while staged := tenant.effects.unblock().staged:
        relay_staged(store, runtime, staged, is_retry=True)


def _drain(store: Tenant, runtime: Runtime) -> None:
    """Drain the whole log, even if the tenant is paused."""
    stalled = 0
    while (cursor := store.part(MongoDrainProgress).load()).seq < store.part(MongoEventLog).head().last_seq:
        stalled = 0 if drain_step(store, runtime, cursor).reached_seq > cursor.seq else stalled + 1
        if stalled > _MAX_STALLS:
            raise TransientError(f"tenant {store.tenant_id}: the drain does not pass sequence {cursor.seq}; try again")
        runtime.clock.sleep(stalled * runtime.limits.gap_grace.total_seconds())
    store.part(MongoEventLog).clear_undrained(cursor.seq)
