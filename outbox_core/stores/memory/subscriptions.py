"""A tenant's in-memory subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, require_own
from outbox_core.common.payload import copy_json
from outbox_core.effects.pauses import BOT_MARKS
from outbox_core.errors import SubscriptionNotFoundError
from outbox_core.events.subscriptions import EDITABLE, Subscription, name_of_set, require_readable
from outbox_core.stores.codec.events import (
    encode_horizon,
    encode_subscription,
    readable_subscriptions,
    subscription_or_error,
)
from outbox_core.stores.memory.documents import require_storable, storable_document
from outbox_core.stores.memory.pauses import mark_subscription, pauses_of_tenant

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from outbox_core.effects.pauses import Scope
    from outbox_core.events.model import Horizon
    from outbox_core.stores.memory.database import Document, MemoryDatabase

_SUBSCRIPTIONS = "trigger_subscriptions"
_SETS = "rule_sets"
_VERSIONS = "rule_versions"


class MemorySubscriptions:
    """The SubscriptionStore in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def add(self, subscription: Subscription) -> bool:
        require_own(self._tenant_id, subscription.tenant_id, "a subscription")
        document = require_storable(encode_subscription(subscription), f"subscription {subscription.sub_id}")
        with self._database.lock:
            added = self._database.insert(_SUBSCRIPTIONS, document) is None
            mark_subscription(self._database, subscription)
            return added

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        return [subscription for subscription in self.all(unreadable) if subscription.enabled]

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        documents = self._database.of_tenant(_SUBSCRIPTIONS, self._tenant_id)
        documents.sort(key=lambda document: str(document.get("sub_id")))
        return readable_subscriptions(map(_subscription, documents), unreadable)

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        with self._database.lock:
            found = {sub_id: self._database.get(_SUBSCRIPTIONS, self._key(sub_id)) for sub_id in sub_ids}
        return {sub_id: _subscription(document) for sub_id, document in found.items() if document is not None}

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        with self._database.lock:
            changed = change(require_readable(self.get([sub_id]).get(sub_id), self._tenant_id, sub_id))
            stored = self._database.get(_SUBSCRIPTIONS, self._key(sub_id)) or {}
            document = encode_subscription(changed)
            kept = {name: value for name, value in stored.items() if name not in BOT_MARKS}
            self._database.put(_SUBSCRIPTIONS, storable_document(kept | {name: document[name] for name in EDITABLE}))
            mark_subscription(self._database, changed)
            return require_readable(self.get([sub_id]).get(sub_id), self._tenant_id, sub_id)

    def set_enabled(self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None) -> bool:
        with self._database.lock:
            document = self._database.get(_SUBSCRIPTIONS, self._key(sub_id))
            if document is None:
                raise SubscriptionNotFoundError(f"subscription {sub_id} of {self._tenant_id} does not exist")
            if document.get("enabled", True) is enabled:
                return False
            moved = {} if horizon is None else encode_horizon(horizon)
            self._database.put(_SUBSCRIPTIONS, {**document, "enabled": enabled, **moved})
            return True

    def remember(self, subscriptions: Sequence[Subscription]) -> str:
        name = name_of_set(subscriptions)
        with self._database.lock:
            if not name or self._database.get(_SETS, self._key(name)) is not None:
                return name
            for subscription in subscriptions:
                version = {
                    "_id": self._key(subscription.version),
                    "tenant_id": self._tenant_id,
                    "sub_id": subscription.sub_id,
                    "rule": encode_subscription(subscription),
                }
                self._database.insert(_VERSIONS, storable_document(version))
            versions = [subscription.version for subscription in subscriptions]
            self._database.insert(_SETS, {"_id": self._key(name), "tenant_id": self._tenant_id, "versions": versions})
        return name

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        if not name:
            return []
        with self._database.lock:
            stored = self._database.get(_SETS, self._key(name))
            if stored is None:
                return None
            versions = [self._database.get(_VERSIONS, self._key(version)) for version in stored["versions"]]
        found = readable_subscriptions(_subscription(version["rule"]) for version in versions if version is not None)
        return sorted(found, key=lambda subscription: subscription.sub_id)

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        versions = self._database.of_tenant(_VERSIONS, self._tenant_id)
        return readable_subscriptions(_subscription(one["rule"]) for one in versions if one["sub_id"] == sub_id)

    def pauses(self) -> frozenset[Scope]:
        return pauses_of_tenant(self._database, self._tenant_id)

    def remove(self, sub_id: str) -> bool:
        with self._database.lock:
            return self._database.delete(_SUBSCRIPTIONS, self._key(sub_id))

    def _key(self, sub_id: str) -> str:
        return join_key(self._tenant_id, sub_id)


def _subscription(document: Document) -> Subscription | str:
    # Copied, because a bot may modify `vars`.
    return subscription_or_error(copy_json(document))
