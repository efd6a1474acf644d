"""Subscription history: deduplicated versions, and the sets of versions that journal entries refer to."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from bson import encode
from bson.raw_bson import RawBSONDocument

from outbox_core.adapters.mongo.documents import decode_leniently, raw
from outbox_core.adapters.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.adapters.mongo.inserts import insert_all
from outbox_core.domain.errors import TransientError
from outbox_core.domain.identity import join_key
from outbox_core.domain.subscription import VERSION_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.domain.subscription import Subscription

_MOST_KNOWN = 10_000
_AT_ONCE = 1_000


class RuleSets:
    """Access to rule_sets and rule_versions, with a cache of what this process has already stored.

    A set lists its versions in one binary value, 12 bytes each. Changing one of 10,000 subscriptions costs 120 KB.
    """

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._sets = database["rule_sets"]
        self._versions = database["rule_versions"]
        self._known: dict[str, None] = {}

    def keep(
        self,
        tenant_id: str,
        name: str,
        rules: Mapping[str, tuple[str, Subscription]],
        to_document: Callable[[Subscription], dict[str, Any]],
    ) -> None:
        """Store the missing versions, then the set. Idempotent and safe to call concurrently."""
        key = join_key(tenant_id, name)
        if key in self._known:
            return
        with translated():
            found = self._sets.find_one({"_id": key}, {"_id": 1})
        if found is None:
            self._keep_versions(tenant_id, rules, to_document)
            versions = b"".join(map(bytes.fromhex, sorted(rules)))
            _insert(self._sets, [{"_id": key, "tenant_id": tenant_id, "versions": versions}])
        if len(self._known) >= _MOST_KNOWN:
            self._known.pop(next(iter(self._known)), None)
        self._known[key] = None

    def _keep_versions(
        self,
        tenant_id: str,
        rules: Mapping[str, tuple[str, Subscription]],
        to_document: Callable[[Subscription], dict[str, Any]],
    ) -> None:
        keys = {join_key(tenant_id, version): version for version in rules}
        with translated():
            query = {"_id": {"$in": list(keys)}, "tenant_id": tenant_id}
            there = {document["_id"] for document in self._versions.find(query, {"_id": 1}).batch_size(len(keys) + 1)}
        missing = [(key, *rules[version]) for key, version in keys.items() if key not in there]
        for start in range(0, len(missing), _AT_ONCE):
            documents = [
                {"_id": key, "tenant_id": tenant_id, "sub_id": sub_id, "rule": to_document(rule)}
                for key, sub_id, rule in missing[start : start + _AT_ONCE]
            ]
            _insert(self._versions, documents)

    def read(self, tenant_id: str, name: str) -> Mapping[str, RawBSONDocument] | None:
        """Return a set's raw subscriptions by version, or None if the set does not exist."""
        with translated():
            found = self._sets.find_one({"_id": join_key(tenant_id, name), "tenant_id": tenant_id})
        if found is None:
            return None
        packed = found.get("versions")
        if not isinstance(packed, bytes):
            return None
        versions = [packed[start : start + VERSION_BYTES].hex() for start in range(0, len(packed), VERSION_BYTES)]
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

    def versions(self, tenant_id: str, sub_id: str) -> Sequence[RawBSONDocument]:
        """Return all recorded versions of a subscription as raw documents."""
        query = {"tenant_id": tenant_id, "sub_id": sub_id}
        with translated():
            found = [decode_leniently(one) for one in raw(self._versions).find(query).batch_size(_AT_ONCE)]
        return [RawBSONDocument(encode(kept["rule"])) for kept in found if isinstance(kept.get("rule"), dict)]


def _insert(collection: Collection[dict[str, Any]], documents: list[dict[str, Any]]) -> None:
    refused = [one for one in insert_all(collection, documents) if one.code != DUPLICATE_KEY]
    if refused:
        raise TransientError(f"{collection.name} rejected a document: {refused[0].reason}")
