"""The drain tick: offer a drain to every tenant that has something to drain."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.dispatch import queue_is_backlogged, release_slot
from outbox_core.domain.limits import TICK_SHARE
from outbox_core.pausing.release import free_rules, release_paused, sweep_lifted
from outbox_core.ports.slots import Lane

if TYPE_CHECKING:
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_PAGE = 1_000

_log = logging.getLogger("outbox.repair")


def dispatch_drains(store: Store, runtime: Runtime) -> int:
    """Offer one drain to each undrained tenant, subscriptions or not (E16); return how many were offered.

    A tenant that is being drained is left alone, and all are while enough waits for workers (C06). A tick that
    another beat's has just done costs one read.
    """
    limits = runtime.limits
    if not store.maintenance.tick_due("drain", limits.drain_tick * TICK_SHARE):
        return 0
    offered, after = 0, ""
    while page := store.maintenance.undrained_tenants(after, _PAGE):
        if not after and queue_is_backlogged(runtime, Lane.DRAIN, len(page)):
            return 0
        hold = limits.queue_hold(len(page) - 1)
        for tenant_id, token in store.maintenance.take_slots(Lane.DRAIN, page, hold).items():
            if runtime.hints.drain(tenant_id, token):
                offered += 1
            else:
                release_slot(store.tenant(tenant_id), Lane.DRAIN, token)
        after = page[-1]
    return offered


def dispatch_slices(store: Store, runtime: Runtime) -> int:
    """Offer one slice to each tenant with due rows, subscriptions or not (E16); return how many were offered.

    A tenant whose slots are all taken, or that is paused, is left alone, and all are while enough waits for workers
    (C06). Rows that wait for a pause which was lifted go on (O09). A tick that another beat's has just done
    costs one read.
    """
    if not store.maintenance.tick_due("sweep", runtime.limits.sweep_tick * TICK_SHARE):
        return 0
    offered = _offer(store, runtime)
    sweep_lifted(store, runtime)
    return offered


def _offer(store: Store, runtime: Runtime) -> int:
    limits = runtime.limits
    due = store.maintenance.due_tenants()
    if due and queue_is_backlogged(runtime, Lane.SLICE, len(due) * limits.tenant_slots):
        return 0
    hold = limits.queue_hold((len(due) - 1) * limits.tenant_slots)
    taken = store.maintenance.take_slots(Lane.SLICE, due, hold)
    offered = 0
    for tenant_id, token in taken.items():
        if runtime.hints.slice(tenant_id, token):
            offered += 1
        else:
            release_slot(store.tenant(tenant_id), Lane.SLICE, token)
    return offered


def repair_undrained(store: Store, runtime: Runtime) -> int:
    """Set the flag of each tenant whose counter is ahead of its cursor; return how many were wrong (E16).

    The flag is a shortcut that every append sets; this looks without it, so a lost flag delays and never loses. Then
    rules are marked as the pauses say that stand, and paused rows go on that nothing holds any more (O09).
    """
    if not store.maintenance.tick_due("repair", runtime.limits.repair_tick * TICK_SHARE):
        return 0
    repaired = _repair_flags(store)
    _repair_pauses(store, runtime)
    return repaired


def _repair_flags(store: Store) -> int:
    repaired, after, more = 0, "", True
    while more:
        lagging, after = store.maintenance.lagging_tenants(after, _PAGE)
        more = bool(after)
        for tenant_id in lagging:
            if store.tenant(tenant_id).log.flag_undrained():
                repaired += 1
                _log.warning("tenant %s had something to drain and no flag that said so", tenant_id)
    return repaired


def _repair_pauses(store: Store, runtime: Runtime) -> None:
    if completed := store.pauses.complete():
        _log.warning("%d times rules were not marked as the pauses say that stand", completed)
    released = release_paused(store, runtime, free_rules(store, runtime), within=runtime.limits.slice_time)
    if released.rows:
        _log.info("%d paused rows go on that nothing held any more", released.rows)
