"""Claiming due effects, renewing their leases, and releasing or reclaiming them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import bson
import pymongo
from bson.raw_bson import RawBSONDocument
from pymongo.read_concern import ReadConcern

from outbox_core.common.limits import CLAIM_ARRIVAL, CLAIM_WRITE_TIME, MAX_STOPPED_WORKERS
from outbox_core.effects import states as lifecycle
from outbox_core.effects.model import MALFORMED_ROW, SUSPECT_ATTEMPTS, Claim, Effect
from outbox_core.effects.order import candidate_limit, select_candidates
from outbox_core.effects.outcomes import TransitionValues, bounded
from outbox_core.effects.states import State
from outbox_core.errors import AccessDeniedError, TransientError
from outbox_core.stores.codec.base import why_invalid
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.documents import decode, decode_leniently, raw
from outbox_core.stores.mongo.effects.documents import decode_effect
from outbox_core.stores.mongo.effects.rows import BY_ID, CLAIM_ORDER, EPOCH, LIVE_STATES, EffectRows
from outbox_core.stores.mongo.effects.transitions import DUE, MALFORMED, NOW, edge_filter, edge_update
from outbox_core.stores.mongo.errors import translated

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.effects.model import Reservation


_SINGLE_WINDOW = 16
"""A claim of one effect takes the first free one among this many, so that concurrent claims rarely fail."""

_READ_BACK_DELAY = 0.25
_LOCK_WAIT_S = 0.25
_LINEARIZABLE = ReadConcern("linearizable")


class ClaimingRows(EffectRows):
    """Claims, renews and releases effects."""

    def claim_due(
        self,
        limit: int,
        *,
        worker: str,
        lease: timedelta,
        crowded: bool = False,
        queue: str = "",
        reserved: Reservation | None = None,
        suspects: bool = True,
    ) -> Claim:
        claim_id = reserved.claim_id if reserved else self._entropy.token()
        window = _SINGLE_WINDOW if limit == 1 else candidate_limit(limit, crowded=crowded)
        candidates = reserved.rows if reserved else self._candidates(window, queue, suspects=suspects)
        read_at = self._clock.monotonic()
        if not candidates:
            dead_lettered = 0 if self._others else self._park_unreachable()
            return Claim(
                claim_id=claim_id,
                worker=worker,
                effects=(),
                claimed_at=EPOCH,
                lease_ends=0.0,
                more=False,
                dead_lettered=dead_lettered,
            )
        shared = _choose(candidates)
        crowded = crowded and len(candidates) == window
        chosen = shared if limit == 1 else select_candidates(shared, limit, claim_id, crowded=crowded)
        wanted = min(limit, len(chosen))
        now = reserved.at if reserved else candidates[0]["now"]
        sent_at, unclear = self._clock.monotonic(), False
        returned: list[RawBSONDocument] | int = 0
        update = edge_update(lifecycle.CLAIM, TransitionValues(claim_id=claim_id, worker=worker, duration=lease))
        try:
            with translated(), pymongo.timeout(CLAIM_WRITE_TIME.total_seconds()):
                # A retry may have moved a candidate to another queue.
                query = {**self._claim_filter(chosen, now), "queue": queue or None}
                returned = self._write_claim(query, update, single=wanted == 1)
        except AccessDeniedError:
            raise
        except TransientError:
            # The write may have been applied or still be in flight. Read back only after its deadline.
            unclear = True
            write_deadline = read_at + (CLAIM_ARRIVAL + CLAIM_WRITE_TIME).total_seconds()
            self._clock.sleep(max(0.0, write_deadline - self._clock.monotonic()))
        deadline = sent_at + lease.total_seconds() / 2
        effects, dead_lettered = self._read_back_until(deadline, claim_id, chosen, returned, unclear=unclear)
        return Claim(
            claim_id=claim_id,
            worker=worker,
            effects=tuple(effects),
            claimed_at=now,
            lease_ends=sent_at + lease.total_seconds(),
            more=wanted < len(candidates),
            dead_lettered=dead_lettered,
            lost=wanted - len(effects) - dead_lettered,
        )

    def _write_claim(
        self, query: dict[str, Any], update: list[dict[str, Any]], *, single: bool
    ) -> list[RawBSONDocument] | int:
        """Claim the oldest match or all matches. Returns the claimed documents, or a count to read back."""
        if not single:
            return self._rows.update_many(query, update, hint=BY_ID).modified_count
        # The driver cannot report a write concern error from a raw response.
        found = self._rows.with_options(codec_options=TOLERANT).find_one_and_update(
            query, update, sort=CLAIM_ORDER, hint=BY_ID, return_document=pymongo.ReturnDocument.AFTER
        )
        if found is None:
            return []
        encoded = bson.encode(found)
        # Only a raw read shows whether a replacement character stands for invalid UTF-8.
        return 1 if "\N{REPLACEMENT CHARACTER}".encode() in encoded else [RawBSONDocument(encoded)]

    def _candidates(self, limit: int, queue: str, *, suspects: bool) -> list[dict[str, Any]]:
        """Return a queue's due pending effects in order, with the server time."""
        query: dict[str, Any] = {
            "queue": queue or None,
            "tenant_id": self._tenants,
            "state": State.PENDING.value,
            **DUE,
        }
        if not suspects:
            query["$nor"] = [{"runs_alone": True, "attempts": {"$gte": SUSPECT_ATTEMPTS}}]
        fields = {"runs_alone": 1, "now": NOW}
        with translated():
            return list(self._rows.find(query, fields).sort(CLAIM_ORDER).hint("queued").limit(limit).batch_size(limit))

    def _claim_filter(self, chosen: Sequence[Any], read_at: datetime) -> dict[str, Any]:
        found = edge_filter(lifecycle.CLAIM, self._tenants, chosen)
        in_time = {"$lt": [NOW, {"$add": [read_at, int(CLAIM_ARRIVAL.total_seconds() * 1000)]}]}
        return {**found, "$expr": {"$and": [found["$expr"], in_time]}}

    def _read_back_until(
        self,
        deadline: float,
        claim_id: str,
        chosen: Sequence[Any],
        returned: list[RawBSONDocument] | int,
        *,
        unclear: bool,
    ) -> tuple[list[Effect], int]:
        """Decode the documents in `returned`, or read them from a majority if it is a count, until the deadline."""
        while True:
            try:
                if unclear:
                    self._await_majority(chosen)
                if not isinstance(returned, int):
                    return self._decode(claim_id, returned)
                documents = self._read_back(claim_id, chosen)
                if unclear or len(documents) >= returned:
                    return self._decode(claim_id, documents)
                # A new primary's majority snapshot can be older than a write that its predecessor acknowledged.
                unclear = True
            except TransientError:
                if self._clock.monotonic() >= deadline:
                    raise
                self._clock.sleep(_READ_BACK_DELAY)

    def _await_majority(self, chosen: Sequence[Any]) -> None:
        """Wait until the primary's writes reach a majority, which a majority read does not do.

        Otherwise, with lagging secondaries, a claim whose write concern failed would not be found and its effects would
        wait for the lease to expire.
        """
        with translated():
            self._rows.with_options(read_concern=_LINEARIZABLE).find_one({"_id": chosen[0]}, {"_id": 1})

    def _read_back(self, claim_id: str, chosen: Sequence[Any]) -> list[RawBSONDocument]:
        query = {
            "_id": {"$in": list(chosen)},
            "tenant_id": self._tenants,
            "claim_id": claim_id,
            "state": State.CLAIMED.value,
        }
        with translated():
            return list(raw(self._rows).find(query).hint(BY_ID).batch_size(len(chosen) + 1))

    def _decode(self, claim_id: str, documents: Sequence[RawBSONDocument]) -> tuple[list[Effect], int]:
        effects, malformed = [], []
        for document in documents:
            try:
                effects.append(decode_effect(decode(document)))
            except ValueError as error:
                # A list of pairs, because an `_id` may be a document, which is not hashable.
                malformed.append((decode_leniently(document).get("_id"), why_invalid(error)))
        for identity, reason in malformed:
            self._park_malformed([identity], reason, claim_id)
        return sorted(effects, key=lambda effect: (effect.rank, effect.due_at, effect.effect_id)), len(malformed)

    def _park_unreachable(self) -> int:
        """Dead-letter effects whose due time is out of range or not a date (E45)."""
        query = {"tenant_id": self._tenants, "state": {"$in": LIVE_STATES}, **MALFORMED}
        with translated():
            documents = self._rows.find(query, {"_id": 1}).hint("live").limit(self._limits.claim_batch)
            found = [document["_id"] for document in documents]
        return self._park_malformed(found, "not_before: not a date in the supported range", "") if found else 0

    def _park_malformed(self, ids: Sequence[Any], reason: str, claim_id: str) -> int:
        edge = lifecycle.PARK_MALFORMED
        with translated():
            dead_lettered = self._rows.update_many(
                edge_filter(edge, self._tenants, ids, claim_id),
                edge_update(edge, TransitionValues(error=bounded(f"malformed: {reason}"), error_class=MALFORMED_ROW)),
                hint=BY_ID,
            )
        return dead_lettered.modified_count

    def reclaim(self, *, except_worker: str = "") -> int:
        query = {"tenant_id": self._tenants, "state": State.CLAIMED.value, "claimed_by": {"$ne": except_worker}, **DUE}
        limit = self._limits.claim_batch
        with translated():
            found = self._rows.find(query, {"_id": 1}).hint("live").limit(limit).batch_size(limit + 1)
            ids = [row["_id"] for row in found]
        if not ids:
            return 0
        values = TransitionValues(stopped_workers=self._stopped_workers())
        with suppress(TransientError):
            return self._reclaim(ids, values, CLAIM_WRITE_TIME.total_seconds())
        # The open transaction of a killed worker can lock one effect for a minute. The others must not wait for it.
        reclaimed = 0
        for effect_id in ids:
            with suppress(TransientError):
                reclaimed += self._reclaim([effect_id], values, _LOCK_WAIT_S)
        return reclaimed

    def _reclaim(self, ids: Sequence[Any], values: TransitionValues, timeout_s: float) -> int:
        query = edge_filter(lifecycle.RECLAIM, self._tenants, ids)
        update = edge_update(lifecycle.RECLAIM, values)
        with translated(), pymongo.timeout(timeout_s):
            return self._rows.update_many(query, update, hint=BY_ID).modified_count

    def _stopped_workers(self) -> tuple[str, ...]:
        tenants = self._rows.database.get_collection("tenant_slots", codec_options=TOLERANT)
        with translated():
            found = tenants.find_one({"_id": self._tenant}, ["stopped_workers"]) or {}
        workers = found.get("stopped_workers")
        return tuple(map(str, workers)) if isinstance(workers, list) else ()

    def mark_shutdown(self, worker: str) -> None:
        earlier = {"$cond": [{"$isArray": "$stopped_workers"}, "$stopped_workers", []]}
        workers = {"$slice": [{"$concatArrays": [earlier, [{"$literal": worker}]]}, -MAX_STOPPED_WORKERS]}
        update = [{"$set": {"tenant_id": {"$literal": self._tenant}, "stopped_workers": workers}}]
        with translated():
            self._rows.database["tenant_slots"].update_one({"_id": self._tenant}, update, upsert=True)

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        return self._move(lifecycle.RENEW, claim, effect_ids, TransitionValues(duration=lease))

    def release(self, claim: Claim, effect_ids: Iterable[str]) -> int:
        return self._move(lifecycle.RELEASE, claim, effect_ids, TransitionValues())


def _choose(candidates: Sequence[Mapping[str, Any]]) -> list[Any]:
    """Choose the oldest effect if it must run alone, otherwise all effects that can share a batch (E28)."""
    oldest = candidates[0]
    if oldest.get("runs_alone"):
        return [oldest["_id"]]
    return [row["_id"] for row in candidates if not row.get("runs_alone")]
