"""Concurrency and rate limits, stored in limiters."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.adapters.mongo.client import LOCAL, TOLERANT
from outbox_core.adapters.mongo.clock import server_now
from outbox_core.adapters.mongo.effects.rows import BY_ID, CLAIM_ORDER, LIVE_STATES
from outbox_core.adapters.mongo.effects.transitions import NOW
from outbox_core.adapters.mongo.errors import translated
from outbox_core.adapters.mongo.inserts import insert_all
from outbox_core.domain.identity import ID_PATTERN, is_id, split_key
from outbox_core.domain.limiter import Limiter
from outbox_core.ports.limiters import ROW_FIELDS

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from pymongo.database import Database

_IS_ID = {"$regex": f"^{ID_PATTERN}\\z"}


class MongoLimiters:
    """Implements ports.limiters.Limiters."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database
        latest = database.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        self._limiters, self._rows = latest["limiters"], latest["trigger_effects"]

    def read(self, key: str) -> Limiter:
        """See the port."""
        with translated():
            found = next(self._limiters.aggregate([{"$match": {"_id": key}}, {"$set": {"now": NOW}}]), None)
        if found is None:
            return Limiter.of(key, {}, server_now(self._database))
        revision = found["revision"] if is_id(found.get("revision")) else {"$not": _IS_ID}
        return Limiter.of(key, {**found, "revision": revision}, found["now"])

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """See the port."""
        ids = [permit.effect_id for permit in limiter.permits]
        query = {"_id": {"$in": ids}, "tenant_id": {"$in": list({split_key(key)[0] for key in ids})}}
        with translated():
            return list(self._rows.find(query, ROW_FIELDS).hint(BY_ID).batch_size(len(ids) + 1)) if ids else []

    def waiting(
        self, limiter: Limiter, queue: str, limit: int, tenant_id: str | None, paused: Collection[str]
    ) -> Sequence[Mapping[str, Any]]:
        """See the port."""
        query = {
            "queue": queue,
            "state": {"$in": LIVE_STATES},
            "not_before": {"$lte": limiter.now},
            "_id": {"$nin": [permit.effect_id for permit in limiter.permits]},
        }
        with translated():
            for after in (limiter.last_tenant, ""):
                if tenant_id is None:
                    later = {**query, "tenant_id": {"$gt": after, "$nin": list(paused), **_IS_ID}}
                    first = self._rows.find_one(later, ["tenant_id"], sort=[("tenant_id", 1)], hint="queued")
                    tenant_id = None if first is None else first["tenant_id"]
            if tenant_id is None:
                return []
            found = self._rows.find({**query, "tenant_id": tenant_id}, ROW_FIELDS).sort(CLAIM_ORDER).hint("queued")
            return list(found.limit(limit).batch_size(limit))

    def replace(self, limiter: Limiter, revision: str) -> bool:
        """See the port."""
        document = limiter.document(revision)
        if limiter.revision is None:
            return not insert_all(self._limiters, [document])
        with translated():
            query = {"_id": limiter.key, "revision": limiter.revision}
            return self._limiters.replace_one(query, document).matched_count == 1
