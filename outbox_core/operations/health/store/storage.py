"""Measure the outbox's collections and the last hour's additions, with a bounded number of reads."""

from __future__ import annotations

from collections import Counter
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple

from pymongo import ASCENDING, DESCENDING

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.engine.model.outcomes import ENQUEUED
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending, server_now
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.operations.health.store.deployment import COLLECTIONS

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import datetime

    from pymongo.collection import Collection
    from pymongo.database import Database

EVENTS = "board_events"
_PERIODS = 6
_PERIOD = timedelta(hours=1) / _PERIODS
_SAMPLED = 250
_COUNTED = 20_000
"""In a period with more documents, the rate is taken to have stayed the same until the last one."""

_USUAL_DISK_RATIO = 0.6
_MEASURABLE_DOCUMENTS = 5_000
_LEAST_DISK_BYTES = 50
"""Files with less than this for each document do not have the latest writes yet."""

_EFFECT_FIELDS = {
    **dict.fromkeys(("kind", "bot_id", "outcome"), 1),
    "keeps_id": {"$or": ["$keeps_id", "$origin"]},
    "ends_at": {"$convert": {"input": {"$ifNull": ["$expires_at", "$review_at"]}, "to": "date", "onError": None}},
}


class Size(NamedTuple):
    """A collection's number of documents, their uncompressed bytes, and the bytes of its files and indexes."""

    documents: int
    uncompressed: int
    allocated: int
    free: int

    @property
    def average(self) -> float:
        """The uncompressed bytes of a document."""
        return self.uncompressed / max(self.documents, 1)

    def on_disk(self, uncompressed: float) -> float:
        """Return the bytes that more such documents would take, with compression and indexes."""
        used = self.allocated - self.free
        is_measurable = self.documents >= _MEASURABLE_DOCUMENTS and used >= self.documents * _LEAST_DISK_BYTES
        return uncompressed * (used / max(self.uncompressed, 1) if is_measurable else _USUAL_DISK_RATIO)


class Finished(NamedTuple):
    """A sampled effect, which stands for `weight` effects. `keep` is the retention that is stored in it."""

    weight: float
    size: int
    name: str
    keep: timedelta
    keeps_id: bool
    is_launch: bool
    has_called_task: bool
    is_webhook: bool


class Storage(NamedTuple):
    """The size of each collection, and the finished effects and new events of the last hour."""

    sizes: Mapping[str, Size]
    finished: list[Finished]
    events: float
    event_bytes: float


def read_storage(database: Database[dict[str, Any]]) -> Storage:
    """Measure a database. Raises TransientError or AccessDeniedError."""
    database = database.with_options(codec_options=TOLERANT)
    now = server_now(database)
    with translated():
        sizes = {name: size_of(database[name]) for name in COLLECTIONS}
        finished = _finished(database, now)
    events = []
    with UnlessIndexIsPending(), translated():
        events = list(_Timeline(database[EVENTS], "by_time", "recorded_at", {}).sample(now, {}))
    count = sum(weight for weight, _event in events)
    return Storage(sizes, finished, count, sum(weight * event["size"] for weight, event in events))


def size_of(collection: Collection[dict[str, Any]]) -> Size:
    """Return a collection's size on all shards."""
    totals: Counter[str] = Counter()
    for shard in collection.aggregate([{"$collStats": {"storageStats": {}}}]):
        stats = shard["storageStats"]
        totals.update({name: int(stats.get(name, 0)) for name in ("count", "size", "totalSize", "freeStorageSize")})
        for index in stats.get("indexDetails", {}).values():
            totals["freeStorageSize"] += int(index.get("block-manager", {}).get("file bytes available for reuse", 0))
    return Size(totals["count"], totals["size"], totals["totalSize"], totals["freeStorageSize"])


def _finished(database: Database[dict[str, Any]], now: datetime) -> list[Finished]:
    timeline = _Timeline(database[EFFECTS], "done_ttl", "done_at", {"state": State.DONE.value})
    sample = list(timeline.sample(now, _EFFECT_FIELDS))
    launch_ids = {str(effect.get("bot_id")): effect["_id"] for _weight, effect in sample}
    of_webhooks = {"args.url": {"$exists": True}, "args.secret": {"$exists": True}}
    webhooks = database[RUNS].distinct("bot_id", {"_id": {"$in": list(launch_ids.values())}, **of_webhooks})
    return [
        Finished(
            weight=weight,
            size=effect["size"],
            name=str(effect.get("bot_id")),
            keep=effect["ends_at"] - effect["done_at"] if effect["ends_at"] else DONE_TTL,
            keeps_id=effect["keeps_id"],
            is_launch=effect.get("kind") == LAUNCH,
            has_called_task=effect.get("outcome") == ENQUEUED,
            is_webhook=effect.get("bot_id") in webhooks,
        )
        for weight, effect in sample
    ]


class _Timeline(NamedTuple):
    """The documents that match `query`, in the order of an index that begins with the time `field`."""

    collection: Collection[dict[str, Any]]
    hint: str
    field: str
    query: Mapping[str, Any]

    def sample(self, now: datetime, fields: Mapping[str, Any]) -> Iterator[tuple[float, dict[str, Any]]]:
        """Yield documents of the last hour with their sizes, each with the number of documents that it stands for."""
        shown = {**fields, self.field: 1, "size": {"$bsonSize": "$$ROOT"}}
        for index in range(_PERIODS):
            end = now - index * _PERIOD
            query = {**self.query, self.field: {"$gt": end - _PERIOD, "$lte": end}}
            found = self._read(query, shown, ASCENDING)
            count: float = len(found)
            if count == _SAMPLED:  # Both ends are read, because a backlog's launches finish before its tasks.
                found += self._read(query, shown, DESCENDING)
                count = self._count(query, [document[self.field] for document in found])
            for document in found:
                yield count / len(found), document

    def _read(self, query: Mapping[str, Any], shown: Mapping[str, Any], order: int) -> list[dict[str, Any]]:
        found = self.collection.find(query, shown, hint=self.hint, batch_size=_SAMPLED + 1)
        return list(found.sort(self.field, order).limit(_SAMPLED))

    def _count(self, query: Mapping[str, Any], times: list[datetime]) -> float:
        """Count a period's documents. `times` include those of its first and its last."""
        keys = self.collection.find(query, {"_id": 0, self.field: 1}, hint=self.hint)
        uncounted = next(keys.sort(self.field).skip(_COUNTED).limit(1), None)
        if uncounted is None:
            return self.collection.count_documents(query, hint=self.hint, limit=_COUNTED)
        counted_for: timedelta = uncounted[self.field] - min(times)
        return _COUNTED * ((max(times) - min(times)) / counted_for if counted_for else 1)
