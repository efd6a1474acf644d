"""Several tenants' cursors, logs and effects, with one command per step."""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias

from bson.raw_bson import RawBSONDocument
from pymongo import UpdateOne
from pymongo.errors import BulkWriteError

from outbox_core.common.ids import ALL_TENANTS
from outbox_core.engine.mongo.documents import decode, decode_leniently, raw
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.inserts import insert_all
from outbox_core.errors import InvariantError
from outbox_core.events.model import Event, Undecodable
from outbox_core.events.store.codec import decode_cursor, new_cursor
from outbox_core.events.store.log import CURSOR_FIELDS, MongoDrainProgress, decode_entry
from outbox_core.events.subscriptions import Subscription, by_id, with_all_tenants
from outbox_core.subscriptions.store.subscriptions import decode_subscription

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from outbox_core.engine.store.store import Group
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import Cursor, JournalEntry

_SUBSCRIPTION = "subscription"
_BATCH = 10_000

IdsByTenant: TypeAlias = "Mapping[str, Collection[str]]"
MAX_SUBSCRIPTIONS = 50
"""A tenant with more enabled subscriptions would delay the others, so a group does not read it."""


@dataclass(frozen=True, slots=True)
class Undrained:
    """A tenant's cursor, the log entries after it and its enabled subscriptions, read in that order."""

    cursor: Cursor
    entries: Sequence[LogEntry]
    subscriptions: Sequence[Subscription]


class LaunchData(NamedTuple):
    """Some of a tenant's events and subscriptions, by id."""

    events: dict[str, Event | Undecodable]
    subscriptions: dict[str, Subscription | str]


