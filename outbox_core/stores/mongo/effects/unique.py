"""Merging unique and debounced calls into stored tasks.

A transaction writes its key's document in `unique_keys`, so two with one key conflict and never both add a
task. No index is unique, and only its state decides whether a task takes further calls: workers free nothing.

The sender of a relayed call knows only the call's own id. If it is merged, a receipt leads from that id to the task.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from functools import partial
from hashlib import sha256
from itertools import takewhile
from typing import TYPE_CHECKING, Any, cast

from outbox_core.common.ids import join_key, launch_key, task_key
from outbox_core.common.limits import RUN_TTL
from outbox_core.common.payload import stored_text
from outbox_core.common.system import retry_transient
from outbox_core.effects.model import Enqueued, Origin
from outbox_core.effects.outcomes import CANCELLED_OUTCOMES
from outbox_core.effects.states import UNFINISHED, State
from outbox_core.effects.unique import expires_of, merged_fields, receipt_key
from outbox_core.errors import InvariantError, TransientError
from outbox_core.store import StoredValue
from outbox_core.stores.codec.effects import EFFECTS, REVOCATIONS, RUNS, revocation_times, task_document
from outbox_core.stores.codec.results import RESULTS, value_document
from outbox_core.stores.mongo.client import TOLERANT
from outbox_core.stores.mongo.effects.base import first_of_tenant
from outbox_core.stores.mongo.effects.chunks import ChunkWrites
from outbox_core.stores.mongo.effects.relatives import RelativeWrites
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.indexes import BY_ID

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.model import NewTask, Unique

    Document = Mapping[str, Any]

UNIQUE_KEYS = "unique_keys"

_RECEIPTS = 100
"""A key remembers this many writes, so that one that is repeated after a lost response changes nothing."""

_STARTED = ("attempts", "retries", "waiting_since", "waits_for", "steps", "replacement")
"""A waiting task that has none of these will run from its beginning, for the first time or after a release."""

_FIELDS = [
    "tenant_id", "event_id", "unique_key", "state", "message", "not_before", "created_at", "merged_calls", "queue",
    "revoked", "claims", "outcome", "done_at", "replaced_by", "origin", *_STARTED,
]  # fmt: skip
_AT_ONCE_TRIES = 3
_STARTS_SOON = timedelta(minutes=1)
"""A newer task that is due within this time could finish before an older one's retry does."""


