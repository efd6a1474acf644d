"""Show the match of a subscribed task as the call that it will make."""

from __future__ import annotations

import json
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_id
from outbox_core.events.model import Event, event_argument
from outbox_core.events.subscriptions import Subscription
from outbox_core.operations.tasks.lookup import rows_by_id
from outbox_core.subscriptions.store.group import MongoGroup

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Store


def with_arguments(store: Store, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
    """Give the matches among these effects their arguments, with one read of their events and subscriptions."""
    matches = [row for row in rows if row.is_match and not row.has_message and is_id(row.tenant_id)]
    if not matches:
        return list(rows)
    event_ids: dict[str, set[str]] = defaultdict(set)
    sub_ids: dict[str, set[str]] = defaultdict(set)
    for match in matches:
        event_ids[match.tenant_id].add(match.event_id)
        sub_ids[match.tenant_id].add(match.sub_id)
    stored = store.group(list(event_ids)).part(MongoGroup).launches(event_ids, sub_ids)
    completed = {}
    for match in matches:
        of_tenant = stored[match.tenant_id]
        event = of_tenant.events.get(match.event_id)
        if isinstance(event, Event):
            kwargs = _keywords(of_tenant.subscriptions.get(match.sub_id), event)
            completed[match.effect_id] = match.with_message(json.dumps({"kwargs": kwargs}, default=str))
    return [completed.get(row.effect_id, row) for row in rows]


def _keywords(subscription: Subscription | str | None, event: Event) -> dict[str, Any]:
    """The event is shown even if the task will not receive it, because nothing else tells the matches apart."""
    if not isinstance(subscription, Subscription):
        return {"event": event_argument(event)}
    return {subscription.args_var or "event": event_argument(event), **subscription.vars}


def with_calls(store: Store, rows: Sequence[StoredEffect]) -> list[StoredEffect]:
    """Replace each match that has made its call by that task, if it is stored."""
    call_keys = {row.effect_id: row.call_key for row in rows if row.has_made_call}
    calls = {call.effect_id: call for call in rows_by_id(store, call_keys.values())}
    current = [calls.get(row.call_key, row) if row.has_made_call else row for row in rows]
    return list({row.effect_id: row for row in current}.values())
