"""Read the events of all tenants, and their work. A page takes the same commands for one tenant as for many."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import ALL_TENANTS, dead_event_key, is_id, join_key, split_key, task_key
from outbox_core.common.limits import MAX_EVENT_BATCH
from outbox_core.common.payload import stored_ids, stored_text
from outbox_core.common.scanning import note_scanned
from outbox_core.engine.keys.staged import EVENTS_KEY
from outbox_core.engine.model.causes import CAUSE, PUBLISHER, SOURCE, is_batch_source
from outbox_core.engine.model.effect import Attributes
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending
from outbox_core.engine.mongo.decoding import prefix_range
from outbox_core.engine.mongo.documents import decode_leniently, ids_of, raw, whole_number
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.chunks import CHUNKS, unlisted_chunks
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS
from outbox_core.engine.store.transitions_codec import FIRST_DATE, LAST_DATE
from outbox_core.engine.workflows.places import root_key
from outbox_core.engine.workflows.store.chords_mongo import CHORDS
from outbox_core.events.model import Event, Undecodable
from outbox_core.events.store.codec import decode_journal
from outbox_core.events.store.log import decode_entry
from outbox_core.events.store.staged import staged_event
from outbox_core.operations.events.store.model import (
    ChordBody,
    DrainHistory,
    FoundEvent,
    LaunchRun,
    LogPosition,
    Scanned,
    StagedPosition,
)
from outbox_core.tasks.store.ended import SCAN_S

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.store.store import Store
    from outbox_core.events.store.model import StagedEvent
    from outbox_core.operations.events.store.model import EventFilter

_EVENTS = "board_events"
_SOURCE = f"trace.{SOURCE}"
_CAUSE = f"trace.{CAUSE}"
_ORIGIN = "origin.event_id"
_NEWEST_FIRST = dict.fromkeys(LogPosition._fields, -1)
_INDEXES = {"subject": "by_subject", "tenant_id": "by_tenant", "type": "by_type"}
"""The index that begins with each term. The most selective term usually comes first."""

_CHORDS_PER_READ = 1_000
_MAX_CHUNKS = 1_000
_TENANTS_PER_READ = 5_000
_MAX_SUBSCRIPTIONS = 20_000
"""The most subscriptions whose types are read. Those for all tenants come first."""

WITHOUT_CONTENT = dict.fromkeys(
    ("message", "result", "steps", "signals", "set_aside", "undos", "undo_reports", "traceback", "log"), 0
)


class MongoEventSearch:
    """Every call may raise TransientError. Effects are read without their arguments and results."""

    def __init__(self, store: Store) -> None:
        self._database = store.database.with_options(codec_options=TOLERANT)

    def scan(self, terms: EventFilter, after: LogPosition | None, size: int, limit: int) -> Scanned:
        """Examine about `size` events for each term, and return up to `limit` matches.

        No index has several terms. So each term's index is tried, and the one that gets furthest counts.
        """
        values = {"subject": terms.subject, "tenant_id": terms.tenant_id, "type": terms.type}
        given = {name: value for name, value in values.items() if value is not None}
        reads = []
        for index, leading in self._ranges(terms, given).items():
            others = {name: value for name, value in given.items() if name not in leading}
            queries = _after(leading, terms, after)
            read = self._scan_index(index, queries, others, size if others else limit, limit)
            if read.last is None or len(read.matches) == limit:
                return read
            reads.append(read)
        return min(reads, key=lambda read: read.last or ())

    def _ranges(self, terms: EventFilter, given: Mapping[str, str]) -> dict[str, dict[str, Any]]:
        """Return the indexes that contain all matches, each with the filter on its first keys."""
        if not terms.event_ids:
            return {_INDEXES[name]: {name: value} for name, value in given.items()} or {"by_time": {}}
        with_ids = {"event_id": {"$in": list(terms.event_ids)}}
        return {"by_event_id": {"tenant_id": terms.tenant_id or {"$in": self._tenants_with(with_ids)}, **with_ids}}

    def _tenants_with(self, with_ids: Mapping[str, Any]) -> list[str]:
        """Look for ids in a page of tenants at a time. An index of the ids alone would slow down every publisher."""
        tenant_ids: list[str] = []
        after = ""
        while True:
            page = self._find("event_sequences", {"_id": {"$gt": after}}, ["_id"], sort=BY_ID, limit=_TENANTS_PER_READ)
            is_last = len(page) < _TENANTS_PER_READ
            tenants = {"$gt": after} if is_last else {"$gt": after, "$lte": page[-1]["_id"]}
            found = self._find(_EVENTS, {"tenant_id": tenants, **with_ids}, ["tenant_id"], hint="by_event_id")
            tenant_ids += [event["tenant_id"] for event in found]
            note_scanned(len(page), "tenants")
            if is_last:
                return tenant_ids
            after = page[-1]["_id"]

    def _scan_index(
        self, index: str, queries: Sequence[Mapping[str, Any]], others: Mapping[str, str], size: int, limit: int
    ) -> Scanned:
        matches: list[LogPosition] = []
        looked = 0
        last_key = {name: {"$last": f"${name}"} for name in LogPosition._fields}
        results = {
            "matches": [{"$match": others}, {"$limit": limit}],
            "end": [{"$group": {"_id": None, "count": {"$sum": 1}, **last_key}}],
        }
        for query in queries:
            pipeline: list[dict[str, Any]] = [
                {"$match": query},
                {"$sort": _NEWEST_FIRST},
                {"$limit": size - looked},
                {"$project": {"_id": 0, **dict.fromkeys((*LogPosition._fields, *others), 1)}},
                {"$facet": results},
            ]
            with translated():
                (found,) = self._database[_EVENTS].aggregate(pipeline, hint=index)
            matches += map(_position, found["matches"])
            looked += sum(end["count"] for end in found["end"])
            if len(matches) >= limit:
                return Scanned(matches[:limit], limit, matches[limit - 1])
            if looked == size:
                return Scanned(matches, looked, _position(found["end"][0]))
        return Scanned(matches, looked, None)

    def at(self, positions: Sequence[LogPosition]) -> Mapping[LogPosition, FoundEvent]:
        """Return the events at these positions, unless they have been pruned."""
        wanted = {(one.tenant_id, one.seq): one for one in positions if is_id(one.tenant_id)}
        if not wanted:
            return {}
        # This can find a few other events too, but MongoDB plans one query instead of one for each tenant.
        query = {name: {"$in": list({getattr(one, name) for one in positions})} for name in LogPosition._fields}
        with translated():
            documents = list(raw(self._database[_EVENTS]).find(query, hint="by_time"))
        found = {}
        for document in documents:
            entry = decode_entry(document)
            if isinstance(entry, Event) and (position := wanted.get((entry.tenant_id, entry.seq))):
                found[position] = FoundEvent(entry)
            elif isinstance(entry, Undecodable):
                fields = decode_leniently(document)
                if position := wanted.get((stored_text(fields, "tenant_id"), entry.seq)):
                    found[position] = FoundEvent(_readable_part(position, fields), entry.error)
        return found

    def staged(
        self, tenant_id: str | None, after: StagedPosition | None, limit: int
    ) -> Mapping[StagedPosition, StagedEvent]:
        """Return up to `limit` staged events, newest first."""
        query: dict[str, Any] = {
            "tenant_id": tenant_id or {"$gt": ""},
            "ordering_key": EVENTS_KEY.name,
            "state": State.BLOCKED.value,
            "position": {"$lte": after.position} if after else {"$gt": 0},
        }
        if after:
            query["$or"] = [{"position": {"$lt": after.position}}, {"tenant_id": {"$lt": after.tenant_id}}]
        order = [(name, -1) for name in StagedPosition._fields]
        keys = self._find(EFFECTS, query, list(StagedPosition._fields), hint="ordered", sort=order, limit=limit)
        effects = self._by_ids(EFFECTS, [key["_id"] for key in keys], ["tenant_id", "message", "created_at"])
        by_id = {effect["_id"]: effect for effect in effects}
        return {
            StagedPosition(int(key["position"]), key["tenant_id"]): staged_event(by_id.get(key["_id"], key))
            for key in keys
        }

    def logged(self, event_keys: Collection[str]) -> set[str]:
        """Return those of the keys whose events are in the log."""
        return {event["_id"] for event in self._by_ids(_EVENTS, event_keys, ["_id"])}

    def types(self, since: datetime, limit: int) -> Sequence[str]:
        """Return up to `limit` types that have an event from that time on.

        Each read skips to the next type. On shards, a `$group` would read every event.
        """
        types: list[str] = []
        while len(types) < limit:
            query = {"type": {"$gt": types[-1] if types else ""}, "recorded_at": {"$gte": since}}
            found = self._find(_EVENTS, query, ["type"], hint="by_type", sort=[("type", 1)], limit=1)
            if not found or not stored_text(found[0], "type"):
                break
            types.append(found[0]["type"])
        return types

    def declared_types(self) -> set[str]:
        """Return the types that any enabled subscription names."""
        subscriptions = self._database["trigger_subscriptions"]
        enabled = {"enabled": {"$ne": False}}
        with translated():
            first = list(subscriptions.find({}, ["_id"], sort=BY_ID, limit=_MAX_SUBSCRIPTIONS))
            sampled = {"_id": {"$lte": first[-1]["_id"]}} if len(first) == _MAX_SUBSCRIPTIONS else {}
            names = subscriptions.distinct("match.types", {**sampled, **enabled})
            names += subscriptions.distinct("other_matches.types", {"tenant_id": ALL_TENANTS, **enabled})
        return {name for name in names if isinstance(name, str)}

    def drains(self, events: Sequence[Event]) -> Mapping[str, DrainHistory]:
        """Return the history of each of these events' tenants."""
        histories = {event.tenant_id: DrainHistory() for event in events}
        # The cursors come first, because entries move from there to the journal.
        cursors = self._by_ids("trigger_cursors", histories, ["seq", "paused_at", "journal"])
        batches = [_batch_of(event) for event in events]
        moved = self._find("drain_journal", {"$or": batches}, None, hint="range") if cursors else []
        for cursor in cursors:
            buffered = cursor["journal"] if isinstance(cursor.get("journal"), list) else []
            own = [entry for entry in moved if entry["tenant_id"] == cursor["_id"]]
            entries = list(decode_journal([*own, *buffered]).values())
            seq = whole_number(cursor.get("seq")) or 0
            histories[cursor["_id"]] = DrainHistory(seq, bool(cursor.get("paused_at")), entries)
        return histories

    def effects(self, event_keys: Collection[str]) -> Sequence[StoredEffect]:
        """Return the launches, projections and dead events of these events."""
        return self._effects(of_events(event_keys), BY_ID)

    def runs(self, event_keys: Collection[str]) -> Mapping[str, LaunchRun]:
        """Return the run records of these events' launches, by effect id."""
        runs = {}
        for run in self._find(RUNS, of_events(event_keys), ["bot_id", "result.task_id"], hint=BY_ID):
            runs[run["_id"]] = LaunchRun(stored_text(run, "bot_id"), called_task_id(run))
        return runs

    def tasks(self, effect_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks with these ids."""
        return list(map(StoredEffect, self._by_ids(EFFECTS, effect_ids, WITHOUT_CONTENT)))

    def subscribed_tasks(self, tenant_id: str | None, event_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks that have one of these events as their argument."""
        return self._effects(_subscribed_to(tenant_id, event_ids), "by_event")

    def called_tasks(self, sources: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks of any tenant with one of these values as their SOURCE; see `engine/model/causes.py`."""
        return self._effects(_called_for(sources), "by_event") if sources else []

    def with_open_tasks(self, tenant_id: str, event_keys: Collection[str]) -> set[str]:
        """Return the keys of the events that have led to a task which is unfinished or has failed.

        Retention needs only these keys, so the server groups the open tasks. An erasure uses the same two filters, but
        reads every task, including finished ones, and follows batches and workflows without noting each task's event.
        """
        keys_by_id = {split_key(key)[-1]: key for key in event_keys}
        # Subscribers first, because each stores its calls before it is done.
        subscribed = self._values_of_open_tasks(_ORIGIN, _subscribed_to(tenant_id, keys_by_id))
        called = self._values_of_open_tasks(_SOURCE, _called_for(event_keys))
        return {key for event_id, key in keys_by_id.items() if event_id in subscribed or key in called}

    def _values_of_open_tasks(self, field: str, query: Mapping[str, Any]) -> set[str]:
        is_open = {"state": {"$ne": State.DONE.value}}
        pipeline: list[dict[str, Any]] = [{"$match": {**query, **is_open}}, {"$group": {"_id": f"${field}"}}]
        with translated():
            return {str(group["_id"]) for group in self._database[EFFECTS].aggregate(pipeline, hint="by_event")}

    def descendants(self, tenant_id: str, root_ids: Collection[str]) -> Sequence[StoredEffect]:
        """Return the tasks of the workflows that begin with these tasks or chords."""
        if not root_ids:
            return []
        related = {"tenant_id": tenant_id, "related": {"$in": list(map(root_key, root_ids)), "$exists": True}}
        tasks = self._effects(related, "related")
        # Only its chord leads to a member.
        chord_ids = [chord["chord_id"] for chord in self._find(CHORDS, related, ["chord_id"], hint="related")]
        if not chord_ids:
            return tasks
        member_ids = self.members(tenant_id, chord_ids)
        return [*tasks, *self.tasks([task_key(tenant_id, task_id) for task_id in member_ids])]

    def members(self, tenant_id: str, chord_ids: Sequence[str]) -> Sequence[str]:
        """Return the task ids of these chords' members."""
        query = {"tenant_id": tenant_id, "chord_id": {"$in": list(chord_ids)}}
        return stored_ids([part.get("task_id") for part in self._find(CHORDS, query, ["task_id"], hint="by_chord")])

    def batches(self, event_keys: Collection[str]) -> set[str]:
        """Return the SOURCE of each batch that has made a call, or published an event, with these events' data."""
        events = self._by_ids(_EVENTS, event_keys, ["batches"])
        return {batch for event in events for batch in stored_ids(event.get("batches"))}

    def published_by(self, keys: Collection[str]) -> set[str]:
        """Return the keys of the events, unless erased, that these tasks, batches or events' work have published."""
        found = self._unerased({f"trace.{PUBLISHER}": {"$in": list(keys), "$exists": True}}, "by_publisher")
        # A cause begins with the key of its event. Unlike the publisher's row, it lasts as long as the event.
        causes = [{_CAUSE: prefix_range(join_key(key, ""))["_id"]} for key in keys if key.count("|") == 1]
        return found | self._unerased({"$or": causes}, "by_cause") if causes else found

    def called_for_others(self, tenant_id: str) -> set[str]:
        """Return the keys of other tenants' tasks, unless erased, that a tenant's events have led to."""
        return self._of_others(tenant_id, EFFECTS, _SOURCE, "by_event")

    def published_for_others(self, tenant_id: str) -> set[str]:
        """Return the keys of other tenants' events, unless erased, that a tenant's tasks and bots have published."""
        by_tasks = self._of_others(tenant_id, _EVENTS, f"trace.{PUBLISHER}", "by_publisher")
        return by_tasks | self._of_others(tenant_id, _EVENTS, _CAUSE, "by_cause")

    def _of_others(self, tenant_id: str, collection: str, field: str, index: str) -> set[str]:
        own_keys = prefix_range(join_key(tenant_id, ""))["_id"]
        query = {field: {**own_keys, "$exists": True}, "tenant_id": {"$ne": tenant_id}, "erased": None}
        with pymongo.timeout(SCAN_S):
            return set(ids_of(self._find(collection, query, ["_id"], hint=index)))

    def chord_bodies(self, tenant_id: str | None) -> Iterator[ChordBody]:
        """Yield the body of each stored chord. This scan reports its progress."""
        keys = prefix_range(join_key(tenant_id, ""))["_id"] if tenant_id else {"$gt": ""}
        fields = ["tenant_id", "chord_id", "body", "succeeded", "related"]
        while page := self._find(CHORDS, {"_id": keys}, fields, hint=BY_ID, sort=BY_ID, limit=_CHORDS_PER_READ):
            note_scanned(len(page), "tasks")
            yield from (_chord_body(document) for document in page if "body" in document)
            keys = {**keys, "$gt": page[-1]["_id"]}

    def has_unlisted_chunks(self, tenant_id: str | None) -> bool:
        """Return whether a large value may have outlasted its task. It is true if there are too many to check."""
        query = prefix_range(join_key(tenant_id, "")) if tenant_id else {}
        chunk_ids = ids_of(self._find(CHUNKS, query, ["_id"], hint=BY_ID, limit=_MAX_CHUNKS))
        with translated():
            return len(chunk_ids) == _MAX_CHUNKS or bool(unlisted_chunks(self._database, chunk_ids))

    def with_data(self, sources: Collection[str]) -> set[str]:
        """Return the keys of these events, and of these batches' events, unless they are erased or deleted."""
        found = self._unerased({"_id": {"$in": list(sources)}}, BY_ID) if sources else set()
        if batches := list(filter(is_batch_source, sources)):
            with UnlessIndexIsPending():
                found |= self._unerased({"batches": {"$in": batches, "$exists": True}}, "by_batch")
        return found

    def _unerased(self, query: Mapping[str, Any], index: object) -> set[str]:
        events = self._find(_EVENTS, query, ["erased"], hint=index)
        return {event["_id"] for event in events if not event.get("erased")}

    def _effects(self, query: Mapping[str, Any], index: object) -> list[StoredEffect]:
        return list(map(StoredEffect, self._find(EFFECTS, query, WITHOUT_CONTENT, hint=index)))

    def _by_ids(self, collection: str, ids: Collection[str], fields: Iterable[str]) -> list[dict[str, Any]]:
        return self._find(collection, {"_id": {"$in": list(ids)}}, fields, hint=BY_ID) if ids else []

    def _find(
        self, collection: str, query: Mapping[str, Any], fields: Iterable[str] | None, **options: object
    ) -> list[dict[str, Any]]:
        with translated():
            return list(self._database[collection].find(query, fields, **options))


def _chord_body(chord: Mapping[str, Any]) -> ChordBody:
    tenant_id = stored_text(chord, "tenant_id")
    later_ids = stored_ids(chord.get("related")) if chord.get("succeeded") else []
    called = [task_key(tenant_id, task_id) for task_id in later_ids]
    return ChordBody(task_key(tenant_id, stored_text(chord, "chord_id")), stored_text(chord, "body"), called)


def of_events(event_keys: Collection[str]) -> dict[str, Any]:
    """Return the filter for the launches, projections, dead events or run records of events."""
    dead = [dead_event_key(split_key(key)[0], key) for key in event_keys]
    ranges = [prefix_range(join_key(key, "")) for key in event_keys]
    return {"$or": [{"_id": {"$in": dead}}, *ranges]}


def _subscribed_to(tenant_id: str | None, event_ids: Collection[str]) -> dict[str, Any]:
    tenant = {} if tenant_id is None else {"tenant_id": tenant_id}
    return {_SOURCE: None, _ORIGIN: {"$in": list(event_ids), "$exists": True}, **tenant}


def _called_for(sources: Collection[str]) -> dict[str, Any]:
    return {_SOURCE: {"$in": list(sources), "$exists": True}}


def called_task_id(run: Mapping[str, Any]) -> str:
    """Return the task id in the result of a run record, or ""."""
    result = run.get("result")
    return stored_text(result, "task_id") if isinstance(result, dict) else ""


def _after(leading: Mapping[str, Any], terms: EventFilter, after: LogPosition | None) -> list[dict[str, Any]]:
    """Return the filters for what follows a position, in order. Each is one range, however many events share a time."""
    times = {"$gte": terms.since or FIRST_DATE, "$lte": terms.until or LAST_DATE}
    if after is None:
        return [{**leading, "recorded_at": times}]
    same_time = {**leading, "recorded_at": {**times, "$eq": after.recorded_at}}
    return [
        {**same_time, "seq": after.seq, "$and": [{"tenant_id": {"$lt": after.tenant_id}}]},
        {**same_time, "seq": {"$lt": after.seq}},
        {**leading, "recorded_at": {**times, "$lt": after.recorded_at}},
    ]


def _position(key: Mapping[str, Any]) -> LogPosition:
    return LogPosition(key["recorded_at"], whole_number(key.get("seq")) or 0, stored_text(key, "tenant_id"))


def _batch_of(event: Event) -> dict[str, Any]:
    """Return the filter for the journal entries that contain an event."""
    last_seq = {"$gte": event.seq, "$lt": event.seq + MAX_EVENT_BATCH}
    return {"tenant_id": event.tenant_id, "last_seq": last_seq, "first_seq": {"$lte": event.seq}}


def _readable_part(position: LogPosition, fields: Mapping[str, Any]) -> Event:
    attributes = Attributes(
        source=stored_text(fields, "source"), type=stored_text(fields, "type"), subject=stored_text(fields, "subject")
    )
    return Event(
        tenant_id=position.tenant_id,
        seq=position.seq,
        event_id=stored_text(fields, "event_id"),
        attributes=attributes,
        data={},
        trace={},
        occurred_at=None,
        recorded_at=position.recorded_at,
        erased=fields.get("erased") is True,
    )
