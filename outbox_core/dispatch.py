"""Dispatch slices, release slots and detect queue backlogs."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.domain.effect_lifecycle import MATERIALIZE
from outbox_core.domain.errors import OutboxError, TransientError
from outbox_core.domain.queues import ORDERING, broker_queue
from outbox_core.ports.slots import AnyLane, Lane

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence
    from datetime import datetime, timedelta

    from outbox_core.domain.effect import NewEffect
    from outbox_core.domain.task import NewTask
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_log = logging.getLogger("outbox.slots")

_DELAY_PER_EVENT_S = 0.005
_MAX_HINT_DELAY_S = 60

ENOUGH = 1_000
"""The number of queued messages that keeps the workers busy until the next tick."""


def dispatch_slice(store: TenantStore, runtime: Runtime) -> bool:
    """Take a free slot, send it in a slice hint, and return whether that succeeded. The sweep tick covers failures.

    If no slot is free, the tenant's slices are already queued or running. Each message carries a slot, so messages
    cannot outnumber slots. A lost hint blocks its slot for SLOT_HOLD.
    """
    token = take_slice_slot(store, runtime)
    if token is None:
        return False
    if hint_slice(runtime, store.tenant_id, token):
        return True
    release_slot(store, runtime.lane, token)
    return False


def take_slice_slot(store: TenantStore, runtime: Runtime) -> str | None:
    """Take a slice slot. Returns None if all are taken or the store is unavailable."""
    try:
        return store.slots.take(runtime.lane, runtime.limits.slot_hold)
    except TransientError as error:
        # Raising would disrupt the effects that the caller has just claimed or created.
        _log.info("tenant %s: could not take a slice slot; the sweep tick will retry: %s", store.tenant_id, error)
        return None


def dispatch_each(
    store: Store, lane: AnyLane, tenant_ids: Sequence[str], hold: timedelta, send: Callable[[str, str], bool]
) -> int:
    """Take a slot of each tenant that has a free one, `send` its token, and return how many were sent."""
    dispatched = 0
    for tenant_id, token in store.maintenance.take_slots(lane, tenant_ids, hold).items():
        if send(tenant_id, token):
            dispatched += 1
        else:
            release_slot(store.tenant(tenant_id), lane, token)
    return dispatched


def dispatch_tenants(store: Store, runtime: Runtime, lane: AnyLane, tenant_ids: Sequence[str]) -> None:
    """Dispatch a slice or a separate turn for each tenant. A turn's token keeps it from being shared again."""
    if not tenant_ids:
        return
    send = runtime.hints.turn if lane is Lane.DRAIN else partial(hint_slice, runtime)
    try:
        dispatch_each(store, lane, tenant_ids, runtime.limits.slot_hold, send)
    except OutboxError as error:
        _log.info("could not dispatch a %s for %d tenants; a tick will retry: %s", lane, len(tenant_ids), error)


def hint_slice(runtime: Runtime, tenant_id: str, token: str) -> bool:
    """Request a slice of the runtime's queue, and return whether the hint was accepted."""
    if runtime.queue:
        return hint_queue(runtime, tenant_id, runtime.queue, token)
    return runtime.hints.slice(tenant_id, token)


def hint_queue(runtime: Runtime, tenant_id: str, queue: str, token: str | None = None, delay_s: float = 0.0) -> bool:
    """Request a slice of a queue after a delay, and return whether the hint was accepted."""
    send = getattr(runtime.hints, "tasks", None)
    return send is not None and bool(send(tenant_id, queue, token, delay_s))


def hint_tasks(runtime: Runtime, tasks: Iterable[NewTask], now: datetime) -> None:
    """Send hints for committed tasks that are due soon. The sweep finds the others."""
    hints: dict[tuple[str, str, float], None] = {}
    for task in tasks:
        delay_s = task.delay(now).total_seconds()
        if task.key:
            hints[task.tenant_id, broker_queue(task.queue) + ORDERING, 0] = None
        if delay_s or not task.key:
            hints[task.tenant_id, task.queue, delay_s] = None
    _hint_soon(runtime, hints)


def hint_effects(store: TenantStore, runtime: Runtime, effects: Collection[NewEffect], now: datetime) -> None:
    """Send hints for a tenant's new effects that have a queue, limit, delay or ordering key."""
    hints: dict[tuple[str, str, float], None] = {}
    for effect in effects:
        queue = effect.placement.queue if effect.placement else ""
        if effect.not_before or (queue and effect.birth is MATERIALIZE):
            hints[effect.tenant_id, queue, max(0.0, ((effect.not_before or now) - now).total_seconds())] = None
    _hint_soon(runtime, hints)
    if ordered := [effect.effect_id for effect in effects if effect.placement and effect.placement.key]:
        unblock(store, runtime, ordered)


def _hint_soon(runtime: Runtime, hints: Iterable[tuple[str, str, float]]) -> None:
    for tenant_id, queue, delay_s in hints:
        if delay_s <= _MAX_HINT_DELAY_S:
            hint_queue(runtime, tenant_id, queue, None, delay_s)


def unblock(
    store: TenantStore, runtime: Runtime, effect_ids: Collection[str] = (), *, busy: bool = False
) -> frozenset[str]:
    """Pass a tenant's free ordering keys to their next effects. Hints their queues and returns them.

    If `busy`, the runtime's queue has other due effects and needs no hint.
    """
    try:
        unblocked = store.effects.unblock(effect_ids)
    except OutboxError as error:
        _log.info("tenant %s: could not unblock ordered effects; the sweep tick will retry: %s", store.tenant_id, error)
        return frozenset()
    for queue in unblocked.queues - ({runtime.queue} if busy else set()):
        hint_queue(runtime, store.tenant_id, queue)
    if unblocked.more:
        hint_queue(runtime, store.tenant_id, broker_queue(runtime.queue) + ORDERING)
    return unblocked.queues


def hint_when(runtime: Runtime, ready: Callable[[], bool], send: Callable[[], object]) -> None:
    """Call `send` from a background thread once `ready` returns True, if the hints support that."""
    if when := getattr(runtime.hints, "when", None):
        when(ready, send)


def hint_later(runtime: Runtime, tenant_id: str, drained: int) -> bool:
    """Request a delayed turn for a tenant that is still appending. Returns False if the hint was not accepted.

    The delay grows with the events just `drained`, so a short burst is hardly delayed and a stream is batched.
    """
    turn_later = getattr(runtime.hints, "turn_later", None)
    return turn_later is not None and bool(turn_later(tenant_id, drained * _DELAY_PER_EVENT_S))


def release_slot(store: TenantStore, lane: AnyLane, token: str) -> bool:
    """Release the slot if it is held, and return whether all slots were taken before."""
    try:
        return store.slots.give_back(lane, token)
    except TransientError as error:
        _log.info("tenant %s: could not release a %s slot; it will expire: %s", store.tenant_id, lane, error)
        return False


def queue_is_backlogged(runtime: Runtime, lane: AnyLane, offers: int) -> bool:
    """Return whether the lane's queue holds at least `offers` messages, and at least ENOUGH.

    While slow bots occupy every process, the slots of queued messages expire and each tick would dispatch the same
    tenants again. Free workers discard the surplus quickly, and the next tick dispatches the remaining work (C06).
    """
    queued = runtime.hints.waiting(lane)
    backlogged = queued >= max(ENOUGH, offers)
    if backlogged:
        _log.info("skipping %s dispatch: %d messages are waiting for a worker", lane, queued)
    return backlogged
