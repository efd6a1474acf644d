"""The consumers' tick, and what wakes a consumer before it: offer polls to those that have something to observe."""

from __future__ import annotations

import hashlib
import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.errors import OutboxError, TransientError
from outbox_core.domain.limits import TICK_SHARE
from outbox_core.domain.retention import floor_of

if TYPE_CHECKING:
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_MOST = 1_000

_PAGE = 1_000

_ENOUGH = 3
"""How many tenants in a row a store may leave without an answer before the others are not asked for."""

_log = logging.getLogger("outbox.lifecycle")


def dispatch_polls(store: Store, runtime: Runtime) -> int:
    """Offer a poll to each consumer that this process has an observer for and that is due; return how many.

    One that is idle is put off and costs no message (L15). Workers that know other observers have ticks of their own.
    """
    limits, ids = runtime.limits, sorted(runtime.observers.ids())
    if not ids:
        return 0
    known = hashlib.sha256("|".join(ids).encode()).hexdigest()[:16]
    if not store.maintenance.tick_due(f"consumers.{known}", limits.consumer_poll * TICK_SHARE):
        return 0
    due = store.maintenance.due_consumers(ids, limits.slot_hold, _MOST)
    return sum(runtime.hints.poll(tenant_id, consumer_id) for tenant_id, consumer_id in due)


def wake_consumers(store: TenantStore, runtime: Runtime) -> int:
    """Offer a poll to each consumer of a tenant that waits in idleness and has something to observe (L17)."""
    ids = sorted(runtime.observers.ids())
    woken = store.consumers.wake(ids) if ids else ()
    return sum(runtime.hints.poll(store.tenant_id, consumer_id) for consumer_id in woken)


@dataclass(frozen=True, slots=True)
class Pruned:
    """How many events and dead letters were removed."""

    events: int
    letters: int


def prune_lifecycle(store: Store, runtime: Runtime) -> Pruned | None:
    """Prune each tenant's stream, PRUNE_BATCH removals in all; None where another beat's tick has just done so (L13).

    A tenant that fails is left for the next time, and stops no other. A registration that races this one finds the rows
    gone that it wanted, and reconciles (L12). Raises TransientError where the store answers nobody.
    """
    limits = runtime.limits
    if not store.maintenance.tick_due("prune", limits.prune_tick * TICK_SHARE):
        return None
    events, letters, failed, after = 0, 0, 0, ""
    while page := store.maintenance.lifecycle_tenants(after, _PAGE):
        for tenant_id in page:
            left = limits.prune_batch - events - letters
            if left <= 0:
                return Pruned(events, letters)
            try:
                pruned = _prune(store.tenant(tenant_id), runtime, left)
            except TransientError as error:
                _log.warning("tenant %s could not be pruned: %s", tenant_id, error)
                failed += 1
                if failed >= _ENOUGH:
                    raise
            except OutboxError:
                # What is damaged is one tenant's, and so is what it stops.
                _log.exception("tenant %s cannot be pruned", tenant_id)
            else:
                failed = 0
                events, letters = events + pruned.events, letters + pruned.letters
        after = page[-1]
    return Pruned(events, letters)


def _prune(store: TenantStore, runtime: Runtime, limit: int) -> Pruned:
    # The rows first: a cursor that has moved since then would lie above the head, and keep everything.
    rows = store.consumers.all()
    floor = floor_of(rows, store.stream.head())
    retention = runtime.limits.lifecycle_retention
    events = store.stream.prune(floor.acknowledged, retention, limit) if floor.acknowledged else 0
    letters = store.consumers.prune_letters(retention, limit - events) if events < limit else 0
    if events or letters:
        _log.info("tenant %s: %d events and %d dead letters pruned", store.tenant_id, events, letters)
    return Pruned(events, letters)
