"""Merge staged unique calls after their transactions have committed, on MongoDB; see `staged.py`.

One transaction reads a batch of staged calls in order. Each call is either merged into an unfinished task and ended, or
becomes a task itself. If the worker dies before the commit, the calls remain staged.

The functions at the end read staged calls from their documents, and build the updates that end an effect's staging.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from pymongo import UpdateMany, UpdateOne

from outbox_core.common.ids import ALL_TENANTS, join_key, task_key
from outbox_core.common.limits import RUN_TTL
from outbox_core.common.payload import stored_text
from outbox_core.common.tags import TAGS, TRACED_TAGS
from outbox_core.engine.keys.staged import EVENTS_KEY, RELAY, RELAYED, RELAYED_KEPT, StagedKey, is_staging_key, unmerged
from outbox_core.engine.keys.store.unique_codec import as_expressions, merged_fields, takes, waits
from outbox_core.engine.keys.store.unique_keys_mongo import TASK_FIELDS, UNIQUE_KEYS, KeyState, KeyWrite, newest_task
from outbox_core.engine.keys.store.unique_mongo import UniqueWrites, launch_results, receipt_document
from outbox_core.engine.keys.turns import AWAITS_KEY
from outbox_core.engine.keys.unique import read_unique, unique_of
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS, read_charges
from outbox_core.engine.model.effect import DueEffect, MergedCalls, NewTask, Origin
from outbox_core.engine.model.outcomes import TransitionValues
from outbox_core.engine.model.revocations import applies
from outbox_core.engine.model.states import RELAY_STAGED, UNSTAGE, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.model.work_kind import MAX_GROUP_BYTES
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.base import first_of_tenant
from outbox_core.engine.store.effects_codec import REVOCATIONS, RUNS, revocation_times
from outbox_core.engine.store.results_codec import RESULTS
from outbox_core.engine.store.transitions_codec import NOW, edge_filter, edge_update, revoke_update
from outbox_core.engine.workflows.places import stored_place
from outbox_core.engine.workflows.store.steps_codec import WOKEN, woken_value

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Unique

    Document = Mapping[str, Any]

_BATCH = 200
_EXPECTED_RECEIPT = timedelta(hours=1)
"""How long a receipt is kept if the call was merged into the task whose id its sender was given."""

_DAMAGE = (LookupError, TypeError, ValueError, AttributeError)

_KEY_FIELDS = ("ordering_key", "position", "dead_blocks", "key_changed")
_CALL_FIELDS = (
    "merge", "unique_key", "debounce_key", "chunks", "origin", "place", "related", "review_at", CHARGES, LIMIT_KEYS,
    TAGS, f"trace.{TRACED_TAGS}",
)  # fmt: skip


class _Merge(NamedTuple):
    """A call, the task into which it is merged, and the fields of that task which change."""

    call: NewTask
    task: dict[str, Any]
    fields: Document


@dataclass
class _Plan:
    """What one transaction writes."""

    wakes: bool
    keys: list[KeyWrite] = field(default_factory=list)
    tasks: list[UpdateOne] = field(default_factory=list)
    due: list[DueEffect] = field(default_factory=list)
    ordered_tenants: set[str] = field(default_factory=set)
    ended: list[Document] = field(default_factory=list)
    """The documents of the staged calls that are merged into other tasks."""
    calls: list[NewTask] = field(default_factory=list)
    merged: dict[str, str] = field(default_factory=dict)


class StagedCalls(UniqueWrites):
    """The methods for staged calls."""

    def merge_staged(
        self, keys: Collection[StagedKey], transaction: Transaction, *, wakes: bool = False
    ) -> MergedCalls:
        """Merge the first staged calls of these unique keys into their tasks, or turn them into tasks, in order.

        A staged call is a unique call that a transaction has stored without merging it. With `wakes`, change streams
        announce the new tasks. Raises ContentionError as `enqueue` does.
        """
        found, is_complete = self._read_staged(keys, transaction)
        by_key: dict[StagedKey, list[Document]] = defaultdict(list)
        for document in found:
            if key := StoredEffect(document).staged_key:
                by_key[key].append(document)
        now = self._now()
        plan = _Plan(wakes)
        with_tasks = [key for key, documents in by_key.items() if documents[0]["key_in_use"]]
        states = self._key_states(with_tasks, transaction) if with_tasks else {}
        if contended := [state for state in states.values() if state.is_contended]:
            self._search_tasks(contended, transaction)
        for key, documents in by_key.items():
            self._plan(plan, states.get(key) or KeyState(key), documents, now, transaction)
        self._write_plan(plan, now, transaction)
        return MergedCalls(
            calls=plan.calls,
            merged=plan.merged,
            due=plan.due,
            ordered_tenants=plan.ordered_tenants,
            is_complete=is_complete,
        )

    def _read_staged(self, keys: Collection[StagedKey], transaction: Transaction) -> StagedBatch:
        """Return the first staged calls, each with the added fields `key_in_use` and `revocations`.

        `key_in_use` is not empty if the key's newest task may be unfinished. For most calls it is empty, so they become
        tasks without a further read of their keys. `revocations` has the revocations of the call's id.
        """
        names = {"$in": [unmerged(key.unique_key) for key in keys], "$gt": ""}
        unique_key = {"$convert": {"input": "$merge.key", "to": "string", "onError": "", "onNull": ""}}
        task_id = {"$convert": {"input": "$event_id", "to": "string", "onError": "", "onNull": ""}}
        may_be_unfinished = {
            "$or": [{"done_at": None}, {"kept_by": {"$exists": True}}, {"undone_by": {"$exists": True}}]
        }
        in_use = [*newest_task([{"$match": may_be_unfinished}], ["_id"]), {"$match": {"tasks": {"$ne": []}}}]
        pipeline: list[dict[str, Any]] = [
            {"$match": {"tenant_id": self._tenants, "unique_key": names, "state": State.BLOCKED.value}},
            {"$sort": {"position": 1}},
            {"$limit": _BATCH},
            {"$set": {"key_id": {"$concat": ["$tenant_id", join_key("", ""), unique_key]}}},
            first_of_tenant(UNIQUE_KEYS, "key_in_use", ("key_id", "_id"), in_use, ["_id"]),
            {"$set": {"revocations": ["$_id", {"$concat": [task_key(ALL_TENANTS, ""), task_id]}]}},
            {"$lookup": {"from": REVOCATIONS, "localField": "revocations", "foreignField": "_id", "as": "revocations"}},
        ]
        effects = self._effects.with_options(codec_options=TOLERANT)
        with translated():
            options: dict[str, Any] = {"hint": "by_unique_key", "batchSize": _BATCH + 1}
            with effects.aggregate(pipeline, session=transaction.session, **options) as found:
                return first_batch(found, _BATCH)

    def _plan(
        self, plan: _Plan, state: KeyState, documents: Sequence[Document], now: datetime, transaction: Transaction
    ) -> None:
        """Add one key's staged calls to the plan, in order.

        A call that cannot be merged becomes a task, into which the following calls may be merged.
        """
        tasks = [dict(task) for task in (*state.tasks, *self._expected_tasks(state, documents, transaction))]
        changes: dict[str, dict[str, Any]] = defaultdict(dict)
        receiver = None
        for document in documents:
            if _was_revoked(document):
                _plan_revoked_task(plan, document)
                continue
            merge = _merge_of(document, tasks)
            if merge is None:
                receiver = dict(document)
                tasks.insert(0, receiver)
                _plan_own_task(plan, document, awaits_key=state.is_contended)
                continue
            merge.task.update(merge.fields)
            changes[merge.task["_id"]] |= merge.fields
            plan.ended.append(document)
            plan.calls.append(merge.call)
            plan.merged[merge.call.task_id] = merge.task["event_id"]
        for task in tasks:
            if fields := changes.pop(task["_id"], {}):
                own = {"_id": task["_id"], "tenant_id": task["tenant_id"]}
                update = [{"$set": as_expressions({**fields, "updated_at": now})}]
                plan.tasks.append(UpdateOne(own, update, hint=BY_ID))
            if fields or task.get("merge"):
                _plan_announcement(plan, task, now)
        if receiver is not None:
            plan.keys.append(KeyWrite(state.key, receiver["event_id"], receiver["event_id"], state.holder_id))

    def _expected_tasks(
        self, state: KeyState, documents: Sequence[Document], transaction: Transaction
    ) -> list[Document]:
        """Read the unfinished tasks whose ids the calls' senders were given, unless they have been read already."""
        known = {task["event_id"] for task in (*state.tasks, *documents)}
        expected = {_expected_id(document) for document in documents} - known - {""}
        ids = [task_key(state.key.tenant_id, task_id) for task_id in sorted(expected)]
        found = self._read(self._with_ids(ids), TASK_FIELDS, transaction) if ids else ()
        return [task for task in found if self._takes_calls(task, transaction)]

    def _write_plan(self, plan: _Plan, now: datetime, transaction: Transaction) -> None:
        """Make the plan's writes. A new task writes its key, to conflict with any other transaction that adds one."""
        writes: list[UpdateOne | UpdateMany] = [*plan.tasks]
        for has_own_key in (False, True):
            ids = [one["_id"] for one in plan.ended if _has_own_key(one) == has_own_key]
            if ids:
                query = edge_filter(RELAY_STAGED, self._tenants, ids)
                writes.append(UpdateMany(query, relayed_update(has_own_key=has_own_key), hint=BY_ID))
        receipts = []
        for call in plan.calls:
            task_id = plan.merged[call.task_id]
            keep = _EXPECTED_RECEIPT if task_id == unique_of(call).expected else RUN_TTL
            receipts.append(receipt_document(call, task_id, now, keep))
        self._note_writes(plan.keys, now, transaction)
        if writes:
            with translated():
                self._effects.bulk_write(writes, session=transaction.session)
        self._set_in(transaction, RUNS, launch_results(plan.calls, plan.merged))
        self._set_in(transaction, RESULTS, receipts)


