"""Dispatch slices, release slots and detect queue backlogs."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.domain.errors import TransientError
from outbox_core.ports.slots import Lane

if TYPE_CHECKING:
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.slots")

ENOUGH = 1_000
"""The number of queued messages that keeps the workers busy until the next tick."""


def dispatch_slice(store: TenantStore, runtime: Runtime) -> bool:
    """Take a free slot, send it in a slice hint, and return whether that succeeded. The sweep tick covers failures.

    If no slot is free, the tenant's slices are already queued or running. Each message carries a slot, so messages
    cannot outnumber slots. A lost hint blocks its slot for SLOT_HOLD.
    """
    try:
        token = store.slots.take(Lane.SLICE, runtime.limits.slot_hold)
    except TransientError as error:
        # Raising would disrupt the effects that the caller has just claimed or created.
        _log.info("tenant %s: could not dispatch a slice; the sweep tick will retry: %s", store.tenant_id, error)
        return False
    if token is None:
        return False
    if runtime.hints.slice(store.tenant_id, token):
        return True
    release_slot(store, Lane.SLICE, token)
    return False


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
