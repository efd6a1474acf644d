"""A tenant's subscriptions in MongoDB, and their history."""

from __future__ import annotations

from datetime import datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from bson import encode
from bson.raw_bson import RawBSONDocument
from pymongo import UpdateOne

from outbox_core.common.ids import ALL_TENANTS, join_key, require_own
from outbox_core.engine.mongo.decoding import document_id, prefix_range, why_invalid
from outbox_core.engine.mongo.documents import decode, decode_leniently, raw
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.pauses.scopes import BOT_MARKS
from outbox_core.engine.store.store import Tenant
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.errors import InvalidInputError, SubscriptionNotFoundError
from outbox_core.events.store.codec import (
    encode_horizon,
    encode_subscription,
    readable_subscriptions,
    subscription_or_error,
)
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.subscriptions import (
    EDITABLE,
    VERSION_BYTES,
    CatchUp,
    Subscription,
    by_id,
    name_of_set,
    require_readable,
    with_all_tenants,
)
from outbox_core.subscriptions.store.endpoints import EndpointQueries

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence
    from datetime import datetime

    from pymongo.client_session import ClientSession

    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Store
    from outbox_core.events.model import Horizon
    from outbox_core.events.subscriptions import Subscription

_READ_AT_ONCE = 2_000
_MAX_CACHED_SUBSCRIPTIONS = 4_096
_MAX_CACHED_BYTES = 4_096
"""Decode cache limits: number of subscriptions, and bytes per subscription. About 6 MB at typical sizes."""

_MAX_CACHED_SETS = 10_000
_VERSIONS_AT_ONCE = 1_000
_RENEW_EVERY = timedelta(hours=12)
"""A process that uses a set renews its `used_at` this often."""

_USED = {"$currentDate": {"used_at": True}}