class MongoGroup:
    """A handle for the named tenants only. Every call may raise TransientError, even if partly applied."""

    def __init__(self, group: Group) -> None:
        self._store = group.store
        self._database = group.database
        self._tenants = group.tenant_ids
        self._cursors = group.database["trigger_cursors"]
        self._sequences = group.database["event_sequences"]

    @cached_property
    def _progress(self) -> dict[str, MongoDrainProgress]:
        return {one: self._store.tenant(one).part(MongoDrainProgress) for one in self._tenants}

    def launches(self, event_ids: IdsByTenant, sub_ids: IdsByTenant) -> Mapping[str, LaunchData]:
        """Return `MongoEventLog.get` and `MongoSubscriptions.get` for each tenant in `event_ids`, with one read."""
        found = {tenant: LaunchData({}, {}) for tenant in self._tenants if event_ids.get(tenant) or sub_ids.get(tenant)}
        if not found:
            return found
        events = [{"tenant_id": one, "event_id": {"$in": list(event_ids.get(one, ()))}} for one in found]
        subscriptions = [{"tenant_id": one, "sub_id": {"$in": list(sub_ids.get(one, ()))}} for one in found]
        subscriptions.append({"tenant_id": ALL_TENANTS, "sub_id": {"$in": sorted(set().union(*sub_ids.values()))}})
        pipeline = [{"$match": {"$or": events}}, _then_subscriptions({"$or": subscriptions})]
        size = sum(map(len, (*event_ids.values(), *sub_ids.values()))) + 1
        with translated():
            documents = list(
                raw(self._database["board_events"]).aggregate(pipeline, hint="by_event_id", batchSize=size)
            )
        by_owner = defaultdict(list)
        for document in documents:
            fields = decode_leniently(document)
            if "_id" not in fields:
                stored = fields[_SUBSCRIPTION]
                if isinstance(stored["tenant_id"], str):
                    subscription = decode_subscription(_detached(document[_SUBSCRIPTION]))
                    by_owner[stored["tenant_id"]].append((str(stored["sub_id"]), subscription))
            elif isinstance(fields["tenant_id"], str) and isinstance(
                entry := decode_entry(document), Event | Undecodable
            ):
                found[fields["tenant_id"]].events[str(fields["event_id"])] = entry
        for tenant_id, data in found.items():
            data.subscriptions.update(by_id([*by_owner[tenant_id], *by_owner[ALL_TENANTS]]))
        return found

    def read(self, limit: int) -> Mapping[str, Undrained]:
        """Read up to `limit` entries per tenant from a majority.

        Omits a tenant that is paused, has no readable cursor, or has unreadable or more than
        MAX_SUBSCRIPTIONS subscriptions.
        """
        entries = [{"$match": {"$expr": {"$gt": ["$seq", "$$seq"]}}}, {"$sort": {"seq": 1}}, {"$limit": limit}]
        enabled = [{"$match": {"enabled": {"$ne": False}}}, {"$sort": {"sub_id": 1}}, {"$limit": MAX_SUBSCRIPTIONS + 1}]
        idle = {"paused_at": None, "seq": {"$gte": 0}}
        join = {"localField": "_id", "foreignField": "tenant_id"}
        pipeline: list[dict[str, Any]] = [
            {"$match": {"_id": {"$in": list(self._progress)}, **idle}},
            {"$project": CURSOR_FIELDS},
            {"$project": {"cursor": "$$ROOT"}},
            {
                "$lookup": {
                    **join,
                    "from": "board_events",
                    "let": {"seq": "$cursor.seq"},
                    "pipeline": entries,
                    "as": "log",
                }
            },
            {"$lookup": {**join, "from": "trigger_subscriptions", "pipeline": enabled, "as": "subscriptions"}},
            _then_subscriptions({"tenant_id": ALL_TENANTS, "enabled": True}),
        ]
        with translated():
            documents = list(raw(self._cursors).aggregate(pipeline, batchSize=_BATCH))
        found = {}
        with suppress(ValueError):
            of_all = _readable(one[_SUBSCRIPTION] for one in documents if _SUBSCRIPTION in one)
            for document in (one for one in documents if _SUBSCRIPTION not in one):
                with suppress(ValueError, InvariantError):
                    found[document["_id"]] = self._decode(document, of_all)
        return found

    def add_cursors(self, tenant_ids: Sequence[str]) -> bool:
        """Create the cursors that these tenants lack, and return whether there were any."""
        cursors = [new_cursor(one) for one in self._tenants if one in tenant_ids]
        return len(insert_all(self._cursors, cursors)) < len(cursors)

    def _decode(self, document: RawBSONDocument, of_all: Sequence[Subscription]) -> Undrained:
        cursor = decode_cursor(document["_id"], decode(_detached(document["cursor"])))
        subscriptions = _readable(document["subscriptions"])
        if len(subscriptions) > MAX_SUBSCRIPTIONS:
            raise ValueError("too many subscriptions")
        entries = [entry for one in document["log"] if (entry := decode_entry(_detached(one))) is not None]
        return Undrained(cursor, entries, with_all_tenants(subscriptions, of_all))

    def commit(self, batches: Mapping[str, tuple[Cursor, JournalEntry]]) -> frozenset[str]:
        """Move each unchanged cursor to the end of its entry, as `MongoDrainProgress.commit` does. Return who moved."""
        prepared = [
            self._progress[tenant].prepare_commit(
                read, seq=entry.last_seq, marks=read.marks, poison=read.poison, entry=entry
            )
            for tenant, (read, entry) in batches.items()
        ]
        writes = [write for write in prepared if write is not None]
        with translated():
            try:
                moved = self._cursors.bulk_write(writes, ordered=False).modified_count if writes else 0
            except BulkWriteError as error:
                moved = error.details["nModified"]  # A damaged cursor must not hold back the others.
                if not moved or error.details.get("writeConcernErrors"):
                    raise
            if moved in {0, len(batches)}:
                return frozenset(batches if moved else ())
            entry_ids = [entry.entry_id for _, entry in batches.values()]
            found = self._cursors.find({"_id": {"$in": list(batches)}, "entry_id": {"$in": entry_ids}}, {"_id": 1})
            return frozenset(cursor["_id"] for cursor in found)

    def clear_undrained(self, reached: Mapping[str, int]) -> frozenset[str]:
        """Clear the flag of each tenant whose counter equals its number. Return the tenants that have more to drain."""
        tenants = [tenant for tenant in self._progress if tenant in reached]
        writes = [UpdateOne({"_id": one, "last_seq": reached[one]}, {"$set": {"undrained": False}}) for one in tenants]
        with translated():
            cleared = self._sequences.bulk_write(writes, ordered=False).matched_count if writes else 0
            if cleared in {0, len(tenants)}:
                return frozenset(() if cleared else tenants)
            # A majority read could miss the allocation that kept a flag set, but not the flag itself.
            found = self._sequences.find({"_id": {"$in": tenants}, "undrained": True}, {"_id": 1})
            return frozenset(counter["_id"] for counter in found)


def _then_subscriptions(query: Mapping[str, Any]) -> dict[str, Any]:
    """Return a stage that reads subscriptions after everything else."""
    pipeline = [{"$match": query}, {"$replaceWith": {_SUBSCRIPTION: "$$ROOT"}}]
    return {"$unionWith": {"coll": "trigger_subscriptions", "pipeline": pipeline}}


def _readable(documents: Iterable[RawBSONDocument]) -> list[Subscription]:
    """Decode embedded subscriptions. Raises ValueError, so that the tenant's own drain reports a damaged one."""
    stored = [decode_subscription(_detached(one)) for one in documents]
    subscriptions = [one for one in stored if isinstance(one, Subscription)]
    if len(subscriptions) < len(stored):
        raise ValueError("an unreadable subscription")
    return subscriptions


def _detached(document: RawBSONDocument) -> RawBSONDocument:
    """Copy an embedded document, which the driver may return as a view of its parent's buffer."""
    return RawBSONDocument(bytes(document.raw))
