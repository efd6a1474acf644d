"""Declared subscriptions, which are stored under the tenant ALL_TENANTS, and the routes of subscribed tasks."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import ALL_TENANTS, is_id
from outbox_core.common.payload import stored_text
from outbox_core.engine.model.workers import Service
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.inserts import write_unless_duplicate
from outbox_core.events.store.codec import encode_subscription, subscription_or_error
from outbox_core.events.store.model import Declaration, DeclarationState
from outbox_core.events.subscriptions import Subscription

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.engine.store.store import Store
    from outbox_core.events.subscriptions import Route


class MongoDeclarations:
    """What the code of tasks decides about subscriptions. Every call may raise TransientError."""

    def __init__(self, store: Store) -> None:
        self._subscriptions = store.database.get_collection("trigger_subscriptions", codec_options=TOLERANT)

    def all(self) -> Mapping[str, Declaration]:
        """Return the readable declarations, in order of id."""
        with translated():
            documents = list(self._subscriptions.find({"tenant_id": ALL_TENANTS}).sort("sub_id", 1))
        found = {}
        for one in documents:
            if isinstance(subscription := subscription_or_error(one), Subscription):
                with suppress(KeyError, TypeError, ValueError):
                    state = DeclarationState(one["state"])
                    is_task_deleted = one.get("is_task_deleted") is True
                    stored_service = dict(one.get("service") or {})
                    service = Service(*(stored_text(stored_service, name) for name in Service._fields))
                    declaration = Declaration(subscription, state, is_task_deleted, int(one["rev"]), service)
                    found[subscription.sub_id] = declaration
        return found

    def put(self, declaration: Declaration) -> bool:
        """Store a declaration with its next revision. Returns False if another process has changed it first."""
        fields = encode_subscription(declaration.subscription)
        fields["enabled"] = declaration.state is DeclarationState.ACTIVE
        fields |= {"state": declaration.state.value, "is_task_deleted": declaration.is_task_deleted}
        fields["service"] = declaration.service._asdict()
        fields["rev"] = declaration.rev + 1
        query = {"_id": fields.pop("_id"), "tenant_id": ALL_TENANTS, "rev": declaration.rev}
        return not write_unless_duplicate(self._subscriptions, [UpdateOne(query, {"$set": fields}, upsert=True)])

    def summary(self) -> object:
        """Return a small value that changes when a subscription is added, declared again or loses its route."""
        counts = {"all": {"$sum": 1}, "routed": {"$sum": {"$cond": ["$route", 1, 0]}}, "revisions": {"$sum": "$rev"}}
        stages: list[dict[str, Any]] = [
            {"$match": {"bot_id": {"$gt": ""}}},
            {"$group": {"_id": None, "newest": {"$max": "$created_at"}, **counts}},
        ]
        with translated():
            return list(self._subscriptions.aggregate(stages))

    def targets(self) -> frozenset[str]:
        """Return the bots and tasks that any subscription names."""
        with translated():
            return frozenset(filter(is_id, self._subscriptions.distinct("bot_id", {"bot_id": {"$gt": ""}})))

    def tenant_using(self, sub_id: str) -> str | None:
        """Return any tenant that has its own subscription with this id, even a disabled one."""
        query = {"tenant_id": {"$gt": "", "$ne": ALL_TENANTS}, "sub_id": sub_id}
        with translated():
            found = self._subscriptions.find_one(query, ["tenant_id"], hint="by_sub_id")
        return None if found is None else str(found["tenant_id"])

    def set_routes(self, routes: Mapping[str, Route]) -> None:
        """Store each task's route in all the subscriptions that name it."""
        writes = []
        for bot_id, route in routes.items():
            stored = route._asdict()
            writes.append(UpdateMany({"bot_id": bot_id, "route": {"$ne": stored}}, {"$set": {"route": stored}}))
        if writes:
            with translated():
                self._subscriptions.bulk_write(writes, ordered=False)
