"""Dispatch slices, release slots and detect queue backlogs."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.domain.errors import TransientError
from outbox_core.ports.slots import Lane

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import timedelta

    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_log = logging.getLogger("outbox.slots")

_DELAY_PER_EVENT_S = 0.005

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
    if runtime.hints.slice(store.tenant_id, token):
        return True
    release_slot(store, Lane.SLICE, token)
    return False


def take_slice_slot(store: TenantStore, runtime: Runtime) -> str | None:
    """Take a slice slot. Returns None if all are taken or the store is unavailable."""
    try:
        return store.slots.take(Lane.SLICE, runtime.limits.slot_hold)
    except TransientError as error:
        # Raising would disrupt the effects that the caller has just claimed or created.
        _log.info("tenant %s: could not take a slice slot; the sweep tick will retry: %s", store.tenant_id, error)
        return None


def dispatch_each(
    store: Store, lane: Lane, tenant_ids: Sequence[str], hold: timedelta, send: Callable[[str, str], bool]
) -> int:
    """Take a slot of each tenant that has a free one, `send` its token, and return how many were sent."""
    dispatched = 0
    for tenant_id, token in store.maintenance.take_slots(lane, tenant_ids, hold).items():
        if send(tenant_id, token):
            dispatched += 1
        else:
            release_slot(store.tenant(tenant_id), lane, token)
    return dispatched


def hint_later(runtime: Runtime, tenant_id: str, drained: int) -> bool:
    """Request a delayed turn for a tenant that is still appending. Returns False if the hint was not accepted.

    The delay grows with the events just `drained`, so a short burst is hardly delayed and a stream is batched.
    """
    turn_later = getattr(runtime.hints, "turn_later", None)  # Optional, because applications may implement the port.
    return turn_later is not None and bool(turn_later(tenant_id, drained * _DELAY_PER_EVENT_S))


def release_slot(store: TenantStore, lane: Lane, token: str) -> bool:
    """Release the slot if it is held, and return whether all slots were taken before."""
    try:
        return store.slots.give_back(lane, token)
    except TransientError as error:
        _log.info("tenant %s: could not release a %s slot; it will expire: %s", store.tenant_id, lane, error)
        return False


def queue_is_backlogged(runtime: Runtime, lane: Lane, offers: int) -> bool:
    """Return whether the lane's queue holds at least `offers` messages, and at least ENOUGH.

    While slow bots occupy every process, the slots of queued messages expire and each tick would dispatch the same
    tenants again. Free workers discard the surplus quickly, and the next tick dispatches the remaining work (C06).
    """
    queued = runtime.hints.waiting(lane)
    backlogged = queued >= max(ENOUGH, offers)
    if backlogged:
        _log.info("skipping %s dispatch: %d messages are waiting for a worker", lane, queued)
    return backlogged
