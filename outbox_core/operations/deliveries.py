"""A subscription's state and recent deliveries, as operators see them."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from outbox_core.common.ids import ALL_TENANTS, require_id
from outbox_core.engine.model.effect import DEFAULT_TENANT
from outbox_core.events.subscriptions import require_readable
from outbox_core.operations.tasks.model import StoredTask, stored_task
from outbox_core.operations.tasks.pausing import ActivePauses
from outbox_core.operations.tasks.store.search import MongoSearch
from outbox_core.subscriptions.endpoints import endpoint_key
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions, SharedSubscriptions

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.outcomes import RunRecord
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.pauses.scopes import Pause
    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Subscription

_ANSWER = re.compile(r"https?://\S+ answered (\d{3})\b")


class Endpoint(NamedTuple):
    """A webhook's URL, without the parts that may contain a secret."""

    origin: str
    """Its scheme, host and port."""
    key: str
    """The name of its hold, which has a digest of the whole URL."""


class Delivery(NamedTuple):
    """The work of a subscription for one event."""

    work: StoredTask
    """Its ids, state and times."""
    event_type: str
    """The type of its event."""
    status: str
    """The HTTP status or error of its last attempt, or why it was postponed. Otherwise it is empty."""
    duration: timedelta | None
    """How long its last attempt took."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionDetail:
    """One subscription, in one tenant or in all."""

    subscription: Subscription
    endpoint: Endpoint | None
    """None unless it is a webhook."""
    held_until: datetime | None
    """The end of its endpoint's hold, if there is one."""
    pauses: Sequence[Pause]
    """The pauses that keep any of its work waiting."""
    deliveries: Sequence[Delivery] | None
    """The newest first, or None until their index is built. The subscription of a task has calls instead."""


def endpoint_of(subscription: Subscription) -> Endpoint | None:
    """Return a webhook's endpoint. Its vars identify a webhook, because only workers need to load the bot."""
    url = subscription.vars.get("url")
    if not isinstance(url, str) or "secret" not in subscription.vars or subscription.calls_task:
        return None
    return Endpoint(_origin(url) or "an invalid URL", endpoint_key(url))


def _origin(url: str) -> str:
    try:
        parts = urlsplit(url)
        port = f":{parts.port}" if parts.port else ""
    except ValueError:
        return ""
    if not parts.hostname:
        return ""
    host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
    return f"{parts.scheme}://{host}{port}"


def subscription_detail(store: Store, tenant_id: str, sub_id: str, limit: int) -> SubscriptionDetail:
    """Read a subscription and up to `limit` deliveries. Raises SubscriptionNotFoundError or InvalidInputError."""
    require_id(sub_id, "subscription id")
    one_tenant = None if tenant_id == ALL_TENANTS else tenant_id
    subscriptions = (
        store.part(SharedSubscriptions) if one_tenant is None else store.tenant(one_tenant).part(MongoSubscriptions)
    )
    subscription = require_readable(subscriptions.get([sub_id]).get(sub_id), tenant_id, sub_id)
    endpoint = endpoint_of(subscription)
    # A hold applies to all tenants, so any tenant's handle can read it.
    hold = store.tenant(DEFAULT_TENANT).effects.remaining_hold(endpoint.key) if endpoint else None
    now = store.maintenance.now()
    launches = [] if subscription.calls_task else store.part(MongoSearch).recent_launches(sub_id, one_tenant, limit)
    return SubscriptionDetail(
        subscription=subscription,
        endpoint=endpoint,
        held_until=now + hold if hold else None,
        pauses=ActivePauses(store, store.pauses.all()).of_subscription(one_tenant, subscription),
        deliveries=None if launches is None else [_delivery(launch, run, endpoint, now) for launch, run in launches],
    )


def _delivery(launch: StoredEffect, run: RunRecord | None, endpoint: Endpoint | None, now: datetime) -> Delivery:
    work = stored_task(launch, now)
    if run is not None and run.error is None:
        code = run.result.get("status") if endpoint and isinstance(run.result, dict) else None
        status = f"HTTP {code}" if isinstance(code, int) else ""
    else:
        # A failure that was not an attempt, such as an erased event, has no run record.
        error = run.error if run and run.error and not launch.has_failed else launch.last_error
        # The response's body is left out, because error pages often repeat the URL's path.
        answer = _ANSWER.search(error)
        status = f"HTTP {answer[1]}" if answer else error
    event_type = str((launch.event_fields or {}).get("type", ""))
    return Delivery(work, event_type, status, run.finished_at - run.started_at if run else None)
