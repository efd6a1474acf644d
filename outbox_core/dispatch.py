"""Offer one slice of one tenant to whoever is free."""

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
"""Messages that keep the workers busy until the next tick."""


def dispatch_slice(store: TenantStore, runtime: Runtime) -> bool:
    """Take a free slot and hint a slice with it; say whether one was offered. Never raises: a sweep covers it.

    Where all slots are taken the tenant's slices are on their way. The message carries the slot, so offers can never
    outnumber the slots; a hint that is lost costs its slot for SLOT_HOLD.
    """
    try:
        token = store.slots.take(Lane.SLICE, runtime.limits.slot_hold)
    except TransientError as error:
        # Whoever offers has rows in hand, or has just made some: neither may suffer from this.
        _log.info("tenant %s: no slice is offered, a sweep will find it: %s", store.tenant_id, error)
        return False
    if token is None:
        return False
    if runtime.hints.slice(store.tenant_id, token):
        return True
    release_slot(store, Lane.SLICE, token)
    return False


def release_slot(store: TenantStore, lane: Lane, token: str) -> bool:
    """Give `token` back; return whether all slots were taken until now. One that is not held changes nothing."""
    try:
        return store.slots.give_back(lane, token)
    except TransientError as error:
        _log.info("tenant %s: a %s slot ends by itself: %s", store.tenant_id, lane, error)
        return False


def queue_is_backlogged(runtime: Runtime, lane: Lane, offers: int) -> bool:
    """Say whether so much waits that not even all `offers` at once could have made it, and no less than ENOUGH.

    While long bots hold every process of a lane, the slots of its messages end and the tenants would be offered again,
    and again. What waits is then surplus; once processes are free they are through with it at once, and the next tick
    offers what is left (C06).
    """
    waiting = runtime.hints.waiting(lane)
    enough = waiting >= max(ENOUGH, offers)
    if enough:
        _log.info("no %s is offered: %d wait for a worker", lane, waiting)
    return enough
