"""Dispatch consumer polls, wake idle consumers and prune lifecycle streams."""

from __future__ import annotations

import hashlib
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.errors import OutboxError, TransientError
from outbox_core.domain.limits import TICK_SHARE
from outbox_core.domain.retention import floor_of

if TYPE_CHECKING:
    from outbox_core.ports.lifecycle import LifecycleDatabase, LifecycleStore
    from outbox_core.ports.runtime import Runtime

_MAX_POLLS = 1_000

_PAGE = 1_000

_MAX_FAILURES = 3
"""Pruning stops after transient errors for this many consecutive tenants."""

_log = logging.getLogger("outbox.lifecycle")


def dispatch_polls(store: LifecycleDatabase, runtime: Runtime) -> int:
    """Dispatch a poll for each due consumer that has an observer in this process. Return the count.

    Idle consumers are deferred without a message (L15). Workers with different observers have separate ticks.
    """
    limits, ids = runtime.limits, sorted(runtime.observers.ids())
    if not ids:
        return 0
    digest = hashlib.sha256("|".join(ids).encode()).hexdigest()[:16]
    if not store.maintenance.tick_due(f"consumers.{digest}", limits.consumer_poll * TICK_SHARE):
        return 0
    due = store.maintenance.due_consumers(ids, limits.slot_hold, _MAX_POLLS)
    return sum(runtime.hints.poll(tenant_id, consumer_id) for tenant_id, consumer_id in due)


def wake_consumers(store: LifecycleStore, runtime: Runtime) -> int:
    """Dispatch a poll for each of a tenant's idle consumers that has new work (L17)."""
    ids = sorted(runtime.observers.ids())
    woken = store.consumers.wake(ids) if ids else ()
    return sum(runtime.hints.poll(store.tenant_id, consumer_id) for consumer_id in woken)


@dataclass(frozen=True, slots=True)
class Pruned:
    """How many events and dead letters were removed."""

    events: int
    letters: int


def prune_lifecycle(store: LifecycleDatabase, runtime: Runtime) -> Pruned | None:
    """Prune all streams, up to PRUNE_BATCH documents in total. Return None if another tick just did so (L13).

    A failing tenant is skipped until the next tick. A consumer that registers concurrently and finds its events pruned
    reconciles (L12). Raises TransientError if the store is unavailable for several consecutive tenants.
    """
    limits = runtime.limits
    if not store.maintenance.tick_due("prune", limits.prune_tick * TICK_SHARE):
        return None
    events, letters, failed, after = 0, 0, 0, ""
    while page := store.maintenance.lifecycle_tenants(after, _PAGE):
        for tenant_id in page:
            remaining = limits.prune_batch - events - letters
            if remaining <= 0:
                return Pruned(events, letters)
            try:
                pruned = _prune(store.tenant(tenant_id), runtime, remaining)
            except TransientError as error:
                _log.warning("tenant %s could not be pruned: %s", tenant_id, error)
                failed += 1
                if failed >= _MAX_FAILURES:
                    raise
            except OutboxError:
                # One tenant's corrupt data must not block the others.
                _log.exception("tenant %s cannot be pruned", tenant_id)
            else:
                failed = 0
                events, letters = events + pruned.events, letters + pruned.letters
        after = page[-1]
    return Pruned(events, letters)


def _prune(store: LifecycleStore, runtime: Runtime, limit: int) -> Pruned:
    # Read consumers first, or a cursor that advances in between would be above the head and block pruning.
    consumers = store.consumers.all()
    floor = floor_of(consumers, store.stream.head())
    retention = runtime.limits.lifecycle_retention
    events = store.stream.prune(floor.acknowledged, retention, limit) if floor.acknowledged else 0
    letters = store.consumers.prune_letters(retention, limit - events) if events < limit else 0
    if events or letters:
        _log.info("tenant %s: %d events and %d dead letters pruned", store.tenant_id, events, letters)
    return Pruned(events, letters)
