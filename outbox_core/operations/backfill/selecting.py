"""Validate what a backfill covers: its events, and its subscription in each tenant."""

from __future__ import annotations

from datetime import datetime, timedelta
from difflib import get_close_matches
from typing import TYPE_CHECKING

from outbox_core.common.ids import is_text
from outbox_core.common.times import as_time
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.store.model import EventRange
from outbox_core.events.subscriptions import require_readable
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions, SharedSubscriptions

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Subscription

_MILLISECOND = timedelta(milliseconds=1)


def event_range(since: object, until: object, types: object, now: datetime) -> EventRange:
    """Build the range of a backfill. Without `until`, it includes the present. Raises InvalidInputError."""
    start = as_time("since", since, lambda: now)
    end = now + _MILLISECOND if until is None else as_time("until", until, lambda: now)
    if start >= end:
        bound = "now" if until is None else "until"
        raise InvalidInputError(f"since: {start:%Y-%m-%dT%H:%M:%SZ} is not earlier than {bound}")
    return EventRange(start, end, _types(types))


def _types(given: object) -> tuple[str, ...]:
    if given is None:
        return ()
    types = given if isinstance(given, list | tuple | set | frozenset) else [given]
    if not all(isinstance(one, str) and one and is_text(one) for one in types):
        raise InvalidInputError(f"type: {given!r:.60} is not an event type or a list of them")
    return tuple(map(str, types))


def subscription_in(store: Store, tenant_id: str, sub_id: str) -> Subscription | None:
    """Return the subscription that applies to a tenant. Raises InvalidInputError if it is unreadable or a one-shot."""
    found = store.tenant(tenant_id).part(MongoSubscriptions).get([sub_id]).get(sub_id)
    if found is None:
        return None
    subscription = require_readable(found, tenant_id, sub_id)
    if subscription.consume_labels:
        raise InvalidInputError(
            f"subscription {sub_id!r} of tenant {tenant_id} is a one-shot, which cannot be backfilled because it "
            "consumes labels; add the label to a card again to run it"
        )
    return subscription


def require_subscription(store: Store, sub_id: str, tenant_ids: Iterable[str], place: str) -> None:
    """Raise unless the subscription is for all tenants or one of these has it, and it can be backfilled."""
    of_all = {one.sub_id: one for one in store.part(SharedSubscriptions).all()}
    exists = sub_id in of_all
    is_enabled = exists and of_all[sub_id].enabled
    for tenant_id in tenant_ids:
        if is_enabled:
            return
        if subscription := subscription_in(store, tenant_id, sub_id):
            exists = True
            is_enabled |= subscription.enabled
    if not exists:
        similar = get_close_matches(sub_id, of_all, n=1, cutoff=0.8)
        advice = f"did you mean {similar[0]!r}?" if similar else "for a new task with `on`, start its worker first"
        raise SubscriptionNotFoundError(f"there is no subscription {sub_id!r} in {place}; {advice}")
    if not is_enabled:
        is_declared = sub_id in of_all and of_all[sub_id].declared
        advice = "start a worker that declares it" if is_declared else "enable it first"
        raise InvalidInputError(f"subscription {sub_id!r} is not enabled in {place}; {advice}")