def _merge_of(document: Document, tasks: Sequence[dict[str, Any]]) -> _Merge | None:
    """Return how a staged call is merged, or None if it must be a task of its own.

    A debounce and an expiry count from the time of the call, not of the merge. A task that has started is not changed.
    """
    if document.get("received"):  # Its signals would be lost.
        return None
    with suppress(*_DAMAGE):
        call = decode_staged_call(document)
        unique = unique_of(call)
        for task in tasks:
            if not takes(task, call):
                continue
            if not waits(task) or _has_later_call(task, unique, document["created_at"]):
                return _Merge(call, task, {})
            fields = merged_fields(task, call, unique, document["created_at"])
            return _Merge(call, task, {**fields, "last_staged": fields["merged_calls"]})
    return None


def _has_later_call(task: Document, unique: Unique, called_at: datetime) -> bool:
    """Return whether a debounced task has the arguments of a call that was made after a staged one.

    Suppose that sender A stages a call, and sender B calls with the same key before A commits. B cannot see A's call,
    so B's is merged first, and A's older arguments must not replace B's.
    """
    calls = task.get("merged_calls", 0)
    was_staged = "merge" in task or task.get("last_staged") == calls
    was_seen = (task["event_id"], calls) == (unique.expected, unique.calls_seen)
    return unique.debounce is not None and not (was_staged or was_seen) and task["updated_at"] > called_at


