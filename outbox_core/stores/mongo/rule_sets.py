"""Subscription history: deduplicated versions, and the sets of versions that journal entries refer to."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from bson import encode
from bson.raw_bson import RawBSONDocument
from pymongo import UpdateOne

from outbox_core.common.ids import join_key
from outbox_core.common.system import SystemClock
from outbox_core.events.subscriptions import VERSION_BYTES
from outbox_core.stores.mongo.documents import decode_leniently, raw
from outbox_core.stores.mongo.effects.rows import BY_ID, prefix_range
from outbox_core.stores.mongo.effects.transitions import NOW
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.events.subscriptions import Subscription

_MOST_KNOWN = 10_000
_AT_ONCE = 1_000
_KNOWN_FOR = timedelta(hours=12)
"""A process that uses a set renews its `used_at` this often."""

_USED = {"$currentDate": {"used_at": True}}
_clock = SystemClock()


class RuleSets:
    """Access to rule_sets and rule_versions, with a cache of what this process has already stored.

    A set lists its versions in one binary value, 12 bytes each. Changing one of 10,000 subscriptions costs 120 KB.
    """

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._sets = database["rule_sets"]
        self._versions = database["rule_versions"]
        self._known: dict[str, float] = {}

    def keep(
        self,
        tenant_id: str,
        name: str,
        rules: Mapping[str, tuple[str, Subscription]],
        to_document: Callable[[Subscription], dict[str, Any]],
    ) -> None:
        """Store the missing versions, then the set. Idempotent and safe to call concurrently."""
        key = join_key(tenant_id, name)
        now = _clock.monotonic()
        if now < self._known.get(key, now):
            return
        with translated():
            found = self._sets.update_one({"_id": key, "pruned": None}, _USED).matched_count
        if not found:
            self._keep_versions(tenant_id, rules, to_document)
            versions = b"".join(map(bytes.fromhex, sorted(rules)))
            update = {"$set": {"tenant_id": tenant_id, "versions": versions}, "$unset": {"pruned": ""}, **_USED}
            with translated():
                self._sets.update_one({"_id": key}, update, upsert=True)
        if len(self._known) >= _MOST_KNOWN:
            self._known.pop(next(iter(self._known)), None)
        self._known[key] = now + _KNOWN_FOR.total_seconds()

    def _keep_versions(
        self,
        tenant_id: str,
        rules: Mapping[str, tuple[str, Subscription]],
        to_document: Callable[[Subscription], dict[str, Any]],
    ) -> None:
        keys = {join_key(tenant_id, version): version for version in rules}
        with translated():
            query = {"_id": {"$in": list(keys)}, "tenant_id": tenant_id}
            # Renew them before the check, so that `prune` cannot delete one that is found.
            self._versions.update_many({**query, **_unused_for(_KNOWN_FOR)}, _USED, hint=BY_ID)
            there = {document["_id"] for document in self._versions.find(query, {"_id": 1}).batch_size(len(keys) + 1)}
        missing = [(key, *rules[version]) for key, version in keys.items() if key not in there]
        for start in range(0, len(missing), _AT_ONCE):
            writes = [
                UpdateOne(
                    {"_id": key},
                    {"$setOnInsert": {"tenant_id": tenant_id, "sub_id": sub_id, "rule": to_document(rule)}, **_USED},
                    upsert=True,
                )
                for key, sub_id, rule in missing[start : start + _AT_ONCE]
            ]
            with translated():
                self._versions.bulk_write(writes, ordered=False)

    def read(self, tenant_id: str, name: str) -> Mapping[str, RawBSONDocument] | None:
        """Return a set's raw subscriptions by version, or None if the set does not exist."""
        with translated():
            found = self._sets.find_one({"_id": join_key(tenant_id, name), "tenant_id": tenant_id})
        if found is None:
            return None
        packed = found.get("versions")
        if not isinstance(packed, bytes):
            return None
        versions = _unpacked(packed)
        rules: dict[str, RawBSONDocument] = {}
        for start in range(0, len(versions), _AT_ONCE):
            keys = [join_key(tenant_id, version) for version in versions[start : start + _AT_ONCE]]
            with translated():
                query = {"_id": {"$in": keys}, "tenant_id": tenant_id}
                for document in raw(self._versions).find(query).batch_size(len(keys) + 1):
                    kept = decode_leniently(document)
                    if isinstance(rule := kept.get("rule"), dict):
                        rules[kept["_id"].rpartition("|")[2]] = RawBSONDocument(encode(rule))
        return rules

    def prune(self, tenant_id: str, unused_since: datetime, limit: int) -> bool:
        """Delete up to `limit` unused sets, and the versions that only they have. Returns whether more may remain.

        Sets are marked first, so that `keep` stores the versions again if one is reused meanwhile or after a crash.
        """
        own, cutoff = prefix_range(join_key(tenant_id, "")), unused_since - 2 * _KNOWN_FOR
        old = {"used_at": {"$lt": cutoff}}
        self._sets.update_many({**own, "used_at": None}, _USED)  # Release 0.1.0 did not record it.
        unused = list(self._sets.find({**own, **old}).limit(limit))
        if not unused:
            return False
        chosen = {"_id": {"$in": [one["_id"] for one in unused]}, **old}
        self._sets.update_many(chosen, {"$set": {"pruned": True}})
        versions = {version for one in unused for version in _unpacked(one.get("versions"))}
        for kept in self._sets.find({**own, "pruned": None}):
            versions.difference_update(_unpacked(kept.get("versions")))
        keys = [join_key(tenant_id, version) for version in versions]
        for start in range(0, len(keys), _AT_ONCE):
            self._versions.delete_many({"_id": {"$in": keys[start : start + _AT_ONCE]}, **_unused_for(2 * _KNOWN_FOR)})
        return self._sets.delete_many(chosen).deleted_count == limit

    def versions(self, tenant_id: str, sub_id: str) -> Sequence[RawBSONDocument]:
        """Return all recorded versions of a subscription as raw documents."""
        query = {"tenant_id": tenant_id, "sub_id": sub_id}
        with translated():
            found = [decode_leniently(one) for one in raw(self._versions).find(query).batch_size(_AT_ONCE)]
        return [RawBSONDocument(encode(kept["rule"])) for kept in found if isinstance(kept.get("rule"), dict)]


def _unused_for(age: timedelta) -> dict[str, Any]:
    """Match a `used_at` that is older, or missing."""
    return {"$expr": {"$lt": ["$used_at", {"$subtract": [NOW, age // timedelta(milliseconds=1)]}]}}


def _unpacked(packed: object) -> list[str]:
    return packed.hex(" ", -VERSION_BYTES).split() if isinstance(packed, bytes) else []