class MongoSubscriptions(EndpointQueries):
    """A tenant's subscriptions. Every call may raise TransientError. Reads return majority-committed data."""

    def __init__(self, tenant: Tenant) -> None:
        super().__init__(tenant)
        self._owners = {"tenant_id": {"$in": [tenant.tenant_id, ALL_TENANTS]}}
        self._pauses = tenant.store.part(MongoPauses)
        self._subscriptions = tenant.database["trigger_subscriptions"]
        self._history = tenant.store.part(SubscriptionHistory)

    def add(self, subscription: Subscription) -> bool:
        """Store a subscription durably on a majority. Return False, changing nothing, if its id exists.

        It starts paused if its id or bot has an active pause.
        """
        require_own(self._tenant, subscription.tenant_id, "a subscription")
        rejection = self._pauses.insert(subscription, encode_subscription(subscription))
        if rejection is not None and rejection.code != DUPLICATE_KEY:
            raise InvalidInputError(f"subscription {subscription.sub_id} cannot be stored: {rejection.reason}")
        # An earlier attempt may have crashed before setting the markers.
        self._pauses.mark(subscription)
        return rejection is None

    def enabled(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return all enabled subscriptions, including the declared ones, never from a cache.

        Undecodable ones are omitted, so they match nothing, and their errors are passed to `unreadable`.
        """
        found = self._find({**self._owners, "enabled": {"$ne": False}})
        enabled = [one for one in readable_subscriptions(map(decode_subscription, found), unreadable) if one.enabled]
        own = [one for one in enabled if not one.for_all_tenants]
        return with_all_tenants(own, (one for one in enabled if one.for_all_tenants))

    def all(self, unreadable: Callable[[str], object] | None = None) -> Sequence[Subscription]:
        """Return the tenant's own decodable subscriptions in id order, passing decoding errors to `unreadable`."""
        return readable_subscriptions(map(decode_subscription, self._find({})), unreadable)

    def get(self, sub_ids: Iterable[str]) -> Mapping[str, Subscription | str]:
        """Return own or declared subscriptions by id. Missing ones are omitted; undecodable ones map to their error."""
        found = self._find({**self._owners, "sub_id": {"$in": list(sub_ids)}})
        return by_id((str(decode_leniently(one).get("sub_id")), _decode_uncached(one)) for one in found)

    def update(self, sub_id: str, change: Callable[[Subscription], Subscription]) -> Subscription:
        """Atomically store the EDITABLE fields of `change(current)` and return the result. `change` may run twice.

        The pauses of a new bot replace those of the old one. Raises SubscriptionNotFoundError, or InvalidInputError
        if the stored subscription cannot be decoded.
        """
        query = {"tenant_id": self._tenant, "sub_id": sub_id}

        def write(session: ClientSession | None) -> Subscription:
            found = raw(self._subscriptions).find_one(query, session=session)
            current = None if found is None else _decode_uncached(found)
            changed = change(require_readable(current, self._tenant, sub_id))
            document = encode_subscription(changed)
            fields = {name: document[name] for name in (*EDITABLE, "route")}
            update = {"$set": fields, "$unset": dict.fromkeys(BOT_MARKS, "")}
            self._subscriptions.update_one(query, update, session=session)
            return changed

        self._pauses.rewrite(write)
        return require_readable(self.get([sub_id]).get(sub_id), self._tenant, sub_id)

    def set_enabled(
        self, sub_id: str, *, enabled: bool, horizon: Horizon | None = None, since: datetime | None = None
    ) -> bool:
        """Enable (with a new horizon) or disable a subscription. Return whether it changed.

        A shared one starts at the time `since` instead. An already enabled subscription keeps its start.
        Raises SubscriptionNotFoundError.
        """
        changed: dict[str, Any] = {"enabled": enabled}
        if horizon is not None:
            changed |= encode_horizon(horizon)
        if since is not None:
            changed |= {"created_at": since, "catch_up": CatchUp.NONE.value}
        query = {"tenant_id": self._tenant, "sub_id": sub_id}
        # A subscription without the field is enabled.
        other: Any = False if enabled else {"$ne": False}
        with translated():
            written = self._subscriptions.update_one({**query, "enabled": other}, {"$set": changed})
            if written.matched_count:
                return True
            if self._subscriptions.find_one(query, {"_id": 1}) is None:
                raise SubscriptionNotFoundError(f"tenant {self._tenant} has no subscription {sub_id!r}")
        return False

    def remember(self, subscriptions: Sequence[Subscription]) -> str:
        """Store a snapshot of these subscriptions for the life of the journal, and return the set's name.

        Names are deterministic, and "" is the empty set. Repeating a set in the same process costs nothing. Pass the
        subscriptions as read, each with its `version`.
        """
        name = name_of_set(subscriptions)
        if name:
            is_shared = all(one.for_all_tenants for one in subscriptions)
            self._history.keep(ALL_TENANTS if is_shared else self._tenant, name, subscriptions)
        return name

    def remembered(self, name: str) -> Sequence[Subscription] | None:
        """Return a stored subscription set in id order, or None if it is missing."""
        own = self._history.read(self._tenant, name) if name else []
        return self._history.read(ALL_TENANTS, name) if own is None else own

    def versions(self, sub_id: str) -> Sequence[Subscription]:
        """Return all stored versions of a subscription, omitting undecodable ones."""
        return self._history.versions(self._tenant, sub_id)

    def pause(self, scope: Scope, request: OperatorRequest) -> bool:
        """Like `MongoPauses.pause`, for a subscription of this tenant or of all tenants."""
        if scope.tenant_id != ALL_TENANTS:
            require_own(self._tenant, scope.tenant_id, "a pause")
        return self._pauses.pause(scope, request)

    def remove(self, sub_id: str) -> bool:
        """Delete a subscription and return whether it existed."""
        with translated():
            return self._subscriptions.delete_one({"tenant_id": self._tenant, "sub_id": sub_id}).deleted_count == 1

    def _find(self, query: dict[str, Any]) -> list[RawBSONDocument]:
        with translated():
            found = raw(self._subscriptions).find({"tenant_id": self._tenant, **query})
            return list(found.sort("sub_id", 1).batch_size(_READ_AT_ONCE))


class SharedSubscriptions(MongoSubscriptions):
    """The subscriptions under the tenant ALL_TENANTS. Change the declared ones only through `MongoDeclarations`."""

    def __init__(self, store: Store) -> None:
        super().__init__(Tenant(store, ALL_TENANTS))


def decode_subscription(document: RawBSONDocument) -> Subscription | str:
    """Return the subscription, which may be shared with other callers, or why it cannot be read."""
    return _decode_cached(document.raw) if len(document.raw) <= _MAX_CACHED_BYTES else _decode_uncached(document)


@lru_cache(maxsize=_MAX_CACHED_SUBSCRIPTIONS)
def _decode_cached(stored: bytes) -> Subscription | str:
    """Decode a subscription with caching. The drain reads all subscriptions for each batch, and few change.

    The cache key is the whole document, so the result is never stale.
    """
    return _decode_uncached(RawBSONDocument(stored))


def _decode_uncached(document: RawBSONDocument) -> Subscription | str:
    try:
        fields = decode(document)
    except ValueError as error:
        return f"{document_id(decode_leniently(document))}: {why_invalid(error)}"
    return subscription_or_error(fields)


class SubscriptionHistory:
    """Past versions of subscriptions (rule_versions), and the sets of them that journal entries name (rule_sets).

    A set lists its versions in one binary value, 12 bytes each. Changing one of 10,000 subscriptions costs 120 KB.
    """

    def __init__(self, store: Store) -> None:
        self._clock = store.clock
        self._sets = store.database["rule_sets"]
        self._versions = store.database["rule_versions"]
        self._renew_at: dict[str, float] = {}

    def keep(self, tenant_id: str, name: str, subscriptions: Sequence[Subscription]) -> None:
        """Store the missing versions, then the set. Idempotent and safe to call concurrently."""
        key = join_key(tenant_id, name)
        now = self._clock.monotonic()
        if now < self._renew_at.get(key, now):
            return
        with translated():
            found = self._sets.update_one({"_id": key, "pruned": None}, _USED).matched_count
        if not found:
            self._keep_versions(tenant_id, subscriptions)
            distinct = {subscription.version for subscription in subscriptions}
            versions = b"".join(map(bytes.fromhex, sorted(distinct)))
            update = {"$set": {"tenant_id": tenant_id, "versions": versions}, "$unset": {"pruned": ""}, **_USED}
            with translated():
                self._sets.update_one({"_id": key}, update, upsert=True)
        if len(self._renew_at) >= _MAX_CACHED_SETS:
            self._renew_at.pop(next(iter(self._renew_at)), None)
        self._renew_at[key] = now + _RENEW_EVERY.total_seconds()

    def _keep_versions(self, tenant_id: str, subscriptions: Sequence[Subscription]) -> None:
        by_key = {join_key(tenant_id, subscription.version): subscription for subscription in subscriptions}
        query = {"_id": {"$in": list(by_key)}, "tenant_id": tenant_id}
        with translated():
            # Renew them before the check, so that `prune` cannot delete one that is found.
            self._versions.update_many({**query, **_unused_for(_RENEW_EVERY)}, _USED, hint=BY_ID)
            found = self._versions.find(query, {"_id": 1}).batch_size(len(by_key) + 1)
            stored = {document["_id"] for document in found}
            missing = [key for key in by_key if key not in stored]
            for start in range(0, len(missing), _VERSIONS_AT_ONCE):
                writes = [
                    _insert_version(tenant_id, key, by_key[key]) for key in missing[start : start + _VERSIONS_AT_ONCE]
                ]
                self._versions.bulk_write(writes, ordered=False)

    def read(self, tenant_id: str, name: str) -> list[Subscription] | None:
        """Return a set's readable subscriptions in id order, or None if the set does not exist."""
        with translated():
            found = self._sets.find_one({"_id": join_key(tenant_id, name), "tenant_id": tenant_id})
        if found is None or not isinstance(found.get("versions"), bytes):
            return None
        all_keys = [join_key(tenant_id, version) for version in _unpacked(found["versions"])]
        subscriptions = []
        for start in range(0, len(all_keys), _VERSIONS_AT_ONCE):
            keys = all_keys[start : start + _VERSIONS_AT_ONCE]
            subscriptions += self._find_versions({"_id": {"$in": keys}, "tenant_id": tenant_id}, len(keys) + 1)
        return sorted(subscriptions, key=lambda subscription: subscription.sub_id)

    def prune(self, tenant_id: str, unused_since: datetime, limit: int) -> bool:
        """Delete up to `limit` unused sets, and the versions that only they have. Returns whether more may remain.

        Sets are marked first, so that `keep` stores the versions again if one is reused meanwhile or after a crash.
        """
        own = prefix_range(join_key(tenant_id, ""))
        old = {"used_at": {"$lt": unused_since - 2 * _RENEW_EVERY}}
        self._sets.update_many({**own, "used_at": None}, _USED)  # A set without the field ages from now.
        unused = list(self._sets.find({**own, **old}).limit(limit))
        if not unused:
            return False
        chosen = {"_id": {"$in": [one["_id"] for one in unused]}, **old}
        self._sets.update_many(chosen, {"$set": {"pruned": True}})
        versions = {version for one in unused for version in _unpacked(one.get("versions"))}
        for kept in self._sets.find({**own, "pruned": None}):
            versions.difference_update(_unpacked(kept.get("versions")))
        keys = [join_key(tenant_id, version) for version in versions]
        for start in range(0, len(keys), _VERSIONS_AT_ONCE):
            self._versions.delete_many(
                {"_id": {"$in": keys[start : start + _VERSIONS_AT_ONCE]}, **_unused_for(2 * _RENEW_EVERY)}
            )
        return self._sets.delete_many(chosen).deleted_count == limit

    def versions(self, tenant_id: str, sub_id: str) -> list[Subscription]:
        """Return the readable recorded versions of a subscription."""
        return self._find_versions(
            {"tenant_id": {"$in": [tenant_id, ALL_TENANTS]}, "sub_id": sub_id}, _VERSIONS_AT_ONCE
        )

    def _find_versions(self, query: Mapping[str, Any], batch_size: int) -> list[Subscription]:
        with translated():
            found = raw(self._versions).find(query).batch_size(batch_size)
            recorded = [decode_leniently(document).get("rule") for document in found]
        # Encoded again, because lenient decoding leaves dates as numbers.
        documents = [RawBSONDocument(encode(fields)) for fields in recorded if isinstance(fields, dict)]
        return readable_subscriptions(map(_decode_uncached, documents))


def _insert_version(tenant_id: str, key: str, subscription: Subscription) -> UpdateOne:
    fields = {"tenant_id": tenant_id, "sub_id": subscription.sub_id, "rule": encode_subscription(subscription)}
    return UpdateOne({"_id": key}, {"$setOnInsert": fields, **_USED}, upsert=True)


def _unused_for(age: timedelta) -> dict[str, Any]:
    """Match a `used_at` that is older, or missing."""
    return {"$expr": {"$lt": ["$used_at", {"$subtract": [NOW, age // timedelta(milliseconds=1)]}]}}


def _unpacked(packed: object) -> list[str]:
    return packed.hex(" ", -VERSION_BYTES).split() if isinstance(packed, bytes) else []