def _plan_own_task(plan: _Plan, document: Document, *, awaits_key: bool) -> None:
    """Plan the update that turns a staged call into an ordinary unique task."""
    key = cast("StagedKey", StoredEffect(document).staged_key)
    update = [] if _has_own_key(document) else unstage_update()
    fields = {"unique_key": {"$literal": key.unique_key}, "merge": "$$REMOVE", "last_staged": 0, "updated_at": NOW}
    if awaits_key:
        fields[AWAITS_KEY] = True
    if plan.wakes and not _has_own_key(document):
        fields[WOKEN] = {"$literal": woken_value(0, stored_text(document, "queue"))}
    own = {"_id": document["_id"], "tenant_id": document["tenant_id"]}
    plan.tasks.append(UpdateOne(own, [*update, {"$set": fields}], hint=BY_ID))


def _was_revoked(document: Document) -> bool:
    """Return whether a staged call was revoked before its transaction committed."""
    called_at = StoredEffect(document).created_at
    times = revocation_times(document["revocations"]).values()
    return any(applies(revoked_at, called_at) for revoked_at in times)


def _plan_revoked_task(plan: _Plan, document: Document) -> None:
    """Plan to turn a staged call into a revoked task without a unique key, which a worker drops at once."""
    queue = str(StoredQueue.parse(stored_text(document, "queue")).shared)
    update = [] if _has_own_key(document) else unstage_update()
    unmerged_fields = {"$set": {"unique_key": "$$REMOVE", "merge": "$$REMOVE"}}
    own = {"_id": document["_id"], "tenant_id": document["tenant_id"]}
    plan.tasks.append(UpdateOne(own, [*update, unmerged_fields, *revoke_update(queue)], hint=BY_ID))
    plan.due.append(DueEffect(document["tenant_id"], queue, 0.0, document["_id"]))