class UniqueWrites(RelativeWrites, ChunkWrites):
    """The part of `enqueue` that merges calls. It needs a transaction."""

    def _merge(
        self, tasks: Sequence[NewTask], now: datetime, transaction: Transaction | None
    ) -> tuple[Sequence[NewTask], dict[str, str]]:
        """Return the tasks that remain to be inserted, and for each merged call's id that of its task."""
        tasks = self._still_to_merge(tasks, transaction)
        by_key: dict[str, list[NewTask]] = defaultdict(list)
        for task in tasks:
            if task.unique:
                by_key[join_key(task.tenant_id, task.unique.key)].append(task)
        if not by_key:
            return tasks, {}
        query = {"_id": {"$in": list(by_key)}, "tenant_id": self._tenants}
        keys = {one["_id"]: one for one in self._find_in(transaction, UNIQUE_KEYS, query, ["receipts"])}
        existing = self._existing(tasks, transaction)
        unfinished = self._unfinished(by_key, keys, transaction)
        merged: dict[str, str] = {}
        inserts: dict[str, NewTask] = {}
        key_changes = []
        task_changes = []
        for key, given in by_key.items():
            receipts = _stored_receipts(keys.get(key, {}))
            write_id = sha256(" ".join(call.task_id for call in given).encode()).hexdigest()[:32]
            if task_id := dict(receipts).get(write_id):
                merged |= {call.task_id: task_id for call in given}
                continue
            calls = [call for call in given if task_key(call.tenant_id, call.task_id) not in existing]
            if not calls:
                continue
            # The strictest call decides, because all of them go to one task.
            may_have_started = all(_unique(call).until_finished for call in calls)
            callers = {_unique(call).caller for call in calls}
            others = (one for one in unfinished[key] if one["event_id"] not in callers)
            stored = next((one for one in others if may_have_started or _waits(one)), None)
            if stored is None:
                task_id = calls[0].task_id
                inserts[task_id] = _combined(calls, now)
            else:
                task_id = stored["event_id"]
                if _waits(stored):  # A write to a running task would abort its transaction, or delay its outcome.
                    task_changes.append(_changes(stored, calls, now))
            merged |= {call.task_id: task_id for call in calls if call.task_id != task_id}
            receipts = [*receipts, [write_id, task_id]][-_RECEIPTS:]
            fields = {"receipts": receipts, "newest": task_id, "at": now}
            key_changes.append({"_id": key, "tenant_id": calls[0].tenant_id, **fields})
        self._set_in(transaction, UNIQUE_KEYS, key_changes)
        self._set_in(transaction, EFFECTS, task_changes)
        self._set_in(transaction, RUNS, _launch_results(tasks, merged))
        self._set_in(transaction, RESULTS, _receipts(tasks, merged, now))
        remaining = [task for task in tasks if task.task_id not in merged]
        return [inserts.get(task.task_id, task) for task in remaining], merged

    def _still_to_merge(self, tasks: Sequence[NewTask], transaction: Transaction | None) -> Sequence[NewTask]:
        """Leave out the relayed calls that have a receipt. One that was revoked becomes a task of its own."""
        relayed = [task for task in tasks if task.unique and task.relayed]
        if not relayed:
            return tasks
        query = {"_id": {"$in": [receipt_key(task.task_id) for task in relayed]}}
        receipts = {one["_id"] for one in self._find_in(transaction, RESULTS, query, ["_id"])}
        revocations = self._revocations(relayed)
        return [
            replace(task, unique=None) if task.is_revoked(revocations) else task
            for task in tasks
            if receipt_key(task.task_id) not in receipts
        ]

    def _revocations(self, tasks: Sequence[NewTask]) -> Mapping[str, datetime]:
        keys = [key for task in tasks for key in task.revocation_keys()]
        query = {"_id": {"$in": keys}}
        return revocation_times(self._find(REVOCATIONS, query, hint=BY_ID, batch_size=len(keys) + 1) if keys else ())

    def _existing(self, tasks: Sequence[NewTask], transaction: Transaction | None) -> set[str]:
        """Return the effect ids of the unique calls that are stored already. No call may be merged into those."""
        ids = [task_key(task.tenant_id, task.task_id) for task in tasks if task.unique and task.may_exist]
        query = {"_id": {"$in": ids}, "tenant_id": self._tenants}
        return {one["_id"] for one in self._find_in(transaction, EFFECTS, query, ["_id"])} if ids else set()

    def _unfinished(
        self, by_key: Mapping[str, Sequence[NewTask]], keys: Mapping[str, Document], transaction: Transaction | None
    ) -> dict[str, list[Document]]:
        """Return the tasks that may take each key's calls, newest first.

        That is the task of the key's last write. The others are searched only if that one has ended and they could
        take the calls, or if the key has expired, so that a call does not read all the tasks that are retrying.
        """
        newest = {key: task_id for key in keys if (task_id := _newest_task(keys[key]))}
        ids = [task_key(by_key[key][0].tenant_id, task_id) for key, task_id in newest.items()]
        found = self._find_in(transaction, EFFECTS, self._with_ids(ids), _FIELDS) if ids else ()
        with_key = (task for task in found if task.get("unique_key") and not task.get("revoked"))
        unfinished = _by_key(task for task in with_key if self._has_unfinished(task, transaction))
        searched = [
            _unique(calls[0]).key
            for key, calls in by_key.items()
            if key not in newest or (not unfinished[key] and _unique(calls[0]).until_finished)
        ]
        if searched:
            query = {
                "tenant_id": self._tenants,
                "unique_key": {"$in": searched, "$gt": ""},
                "state": {"$in": [state.value for state in UNFINISHED]},
                "revoked": {"$ne": True},
            }
            unfinished |= _by_key(self._find_in(transaction, EFFECTS, query, _FIELDS))
        return unfinished

    def merge_at_once(self, call: NewTask) -> Enqueued | None:
        """Transactions on one key abort each other. These writes are only made in turn."""
        unique = _unique(call)
        for _ in range(_AT_ONCE_TRIES):
            task = self._newest(unique.key)
            if task is None or task.get("claims") or task.get("unique_key") != unique.key or task.get("revoked"):
                return None
            if task["state"] not in UNFINISHED or not _waits(task):
                return None
            self.store_chunks(call.chunks)
            now = self._now()
            fields = merged_fields(task, call, unique, now)
            query = {**self._with_ids([task["_id"]]), "state": task["state"], "claims": 0, "revoked": {"$ne": True}}
            if "message" in fields and expires_of(call, now):  # Its expiry depends on the stored one.
                query["message"] = task["message"]
            if self._merge_once(query, _concurrent_update(fields, call), call.task_id):
                return Enqueued(now, merged={call.task_id: task["event_id"]})
        return None

    def _merge_once(self, query: Document, update: Sequence[Document], call_id: str) -> bool:
        """After a lost response, the task shows whether it has taken the call."""
        try:
            return self._update(query, update)
        except TransientError:
            read = partial(self._find, EFFECTS, self._with_ids(query["_id"]["$in"]), ["merged_ids"], hint=BY_ID)
            tasks = retry_transient(self._clock, self._clock.monotonic() + self._limits.gap_grace.total_seconds(), read)
            return any(call_id in task.get("merged_ids", ()) for task in tasks)

    def newer_call(self, task_id: str, key: str) -> str | None:
        newest_first = dict.fromkeys(pair[1] for pair in reversed(_stored_receipts(self._key(key, "receipts"))))
        ids = [task_key(self._tenant, one) for one in takewhile(lambda one: one != task_id, newest_first)]
        fields = ["debounce_key", "message", "revoked", "outcome", "claims", "not_before"]
        tasks = {task["_id"]: task for task in self._read(self._with_ids(ids), fields)} if ids else {}
        soon = self._now() + _STARTS_SOON
        for task in filter(None, map(tasks.get, ids)):
            is_stopped = task.get("revoked") or task.get("outcome") in CANCELLED_OUTCOMES
            if task.get("debounce_key") == key and not is_stopped and (task.get("claims") or task["not_before"] < soon):
                return stored_text(task, "message")
        return None

    def _newest(self, key: str) -> Document | None:
        """Earlier releases do not write `newest`. The task that it then names has started, and takes no call."""
        newest = {"$cond": [{"$eq": [{"$type": "$newest"}, "string"]}, "$newest", ""]}
        pipeline: list[dict[str, Any]] = [
            {"$match": {"_id": {"$in": [join_key(self._tenant, key)]}, "tenant_id": self._tenant}},
            {"$project": {"tenant_id": 1, "effect_id": {"$concat": [task_key(self._tenant, ""), newest]}}},
            first_of_tenant(EFFECTS, "tasks", ("effect_id", "_id"), (), _FIELDS),
        ]
        with translated():
            found = self._database.get_collection(UNIQUE_KEYS, codec_options=TOLERANT).aggregate(pipeline, hint="_id_")
            return next((task for one in found for task in one["tasks"]), None)

    def _key(self, key: str, field: str) -> Document:
        query = {"_id": {"$in": [join_key(self._tenant, key)]}, "tenant_id": self._tenant}
        return next(iter(self._find(UNIQUE_KEYS, query, [field], hint=BY_ID)), {})

    def _find_in(
        self,
        transaction: Transaction | None,
        collection: str,
        query: Mapping[str, Any],
        fields: Sequence[str],
    ) -> Sequence[Mapping[str, Any]]:
        """Return the documents that match a filter, as a transaction sees them."""
        hint = BY_ID if "_id" in query else None  # Other indexes are missing until the schema is applied.
        if transaction is None:
            raise InvariantError("a unique call needs a transaction")
        with translated():
            return list(self._in(transaction, collection).find(query, fields, hint=hint, session=transaction.session))


