"""The deliveries that wait for a webhook's endpoint."""

from __future__ import annotations

import re
from collections import defaultdict
from datetime import timedelta
from functools import cached_property
from itertools import islice
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.limits.store.limiters_codec import LIMITERS
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, LAST_FIRST, STATE_INDEX
from outbox_core.engine.pauses.store.pauses_mongo import ACTIVE, PAUSES, scopes_for_tenant, scopes_of
from outbox_core.engine.store.transitions_codec import DUE, FIRST_DATE, NOW
from outbox_core.errors import RetryLater

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from pymongo.collection import Collection

    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.store.model import Backlog

_SEARCHED = 10_000


class EndpointQueries:
    """The methods of `MongoSubscriptions` for the deliveries of webhooks."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._database = tenant.database

    @cached_property
    def _effects(self) -> Collection[dict[str, Any]]:
        return self._database.get_collection("trigger_effects", codec_options=TOLERANT)

    def pauses_and_hold(self, endpoint_key: str) -> tuple[frozenset[Scope], timedelta]:
        """Return `Tenant.pauses`, and how much longer an endpoint is held, or zero.

        It is one read. Like every read of a limiter, it sees the latest writes.
        """
        hold = [{"$match": {"_id": endpoint_key}}, {"$project": {"held_until": 1, "now": NOW}}]
        pipeline: list[dict[str, Any]] = [
            {"$match": ACTIVE},
            {"$project": {"_id": 1}},
            {"$unionWith": {"coll": LIMITERS, "pipeline": hold}},
        ]
        pauses = self._database.with_options(codec_options=TOLERANT, read_concern=LOCAL)[PAUSES]
        with translated():
            found = list(pauses.aggregate(pipeline, hint="_id_", batchSize=MAX_COMMAND_ROWS))
        limiter: dict[str, Any] = next((one for one in found if "now" in one), {})
        held_until = stored_time(limiter, "held_until")
        remaining = max(held_until - limiter["now"], timedelta(0)) if held_until else timedelta(0)
        return scopes_for_tenant(scopes_of([one for one in found if one is not limiter]), self._tenant), remaining

    def due_deliveries(self, backlog: Backlog, senders: Sequence[str]) -> Mapping[str, Sequence[str]]:
        """Return the ids of these bots' launches by subscription, oldest first. It reads the backlog's last 10,000."""
        query = {
            "queue": backlog.queue or None,
            "tenant_id": self._tenant,
            "state": State.PENDING.value,
            "rank": backlog.rank,
            "not_before": {"$gte": FIRST_DATE, "$lte": estimated_now(self._database)},
        }
        last = self._effects.find(query, ["bot_id", "sub_id"], hint="queued", sort=LAST_FIRST, limit=_SEARCHED)
        with translated():
            found = list(last.batch_size(_SEARCHED))
        by_subscription = defaultdict(list)
        for effect in reversed(found):
            if effect.get("bot_id") in senders:
                by_subscription[stored_text(effect, "sub_id")].append(effect["_id"])
        return by_subscription

    def advance_deliveries(self, effect_ids: Sequence[str], before: datetime) -> None:
        """Give these launches increasing due times just before `before`, if they are still pending and due."""
        query = {"tenant_id": self._tenant, "state": State.PENDING.value, **DUE}
        writes = [
            UpdateOne(
                {"_id": one, **query}, {"$set": {"not_before": before - timedelta(milliseconds=place)}}, hint=BY_ID
            )
            for place, one in enumerate(reversed(effect_ids), start=1)
        ]
        with translated():
            self._effects.bulk_write(writes, ordered=False)

    def release_deliveries(self, sub_id: str) -> None:
        """Move a subscription's deliveries out of the stored queues of endpoints, and make the postponed ones due.

        For a shared subscription, this covers all tenants. Claimed deliveries are left alone.
        """
        tenants = {"$gt": ""} if self._tenant == ALL_TENANTS else self._tenant
        for state in (State.FAILED, State.PAUSED, State.PENDING):
            query = {"tenant_id": tenants, "state": state.value, "sub_id": sub_id}
            with translated():
                found = self._effects.find(
                    query, ["tenant_id", "state", "queue", "error_class"], hint=STATE_INDEX[state]
                )
                writes = filter(None, map(_release, found.batch_size(MAX_COMMAND_ROWS)))
                while page := list(islice(writes, MAX_COMMAND_ROWS)):
                    self._effects.bulk_write(page, ordered=False)

    def free_ordering_keys(self, sub_id: str) -> None:
        """Take their keys from a removed webhook's deliveries, which would block those of a new one with its id.

        A webhook's keys begin with its `key_scope`.
        """
        query = {
            "tenant_id": {"$gt": ""} if self._tenant == ALL_TENANTS else self._tenant,
            "ordering_key": {"$regex": f"^[^|]*#{re.escape(sub_id)}\\|"},
            "key_held": True,
            "sub_id": sub_id,
        }
        update = {"$set": {"key_changed": True}, "$unset": {"key_held": ""}}
        with translated():
            self._effects.update_many(query, update, hint="key_held")


def _release(delivery: dict[str, Any]) -> UpdateOne | None:
    """Return the write that a delivery needs, if any. It applies only if the fields that were read are unchanged."""
    fields: dict[str, Any] = {}
    queue = stored_text(delivery, "queue")
    if StoredQueue.parse(queue).endpoint:
        fields["queue"] = {"$literal": str(StoredQueue.parse(queue).shared) or None}
    if stored_text(delivery, "error_class") == RetryLater.__name__:
        fields["not_before"] = {"$min": ["$not_before", NOW]}
        fields["refusals"] = "$$REMOVE"
    return UpdateOne(delivery, [{"$set": fields}], hint=BY_ID) if fields else None
