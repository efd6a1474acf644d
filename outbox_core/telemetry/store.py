"""Add processes' counters, activity, runs and alarms to MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne
from pymongo.errors import BulkWriteError, PyMongoError

from outbox_core.common.ids import join_key
from outbox_core.engine.mongo.client import TOLERANT, estimated_now
from outbox_core.engine.mongo.errors import DUPLICATE_KEY, translated
from outbox_core.engine.store.transitions_codec import NOW
from outbox_core.engine.telemetry.meters import FAILURES_PER_MINUTE
from outbox_core.telemetry.alarm_codec import target_document
from outbox_core.telemetry.runs_codec import activity_increments, total_increments

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from pymongo.collection import Collection
    from pymongo.database import Database

    from outbox_core.engine.store.store import Store
    from outbox_core.engine.telemetry.meters import Failure, Raised
    from outbox_core.engine.telemetry.task_runs import Runs, Series
    from outbox_core.telemetry.runs_codec import Increment


def forget_failures(database: Database[dict[str, Any]], effect_ids: Mapping[str, Any]) -> None:
    """Remove the recent failures whose effect ids match a condition."""
    of_effects = {"$elemMatch": effect_ids}
    with translated():
        database["activity"].update_many({"failures": {"$elemMatch": of_effects}}, {"$pull": {"failures": of_effects}})


class MongoMeters:
    """Implements `MeterWrites`."""

    def __init__(self, store: Store) -> None:
        self._database = store.database

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        _write(
            self._of("counters"),
            [
                UpdateOne({"_id": join_key(*key)}, {"$inc": {"value": by}}, upsert=True)
                for key, by in sorted(counts.items())
            ],
        )

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        minute = estimated_now(self._database).replace(second=0, microsecond=0)
        update = {
            "$set": {"minute": minute},
            "$inc": {"done": done, "failed": failed},
            "$push": {"failures": {"$each": failures, "$slice": -FAILURES_PER_MINUTE}},
        }
        _write(self._of("activity"), [UpdateOne({"_id": minute.isoformat()}, update, upsert=True)])
        if ids := {failure.effect_id for failure in failures}:  # A task may have been erased since it failed.
            with translated():
                ids -= set(self._of("trigger_effects").distinct("_id", {"_id": {"$in": list(ids)}, "erased": None}))
        if ids:
            forget_failures(self._database, {"$in": list(ids)})

    def add_runs(self, runs: Mapping[Series, Runs]) -> None:
        now = estimated_now(self._database)
        minute = now.replace(second=0, microsecond=0)
        _write(self._of("counters"), [_upsert(one) for one in total_increments(now, runs)])
        _write(self._of("activity"), [_upsert(one) for one in activity_increments(minute, runs)])

    def raised(self, conditions: Iterable[Raised]) -> None:
        _write(self._of("alarms"), [_alarm_upsert(one) for one in conditions])

    def _of(self, collection: str) -> Collection[dict[str, Any]]:
        return self._database[collection].with_options(codec_options=TOLERANT)


def _upsert(increment: Increment) -> UpdateOne:
    update = {"$inc": increment.amounts, "$setOnInsert": increment.initial}
    return UpdateOne({"_id": increment.document_id}, update, upsert=True)


def _alarm_upsert(condition: Raised) -> UpdateOne:
    values = {
        "alarm": condition.alarm,
        "subject": condition.subject,
        "text": condition.text,
        "target": target_document(condition.target),
    }
    fields = {name: {"$literal": value} for name, value in values.items()}
    first = {"$ifNull": ["$first_at", NOW]}
    times = {"$add": [{"$cond": [{"$isNumber": "$times"}, "$times", 0]}, 1]}
    update = [{"$set": {**fields, "first_at": first, "last_at": NOW, "times": times}}]
    return UpdateOne({"_id": join_key(condition.alarm, condition.subject)}, update, upsert=True)


def _write(collection: Collection[dict[str, Any]], writes: list[UpdateOne]) -> None:
    """Apply the upserts, retrying those that lost a race to create a document."""
    if not writes:
        return
    with translated():
        try:
            collection.bulk_write(writes, ordered=False)
        except BulkWriteError as error:
            refused = error.details.get("writeErrors", [])
            if {one.get("code") for one in refused} != {DUPLICATE_KEY}:
                raise
            try:
                collection.bulk_write([writes[one["index"]] for one in refused], ordered=False)
            except PyMongoError:
                # Raise the first error. The second may imply that nothing was written.
                raise error from None