def _newest_task(key: Document) -> str:
    receipts = _stored_receipts(key)
    return receipts[-1][1] if receipts else ""


def _by_key(tasks: Iterable[Document]) -> dict[str, list[Document]]:
    by_key = defaultdict(list)
    for task in sorted(tasks, key=lambda task: task["created_at"], reverse=True):
        by_key[join_key(task["tenant_id"], task["unique_key"])].append(task)
    return by_key


def _concurrent_update(fields: Document, call: NewTask) -> list[Document]:
    """Return an update that sets `merged_fields`, without undoing those of a call that was merged meanwhile."""
    values: dict[str, Any] = {name: {"$literal": value} for name, value in fields.items()}
    unique = _unique(call)
    earlier = {"$ifNull": ["$merged_ids", []]}
    values["merged_ids"] = {"$slice": [{"$concatArrays": [earlier, [{"$literal": call.task_id}]]}, -_RECEIPTS]}
    values["merged_calls"] = {"$add": [{"$ifNull": ["$merged_calls", 0]}, 1]}
    if "not_before" in fields and unique.debounce != timedelta(0):
        values["not_before"] = {"$max" if unique.debounce else "$min": ["$not_before", fields["not_before"]]}
    return [{"$set": values}]


def _unique(call: NewTask) -> Unique:
    return cast("Unique", call.unique)


