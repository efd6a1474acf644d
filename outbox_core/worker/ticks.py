"""The periodic drain, sweep and repair ticks, which find the work that hints missed."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_each, hint_queue, hint_slice, queue_is_backlogged, unblock
from outbox_core.domain.limits import TICK_SHARE
from outbox_core.domain.queues import ORDERING, broker_queue, limited_bot
from outbox_core.execution.admission import slice_tenants
from outbox_core.pausing.release import free_rules, release_paused, sweep_lifted
from outbox_core.ports.slots import Lane
from outbox_core.ports.telemetry import Alarm
from outbox_core.schedules.firing import fire_schedules

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store

_PAGE = 1_000
_QUEUE_CHECK_S = 60

_log = logging.getLogger("outbox.repair")


def dispatch_drains(store: Store, runtime: Runtime) -> int:
    """Dispatch a drain for each undrained tenant, even one with no subscriptions (E16), and return the count.

    Skips tenants that are being drained, and all tenants while the queue is backlogged (C06). A duplicate tick from
    another beat costs one read.
    """
    limits = runtime.limits
    if not store.maintenance.tick_due("drain", limits.drain_tick * TICK_SHARE):
        return 0
    dispatched, after = 0, ""
    while page := store.maintenance.undrained_tenants(after, _PAGE):
        if not after and queue_is_backlogged(runtime, Lane.DRAIN, len(page)):
            return 0
        hold = limits.queue_hold(len(page) - 1)
        dispatched += dispatch_each(store, Lane.DRAIN, page, hold, runtime.hints.drain)
        after = page[-1]
    return dispatched


def dispatch_slices(store: Store, runtime: Runtime) -> int:
    """Dispatch a slice for each tenant with due effects, even one with no subscriptions (E16), and return the count.

    Skips tenants that are paused or have no free slot, and all tenants while the queue is backlogged (C06). Also
    unblocks ordered effects, resumes effects whose pause was lifted (O09) and fires schedules. A duplicate tick from
    another beat costs one read.
    """
    if not store.maintenance.tick_due("sweep", runtime.limits.sweep_tick * TICK_SHARE):
        return 0
    _unblock_tenants(store, runtime)
    dispatched = _dispatch_due(store, runtime)
    sweep_lifted(store, runtime)
    fire_schedules(store, runtime)
    return dispatched


def _unblock_tenants(store: Store, runtime: Runtime) -> None:
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    for tenant_id in store.maintenance.tenants_to_unblock():
        if runtime.clock.monotonic() < deadline:
            unblock(store.tenant(tenant_id), runtime)
        else:
            hint_queue(runtime, tenant_id, ORDERING)


def _dispatch_due(store: Store, runtime: Runtime) -> int:
    due_tenants = store.maintenance.due_tenants()
    queues = {"": due_tenants, **store.maintenance.due_queues()} if due_tenants else {}
    dispatched = sum(_dispatch_queue(store, replace(runtime, queue=queue), due) for queue, due in queues.items())
    if any(map(broker_queue, queues)):
        _check_consumers(store, runtime)
    return dispatched


def _check_consumers(store: Store, runtime: Runtime) -> None:
    """Raise an alarm for each named queue that has overdue effects and no worker. A process asks once a minute."""
    unconsumed, now = getattr(runtime.hints, "unconsumed", None), runtime.clock.monotonic()
    overdue = sorted(set(map(broker_queue, store.maintenance.due_queues(_QUEUE_CHECK_S))) - {""})
    if not (unconsumed and overdue and runtime.said.is_time(f"queue check {now // _QUEUE_CHECK_S}", now)):
        return
    for queue in unconsumed(overdue):
        text = f"queue {queue} has due effects, but no worker consumes it; start a worker with -Q {queue}"
        runtime.meters.alarm(Alarm.UNCONSUMED_QUEUE, queue, text)
        if runtime.said.is_time(text, now):
            _log.error(text)


def _dispatch_queue(store: Store, runtime: Runtime, due_tenants: Sequence[str]) -> int:
    limits = runtime.limits
    if limited_bot(runtime.queue) and due_tenants:
        due_tenants = slice_tenants(runtime, store.group(due_tenants).with_free_slot(runtime.lane))
    if queue_is_backlogged(runtime, runtime.lane, len(due_tenants) * limits.slice_slots):
        return 0
    hold = limits.queue_hold((len(due_tenants) - 1) * limits.slice_slots)
    return dispatch_each(store, runtime.lane, due_tenants, hold, partial(hint_slice, runtime))


def repair_undrained(store: Store, runtime: Runtime) -> int:
    """Restore the undrained flag of each tenant whose counter is ahead of its cursor, and return the count (E16).

    A lost flag therefore only delays events. Also updates subscriptions to match the active pauses, and resumes effects
    with no active pause (O09).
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
                _log.warning("tenant %s: restored a missing undrained flag", tenant_id)
    return repaired


def _repair_pauses(store: Store, runtime: Runtime) -> None:
    if completed := store.pauses.complete():
        _log.warning("repaired %d mismatches between subscriptions and active pauses", completed)
    released = release_paused(store, runtime, free_rules(store, runtime), within=runtime.limits.slice_time)
    if released.rows:
        _log.info("resumed %d effects with no active pause", released.rows)
