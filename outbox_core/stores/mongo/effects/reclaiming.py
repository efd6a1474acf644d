"""Reclaiming the effects whose leases have expired, on MongoDB."""

from __future__ import annotations

from contextlib import suppress

import pymongo

from outbox_core.common.limits import CLAIM_WRITE_TIME, MAX_STOPPED_WORKERS
from outbox_core.effects import states
from outbox_core.effects.outcomes import TransitionValues
from outbox_core.errors import TransientError
from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.effects import ids_of
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.effects.base import EffectCollections
from outbox_core.stores.mongo.errors import translated

_LOCK_WAIT_S = 0.25


class Reclaiming(EffectCollections):
    """Reclaims effects, and remembers the workers that were asked to stop."""

    def reclaim(self, *, except_worker: str = "") -> int:
        query = self._expired_filter(except_worker)
        limit = self._limits.claim_batch
        ids = ids_of(self._find(EFFECTS, query, ["_id"], hint="live", limit=limit, batch_size=limit + 1))
        if not ids:
            return 0
        values = TransitionValues(stopped_workers=self._stopped_workers())
        with suppress(TransientError), pymongo.timeout(CLAIM_WRITE_TIME.total_seconds()):
            return self._move(states.RECLAIM, ids, values)
        # The open transaction of a killed worker can lock one effect for a minute. The others must not wait for it.
        reclaimed = 0
        for effect_id in ids:
            with suppress(TransientError), pymongo.timeout(_LOCK_WAIT_S):
                reclaimed += self._move(states.RECLAIM, [effect_id], values)
        return reclaimed

    def _stopped_workers(self) -> tuple[str, ...]:
        tenants = self._database.get_collection("tenant_slots", codec_options=TOLERANT)
        with translated():
            found = tenants.find_one({"_id": self._tenant}, ["stopped_workers"]) or {}
        workers = found.get("stopped_workers")
        return tuple(map(str, workers)) if isinstance(workers, list) else ()

    def mark_shutdown(self, worker: str) -> None:
        earlier = {"$cond": [{"$isArray": "$stopped_workers"}, "$stopped_workers", []]}
        workers = {"$slice": [{"$concatArrays": [earlier, [{"$literal": worker}]]}, -MAX_STOPPED_WORKERS]}
        update = [{"$set": {"tenant_id": {"$literal": self._tenant}, "stopped_workers": workers}}]
        with translated():
            self._database["tenant_slots"].update_one({"_id": self._tenant}, update, upsert=True)
