"""Dispatch consumer polls, wake idle consumers and prune lifecycle streams and audit records."""

from __future__ import annotations

import hashlib
import logging
from typing import TYPE_CHECKING

from outbox_core.common.limits import TICK_SHARE
from outbox_core.engine.run.pruning import Pass, prune_tenants
from outbox_core.observers.consumers import floor_of

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import timedelta

    from outbox_core.observers.observers import Observer
    from outbox_core.observers.runtime import ObserverRuntime
    from outbox_core.observers.store.protocols import LifecycleDatabase, LifecycleStore

_MAX_POLLS = 1_000
_log = logging.getLogger("outbox.lifecycle")


def dispatch_polls(store: LifecycleDatabase, runtime: ObserverRuntime) -> int:
    """Dispatch a poll for each due consumer that has an observer in this process. Return the count.

    Idle consumers are deferred without a poll (L15). Workers with different observers have separate ticks.
    """
    limits = runtime.limits
    ids = sorted(runtime.observers.ids())
    if not ids:
        return 0
    if not store.maintenance.tick_due(consumers_tick_name(ids), limits.consumer_poll * TICK_SHARE):
        return 0
    register_missing(store, runtime)
    due = store.maintenance.due_consumers(ids, limits.slot_hold, _MAX_POLLS)
    return sum(runtime.hints.poll(tenant_id, consumer_id) for tenant_id, consumer_id in due)


def register_missing(store: LifecycleDatabase, runtime: ObserverRuntime) -> None:
    """For about SLICE_TIME, register the observers of all tenants where no worker was woken to do so."""
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    for observer in (one for one in runtime.observers if one.all_tenants):
        for tenant_id in store.maintenance.tenants_without(observer.consumer_id, _MAX_POLLS):
            register_if_new(store.tenant(tenant_id), observer)
            if runtime.clock.monotonic() >= deadline:
                return


def register_if_new(store: LifecycleStore, observer: Observer) -> None:
    """Register an observer's consumer. A retired one stays retired."""
    if store.consumers.look(observer.consumer_id).consumer is None:
        store.consumers.register(observer.consumer_id, observer.start, observer.consumer_id)


def consumers_tick_name(consumer_ids: Iterable[str]) -> str:
    """Return the name that workers with the same observers share."""
    digest = hashlib.sha256("|".join(sorted(consumer_ids)).encode()).hexdigest()[:16]
    return f"consumers.{digest}"


def wake_consumers(store: LifecycleStore, runtime: ObserverRuntime) -> int:
    """Dispatch a poll for each of a tenant's idle consumers that has new work (L17)."""
    ids = sorted(runtime.observers.ids())
    for observer in (one for one in runtime.observers if one.all_tenants):
        register_if_new(store, observer)
    woken = store.consumers.wake(ids) if ids else ()
    return sum(runtime.hints.poll(store.tenant_id, consumer_id) for consumer_id in woken)


def prune_lifecycle(store: LifecycleDatabase, runtime: ObserverRuntime, what: str = "lifecycle") -> bool:
    """Start pruning all streams, or return False if another tick has just done so (L13)."""
    due = store.maintenance.tick_due("prune", runtime.limits.prune_tick * TICK_SHARE)
    if due:
        prune_streams(store, runtime, Pass(what))
    return due


def prune_streams(store: LifecycleDatabase, runtime: ObserverRuntime, start: Pass) -> None:
    """Continue a pass. A consumer that registers concurrently and finds its events pruned reconciles (L12)."""
    retention = runtime.limits.lifecycle_retention
    limit = runtime.limits.prune_batch

    def prune(tenant_id: str) -> bool:
        tenant = store.tenant(tenant_id)
        # Read consumers first, or a cursor that advances in between would be above the head and block pruning.
        consumers = tenant.consumers.all()
        floor = floor_of(consumers, tenant.stream.head())
        events = tenant.stream.prune(floor.acknowledged, retention, limit) if floor.acknowledged else 0
        letters = tenant.consumers.prune_letters(retention, limit - events) if events < limit else 0
        if events or letters:
            _log.info("tenant %s: %d events and %d dead letters pruned", tenant_id, events, letters)
        return events + letters >= limit

    prune_tenants(runtime, start, store.maintenance.lifecycle_tenants, prune)


def prune_audit(store: LifecycleDatabase, runtime: ObserverRuntime, start: Pass, keep: timedelta) -> None:
    """Continue a pass over one database's audit records."""
    limit = runtime.limits.prune_batch

    def prune(tenant_id: str) -> bool:
        return store.maintenance.prune_audit(tenant_id, keep, limit) == limit

    prune_tenants(runtime, start, store.maintenance.audit_tenants, prune)
