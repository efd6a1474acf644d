"""The reads of followers on MongoDB. They poll, because every write on the cluster wakes every change stream."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.ids import is_id
from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.keys.staged import RELAY
from outbox_core.engine.model.effect import TASK
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.documents import decode_leniently, raw, whole_number
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.events.model import Event, Horizon, missing_between
from outbox_core.events.store.log import aggregate_hinted, decode_entry

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.events.model import LogEntry

_BATCH = 10_000
_TENANTS_PER_COMMAND = 200
_HORIZON_SEQS = 100_000
"""How far below its head a log is searched for events that have yet to commit."""


class MongoEventFeed:
    """Where `tenant_ids` is None, a call reads all tenants. Every call may raise TransientError, and none writes.

    It also works before the schema is applied, as an application may start first.
    """

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)
        self._events = self._database["board_events"]
        # A majority read would show an allocation late while replication lags, and can step back after an election.
        self._counters = self._database["event_sequences"].with_options(read_concern=LOCAL)

    def counters(self, tenant_ids: Collection[str] | None, since: datetime | None = None) -> Mapping[str, LogCounter]:
        """Return the counters by tenant. With `since`, return only those that have allocated a number since then."""
        query = _among("_id", tenant_ids)
        if since is not None:
            query["numbered_at"] = {"$gte": since}
        with translated():
            found = self._counters.find(query, ["last_seq", "numbered_at"], batch_size=_BATCH)
            return {
                one["_id"]: LogCounter(_number(one, "last_seq"), stored_time(one, "numbered_at"))
                for one in found
                if is_id(one["_id"])
            }

    def horizons(self, heads: Mapping[str, int]) -> Mapping[str, Horizon]:
        """Return the recent numbers that each tenant's log lacks, up to the given head."""
        horizons: dict[str, Horizon] = {}
        remaining = iter(heads.items())
        while page := dict(islice(remaining, _TENANTS_PER_COMMAND)):
            with translated():
                horizons |= self._horizons(page)
        return horizons

    def _horizons(self, heads: Mapping[str, int]) -> dict[str, Horizon]:
        cursors = self._database["trigger_cursors"].find(_among("_id", heads), ["seq"], batch_size=_BATCH)
        drained = {one["_id"]: _number(one, "seq") for one in cursors}
        after = {tenant_id: max(drained.get(tenant_id, 0), head - _HORIZON_SEQS) for tenant_id, head in heads.items()}
        query = _within({tenant_id: range(after[tenant_id] + 1, head + 1) for tenant_id, head in heads.items()})
        stored: dict[str, list[int]] = {tenant_id: [] for tenant_id in heads}
        pipeline = [{"$match": query}, {"$project": {"_id": 0, "tenant_id": 1, "seq": 1}}]
        for one in aggregate_hinted(self._events, pipeline, "by_seq"):
            if seq := _number(one, "seq"):
                stored[one["tenant_id"]].append(seq)
        return {
            tenant_id: Horizon(head, tuple(missing_between(after[tenant_id], sorted(stored[tenant_id]), head)))
            for tenant_id, head in heads.items()
        }

    def entries(self, seqs: Mapping[str, range], types: Collection[str] | None) -> Mapping[str, Sequence[SizedEntry]]:
        """Return each tenant's majority-committed entries with these numbers, in order.

        If `types` are given, events of other types have no data.
        """
        pipeline: list[dict[str, Any]] = [{"$match": _within(seqs)}]
        if types is not None:
            is_wanted = {"$in": ["$type", {"$literal": list(types)}]}
            pipeline.append({"$set": {"data": {"$cond": [is_wanted, "$data", "$$REMOVE"]}}})
        found: dict[str, list[SizedEntry]] = {tenant_id: [] for tenant_id in seqs}
        for document in aggregate_hinted(raw(self._events), pipeline, "by_seq"):
            entry = decode_entry(document)
            if isinstance(entry, Event):
                tenant_id = entry.tenant_id
            else:
                tenant_id = stored_text(decode_leniently(document), "tenant_id")
            if entry is not None and tenant_id in found:
                found[tenant_id].append(SizedEntry(entry, len(document.raw)))
        return {tenant_id: sorted(own, key=lambda one: one.entry.seq) for tenant_id, own in found.items()}

    def staged(self, tenant_ids: Collection[str] | None, limit: int) -> Mapping[str, str]:
        """Return the tenants of up to `limit` committed events that wait for a worker, by the ids of their effects."""
        query = {"kind": TASK, "state": State.BLOCKED.value, "bot_id": RELAY, **_among("tenant_id", tenant_ids)}
        pipeline: list[dict[str, Any]] = [{"$match": query}, {"$limit": limit}, {"$project": {"tenant_id": 1}}]
        found = aggregate_hinted(self._database[EFFECTS], pipeline, "tasks_by_name")
        return {str(one["_id"]): stored_text(one, "tenant_id") for one in found}


def _among(field: str, tenant_ids: Collection[str] | None) -> dict[str, Any]:
    return {} if tenant_ids is None else {field: {"$in": list(tenant_ids)}}


def _within(seqs: Mapping[str, range]) -> dict[str, Any]:
    ranges = [{"tenant_id": tenant_id, "seq": {"$gte": own.start, "$lt": own.stop}} for tenant_id, own in seqs.items()]
    return {"$or": ranges}


def _number(document: Mapping[str, Any], name: str) -> int:
    return whole_number(document.get(name)) or 0


class LogCounter(NamedTuple):
    """The state of a tenant's sequence numbers."""

    last_seq: int
    """The highest number that has been allocated. Its event may not have committed."""

    numbered_at: datetime | None
    """The server time of that allocation."""


class SizedEntry(NamedTuple):
    """An entry of a log, with the number of bytes that were read for it."""

    entry: LogEntry
    size: int