def _waits(task: Document) -> bool:
    return task["state"] not in (State.CLAIMED, State.DONE) and not any(task.get(name) for name in _STARTED)


def _changes(task: Document, calls: Sequence[NewTask], now: datetime) -> Document:
    changes = {"_id": task["_id"], "tenant_id": task["tenant_id"]}
    for call in calls:
        changes |= merged_fields({**task, **changes}, call, _unique(call), now)
    return changes


def _launch_results(tasks: Sequence[NewTask], merged: Mapping[str, str]) -> list[Document]:
    """Make the run records of launches name the tasks that their calls were merged into."""
    return [
        {
            "_id": launch_key(task.tenant_id, task.origin.event_id, task.origin.sub_id),
            "tenant_id": task.tenant_id,
            "result": {"task_id": merged[task.task_id]},
        }
        for task in tasks
        if task.origin and not (task.continues or task.members) and task.task_id in merged
    ]


def _receipts(tasks: Sequence[NewTask], merged: Mapping[str, str], now: datetime) -> list[Document]:
    receipts: list[Document] = []
    for call in tasks:
        task_id = merged.get(call.task_id, call.task_id)
        if call.relayed and task_id != call.task_id:
            value = StoredValue(task_key(call.tenant_id, task_id), "")
            receipt = value_document(receipt_key(call.task_id), value, now, RUN_TTL)
            receipts.append({**receipt, "tenant_id": call.tenant_id})
    return receipts


def _combined(calls: Sequence[NewTask], now: datetime) -> NewTask:
    """Return the first call, with the others merged into it."""
    document = task_document(calls[0], now, {}, 0)
    document |= _changes(document, calls[1:], now)
    origin = Origin(**document["origin"]) if document.get("origin") else None
    return replace(calls[0], message=document["message"], due=document["not_before"], origin=origin)


def _stored_receipts(key: Document) -> list[list[str]]:
    """Return a key's pairs of a write's id and its task's id, without those that are malformed."""
    stored = key.get("receipts")
    if not isinstance(stored, list):
        return []
    return [pair for pair in stored if isinstance(pair, list) and list(map(type, pair)) == [str, str]]
