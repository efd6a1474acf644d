"""The reads and writes on MongoDB that only the operators of limits need. Claims use the stores in `engine/limits/`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, NamedTuple

from pymongo import UpdateMany

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS, read_charges
from outbox_core.engine.limits.limiters import MAX_COUNTED, Limiter, QueueUse
from outbox_core.engine.limits.quotas import SHARED, limit_of
from outbox_core.engine.limits.store.limiters_codec import IDLE_AT, LIMITERS, OPERATED, decode_override, starts_since
from outbox_core.engine.limits.store.lines_mongo import waking
from outbox_core.engine.model.states import LIVE, State
from outbox_core.engine.mongo.client import LOCAL, TOLERANT, UnlessIndexIsPending, estimated_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID, LIVE_STATES
from outbox_core.engine.store.due_queues import distinct_values
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.transitions_codec import FIRST_DATE, NOW
from outbox_core.operations.limits.store.waiting import in_progress

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Collection, Mapping, Sequence
    from datetime import datetime
    from typing import TypeVar

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.limits.controls import Override
    from outbox_core.engine.store.store import Store

    Document = dict[str, Any]
    _T = TypeVar("_T")

_HAS_OVERRIDE = {"override.at": {"$exists": True}}
"""The filter of the index `overrides_by_limit`, which a query must include to use it."""

_SAMPLED_FIRST = 1_000
"""A sample is complete unless a stored queue has more running or more waiting calls than this."""

_STRETCHES = 20
_SAMPLED_PER_STRETCH = 50
_SAMPLED_FIELDS = ["tenant_id", "not_before", CHARGES]
_STARTS_FIELDS = ["minute", "starts", "earlier_starts"]


class SampledCall(NamedTuple):
    """A call that is running, or is due and waits."""

    tenant_id: str
    charges: Charges
    is_running: bool


class CallSample(NamedTuple):
    """Some of the calls of stored queues. If it `is_complete`, it has all that are running or due."""

    calls: Sequence[SampledCall]
    is_complete: bool


class MongoLimitAdmin:
    """Its methods may raise TransientError.

    The limiters below a limiter are those of a whole limit's tenants and keys, or those of one tenant's keys. Reads of
    their overrides and holds leave out what `MongoLimiters.controls` still returns.
    """

    def __init__(self, store: Store) -> None:
        self._database = store.database
        latest = store.database.with_options(codec_options=TOLERANT, read_concern=LOCAL)
        self._limiters = latest[LIMITERS]
        self._effects = latest[EFFECTS]

    def controlled(self, now: datetime) -> Sequence[str]:
        """Return a limiter of each limit that has an override or a hold for some tenant or key."""
        keys = []
        for in_force in (_HAS_OVERRIDE, {"held_until": {"$gt": now}}):
            after = ""
            while found := self._read({"limit": {"$gt": after}, **in_force}, ["limit"], 1, sort=[("limit", 1)]):
                keys.append(_limiter_key(found[0]))
                after = found[0]["limit"]
        return keys

    def overrides_below(self, key: str, after: str, limit: int) -> Mapping[str, Override | None]:
        """Return a page of the overrides below a limiter, in the order of their keys. A damaged one is None."""
        query: Document = {"limit": limit_of(key), **_HAS_OVERRIDE, "_id": {"$gt": OPERATED + after}}
        if limit_of(key) != key:
            query["$and"] = [_ids_below(OPERATED + key)]
        found = self._read(query, ["override"], limit, sort=BY_ID)
        return {_limiter_key(document): decode_override(document) for document in found}

    def held_below(self, key: str, now: datetime, limit: int) -> Sequence[str]:
        """Return the held limiters below a limiter. One appears twice if both a task and an operator hold it."""
        query: Document = {"limit": limit_of(key), "held_until": {"$gt": now}}
        if limit_of(key) != key:
            query["$or"] = [_ids_below(key), _ids_below(OPERATED + key)]
        return list(map(_limiter_key, self._read(query, ["_id"], limit)))

    def indebted(self, key: str, after: str, limit: int) -> Sequence[str]:
        """Return a page of the limiters that have stored a debt, among a limiter and those below it, in order."""
        query = {"_id": {"$gt": after}, "debt": {"$gt": 0}, "$or": [{"_id": key}, _limiters_below(key)]}
        return list(map(_limiter_key, self._read(query, ["_id"], limit, sort=BY_ID)))

    def forgive(self, keys: Collection[str]) -> None:
        """Remove what these limiters owe beyond their bursts, and wake their lines."""
        now = estimated_now(self._database)
        forgiven = {"debt": "$$REMOVE", IDLE_AT: {"$cond": [f"${IDLE_AT}", NOW, "$$REMOVE"]}}
        writes = [UpdateMany({"_id": {"$in": list(keys)}}, [{"$set": forgiven}])]
        writes += [waking(key, now) for key in keys if limit_of(key) != key]
        with translated():
            self._limiters.bulk_write(writes)

    def limiters(self, keys: Collection[str], now: datetime) -> Mapping[str, Limiter]:
        """Return these limiters. One that is not stored is empty."""
        found = self._by_id(keys, None)
        return {key: Limiter.of(found.get(key, {}), now) for key in keys}

    def with_permits(self, key: str, limit: int) -> Sequence[str]:
        """Return up to `limit` of the limiters below a limiter that list any permit."""
        query = {**_limiters_below(key), "permits.0": {"$exists": True}}
        return list(map(_limiter_key, self._read(query, ["_id"], limit)))

    def in_progress(self, keys: Collection[str], now: datetime) -> Counter[str]:
        """Count the permits of these limiters that have not ended."""
        return in_progress(self._database, keys, now)

    def key_texts(self, keys: Collection[str]) -> Mapping[str, str]:
        """Return the plain keys that are stored with the overrides of these limiters."""
        found = self._by_id([OPERATED + key for key in keys], ["key"])
        return {key: document["key"] for key, document in found.items() if isinstance(document.get("key"), str)}

    def starts(self, keys: Collection[str], since: datetime) -> Mapping[str, int]:
        """Return the starts of these limiters from `since`, which is the beginning of the previous minute."""
        found = self._by_id(keys, _STARTS_FIELDS)
        return {key: starts_since(found.get(key, {}), since) for key in keys}

    def starts_below(self, key: str, since: datetime, limit: int) -> Sequence[int]:
        """Return the starts from `since` of up to `limit` limiters below a limiter."""
        query = {"granted_at": {"$gte": since}, **_limiters_below(key)}
        found = self._read(query, _STARTS_FIELDS, limit, hint="limiter_ttl")
        return [starts_since(document, since) for document in found]

    def _by_id(self, ids: Collection[str], fields: list[str] | None) -> dict[str, Document]:
        found = self._read({"_id": {"$in": list(ids)}}, fields, len(ids)) if ids else []
        return {_limiter_key(document): document for document in found}

    def _read(self, query: Document, fields: list[str] | None, limit: int, **options: Any) -> list[Document]:  # noqa: ANN401 - the driver's options
        with translated():
            return list(self._limiters.find(query, fields, limit=limit, batch_size=limit + 1, **options))

    def queues(self) -> Sequence[str]:
        """Return the named stored queues that have pending or running calls."""
        live = {"queue": {"$gt": ""}, "state": {"$in": LIVE_STATES}}
        return distinct_values(self._database, "queue", live, "queued")

    def sample(self, queues: Collection[str], tenant_id: str, now: datetime) -> CallSample:
        """Read a bounded number of the calls of these stored queues, of one tenant or, for "", of all."""
        calls: dict[object, SampledCall] = {}
        is_complete = True
        for queue in queues:
            for state in LIVE:
                query = _in_use(queue, state, tenant_id, now)
                found = self._sampled(query, _SAMPLED_FIRST + 1)
                if len(found) > _SAMPLED_FIRST:
                    is_complete = False
                    found += self._later(query, found[-1]["not_before"])
                for row in found:
                    is_running = state is State.CLAIMED
                    calls[row["_id"]] = SampledCall(stored_text(row, "tenant_id"), read_charges(row), is_running)
        return CallSample(list(calls.values()), is_complete)

    def _later(self, query: Document, after: datetime) -> list[Document]:
        """Read the newest calls, and stretches at even distances, because one key's calls are often sent together.

        The calls between two stretches are skipped in the index, without reading their documents.
        """
        with translated():
            count = self._effects.count_documents(query, limit=MAX_COUNTED, hint="due")
        distance = max(1, (count - _SAMPLED_FIRST) // _STRETCHES)
        found = self._sampled(query, _SAMPLED_PER_STRETCH, order=-1)
        skip = distance
        for _ in range(_STRETCHES):
            later = {**query, "not_before": {**query["not_before"], "$gte": after}}
            stretch = self._sampled(later, _SAMPLED_PER_STRETCH, skip=skip)
            if not stretch:
                break
            found += stretch
            skip = skip + distance if stretch[0]["not_before"] == after else distance
            after = stretch[0]["not_before"]
        return found

    def _sampled(self, query: Document, limit: int, order: int = 1, skip: int = 0) -> list[Document]:
        with translated():
            cursor = self._effects.find(query, _SAMPLED_FIELDS, skip=skip, limit=limit, batch_size=limit + 1)
            return list(cursor.hint("due").sort([("not_before", order)]))

    def use(self, queue: str, tenant_id: str, limit_key: str, now: datetime, limit: int) -> QueueUse:
        """Count up to `limit` calls of a stored queue with this tenant and this entry in LIMIT_KEYS. "" matches all."""

        def count(query: Document, index: str) -> int:
            return self._effects.count_documents(query, limit=limit, hint=index)

        running = _of_key(count, _in_use(queue, State.CLAIMED, tenant_id, now), limit_key)
        waiting = _of_key(count, _in_use(queue, State.PENDING, tenant_id, now), limit_key)
        return QueueUse(queue, running, waiting)

    def charges(self, queues: Collection[str], tenant_id: str, limit_key: str) -> Charges:
        """Return the charges of one pending or running call that `use` selects, or () if there is none."""

        def find(query: Document, index: str) -> Document | None:
            return self._effects.find_one(query, [CHARGES], hint=index)

        own = {"tenant_id": tenant_id} if tenant_id else {}
        for state in LIVE_STATES:
            if found := _of_key(find, {"queue": {"$in": list(queues)}, "state": state, **own}, limit_key):
                return read_charges(found)
        return ()


def _limiter_key(document: Mapping[str, Any]) -> str:
    return str(document["_id"]).removeprefix(OPERATED)


def _ids_below(identity: str) -> Document:
    return {"_id": {"$gt": join_key(identity, ""), "$lt": join_key(identity, "~")}}


def _limiters_below(key: str) -> Document:
    """Return the filter for the limiters below one. Those of a whole limit's tenants share no prefix."""
    if limit_of(key) != key:
        return _ids_below(key)
    name = re.escape(key)
    pattern = rf"\|{name}(\||$)|^{name}\|" if key.startswith(SHARED) else rf"\|{name}$"
    return {"_id": {"$regex": pattern}}


def _in_use(queue: str, state: State, tenant_id: str, now: datetime) -> Document:
    """Return the filter for the calls whose leases have not expired, or for the pending ones that are due."""
    times = {"$gt": now} if state is State.CLAIMED else {"$gte": FIRST_DATE, "$lte": now}
    own = {"tenant_id": tenant_id} if tenant_id else {}
    return {"queue": queue, "state": state.value, "not_before": times, **own}


def _of_key(read: Callable[[Document, str], _T], query: Document, limit_key: str) -> _T:
    """Call `read` with a query that is narrowed to an entry of LIMIT_KEYS, if one is given, and with the best index."""
    if limit_key:
        query = {**query, LIMIT_KEYS: {"$exists": True, "$eq": limit_key}}
    if limit_key and query["state"] == State.PENDING:
        with UnlessIndexIsPending(), translated():
            return read(query, "keyed")
    with translated():
        return read(query, "queued" if "tenant_id" in query else "due")
