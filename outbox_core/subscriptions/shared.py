"""Manage shared subscriptions, which run a bot, such as a webhook, for the events of all tenants.

They are stored under the tenant ALL_TENANTS, like those that tasks declare, but no worker changes them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.errors import InvalidInputError
from outbox_core.events.subscriptions import Subscription
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions, SharedSubscriptions

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

_TIME_RESOLUTION_S = 0.001


def shared_subscriptions(store: Store) -> dict[str, Subscription]:
    """Return the readable shared subscriptions by id, including disabled ones."""
    return {one.sub_id: one for one in store.part(SharedSubscriptions).all() if one.shared}


def store_to_change(store: Store, tenant_id: str, sub_id: str) -> MongoSubscriptions:
    """Return the store of a tenant's own or a shared subscription.

    Raises InvalidInputError if a task declares it for ALL_TENANTS, or if it is shared and one tenant is named.
    """
    subscriptions = (
        store.part(SharedSubscriptions)
        if tenant_id == ALL_TENANTS
        else store.tenant(tenant_id).part(MongoSubscriptions)
    )
    found = subscriptions.get([sub_id]).get(sub_id)
    if not isinstance(found, Subscription):
        return subscriptions
    if tenant_id == ALL_TENANTS and found.declared:
        raise InvalidInputError(f"the task {sub_id} declares this subscription; change its `on`, or pause it")
    if found.shared and all(one.sub_id != sub_id for one in subscriptions.all()):
        raise InvalidInputError(
            f"subscription {sub_id!r} is for all tenants; change it with the tenant '*', or pause it for {tenant_id}"
        )
    return subscriptions


def start_time(store: Store, runtime: Runtime) -> datetime:
    """Return a server time that is later than that of every event so far, even one of the current millisecond."""
    runtime.clock.sleep(_TIME_RESOLUTION_S)
    return store.maintenance.now()