def _plan_announcement(plan: _Plan, task: Document, now: datetime) -> None:
    """Plan to tell workers about a new or changed task, because no change stream announces these updates."""
    if _has_own_key(task):
        plan.ordered_tenants.add(task["tenant_id"])
        return
    with suppress(*_DAMAGE):
        delay_s = max(0.0, (task["not_before"] - now).total_seconds())
        plan.due.append(DueEffect(task["tenant_id"], stored_text(task, "queue"), delay_s, task["_id"]))


def _has_own_key(task: Document) -> bool:
    """Return whether a task has an ordering key other than the one that it was given for staging."""
    ordering_key = stored_text(task, "ordering_key")
    return bool(ordering_key) and not is_staging_key(ordering_key)


def _expected_id(document: Document) -> str:
    merge = document.get("merge")
    return stored_text(merge, "expected") if isinstance(merge, dict) else ""


class StagedBatch(NamedTuple):
    """As many staged documents as fit in one write. If it `is_complete`, there are no others."""

    documents: list[dict[str, Any]]
    is_complete: bool


def first_batch(documents: Iterable[dict[str, Any]], limit: int) -> StagedBatch:
    """Return the first documents, stopping at `limit` or once their messages fill one write."""
    taken = []
    size = 0
    for document in documents:
        taken.append(document)
        size += len(stored_text(document, "message"))
        if size >= MAX_GROUP_BYTES or len(taken) == limit:
            return StagedBatch(taken, is_complete=False)
    return StagedBatch(taken, is_complete=True)


def next_positions(field: str, count: int, least: int = 0) -> dict[str, Any]:
    """Return the expression that advances a counter of positions, starting at `least` or later.

    A counter never lags the time in microseconds, so it stays monotonic after it has expired.
    """
    stored = {"$convert": {"input": field, "to": "long", "onError": 0, "onNull": 0}}
    return {"$add": [{"$max": [stored, {"$multiply": [{"$toLong": NOW}, 1000]}, least]}, count]}


def staged_filter(key: StagedKey) -> dict[str, Any]:
    """Return the filter for the effects that are staged under a key."""
    named = {"unique_key": unmerged(key.unique_key)} if key.unique_key else {"ordering_key": EVENTS_KEY.name}
    return {"tenant_id": key.tenant_id, "state": State.BLOCKED.value, **named}


def decode_staged_call(document: Mapping[str, Any]) -> NewTask:
    """Return the call as its sender made it. Raises LookupError, TypeError or ValueError if it is damaged."""
    return NewTask(
        tenant_id=document["tenant_id"],
        task_id=document["event_id"],
        bot_id=document["bot_id"],
        message=document["message"],
        queue=document.get("queue") or "",
        default_queue=document.get("default_queue") or "",
        rank=document.get("rank", 0),
        due=document["merge"]["due"],
        trace=document.get("trace") or {},
        place=stored_place(document.get("place")),
        unique=read_unique(document["merge"]),
        charges=read_charges(document),
        origin=Origin(**document["origin"]) if document.get("origin") else None,
    )


def relayed_update(*, has_own_key: bool) -> list[dict[str, Any]]:
    """Return the update that ends staged work once it is stored elsewhere, and removes its content."""
    kept_ms = RELAYED_KEPT // timedelta(milliseconds=1)
    fields: dict[str, Any] = dict.fromkeys(_CALL_FIELDS, "$$REMOVE")
    fields |= {"bot_id": RELAY, "message": "", "expires_at": {"$add": [NOW, kept_ms]}}
    if not has_own_key:  # The key needs no check, unless the staged work holds it.
        fields["key_changed"] = {"$cond": ["$key_held", True, "$$REMOVE"]}
    (ending,) = edge_update(RELAY_STAGED, TransitionValues(outcome=RELAYED))
    return [{"$set": ending["$set"] | fields}]


def unstage_update() -> list[dict[str, Any]]:
    """Return the update that makes staged work an ordinary task without an ordering key."""
    return [*edge_update(UNSTAGE, TransitionValues()), {"$set": dict.fromkeys(_KEY_FIELDS, "$$REMOVE")}]
