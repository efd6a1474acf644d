"""Merge unique and debounced calls into stored tasks, on MongoDB.

A transaction writes its key's document in `unique_keys`. If senders A and B both call `reindex` with one key, their
transactions thus conflict, and cannot both add a task. No index is unique, and only a task's state decides whether
further calls are merged into it, so a worker has no key to free when the task ends.

A staged call (`staged.py`) writes neither the key's document nor an existing task. While a key has a staged call, its
later calls are staged too, so that they keep their order.

The sender of a relayed call, such as one from a SQL transaction, knows only the call's own id. If the call is merged, a
stored value, its receipt, leads from that id to the task.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from hashlib import sha256
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.limits import RUN_TTL
from outbox_core.common.payload import stored_text
from outbox_core.common.system import retry_transient
from outbox_core.engine.keys.staged import StagedKey, key_of_calls
from outbox_core.engine.keys.store.unique_codec import (
    as_expressions,
    expires_of,
    is_superseded_by,
    merged_fields,
    takes,
    waits,
)
from outbox_core.engine.keys.store.unique_keys_mongo import (
    RECEIPTS,
    UNIQUE_KEYS,
    KeyState,
    KeyWrite,
    UniqueKeys,
    stored_receipts,
)
from outbox_core.engine.keys.turns import AWAITS_KEY
from outbox_core.engine.keys.unique import receipt_key, unique_of
from outbox_core.engine.limits.charges import read_charges
from outbox_core.engine.model.effect import Enqueued, Origin
from outbox_core.engine.model.matches import launch_id_of
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES
from outbox_core.engine.model.states import UNFINISHED
from outbox_core.engine.model.stopped_loops import LOOP_STOP, loop_keys
from outbox_core.engine.model.stored_values import StoredValue
from outbox_core.engine.mongo.client import LINEARIZABLE
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.chunks import ChunkWrites
from outbox_core.engine.store.effects_codec import (
    EFFECTS,
    REVOCATIONS,
    RUNS,
    revocation_times,
    revocations_filter,
    task_document,
)
from outbox_core.engine.store.results_codec import RESULTS, value_document
from outbox_core.engine.workflows.places import stored_place
from outbox_core.errors import InvariantError, TransientError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import NewTask

    Document = Mapping[str, Any]

_AT_ONCE_TRIES = 3
_STARTS_SOON = timedelta(minutes=1)
"""A newer task that is due within this time could finish before an older one's retry does."""


@dataclass
class Merging:
    """What becomes of the unique calls of one write. Each mapping is by the call's id."""

    merged: dict[str, str] = field(default_factory=dict)
    """The task that runs for a call, if that has another id."""
    expected: dict[str, str] = field(default_factory=dict)
    """See `Enqueued.expected`."""
    inserts: dict[str, NewTask] = field(default_factory=dict)
    """The calls to insert, as changed by merging or staging."""
    key_writes: list[KeyWrite] = field(default_factory=list)
    task_changes: list[Document] = field(default_factory=list)


class UniqueWrites(UniqueKeys, ChunkWrites):
    """The part of `enqueue` that merges calls. It needs a transaction."""

    def _merge(
        self, tasks: Sequence[NewTask], now: datetime, transaction: Transaction | None
    ) -> tuple[Sequence[NewTask], Merging]:
        """Return the tasks that remain to be inserted, and what has become of the unique calls."""
        tasks = self._still_to_merge(tasks, transaction)
        merging = Merging()
        by_key = _calls_by_key(tasks)
        if not by_key:
            return tasks, merging
        if transaction is None:
            raise InvariantError("a unique call needs a transaction")
        states = self._key_states(by_key, transaction)
        existing = self._existing(tasks, transaction)
        self._complete_states(states, by_key, transaction)
        for key, calls in by_key.items():
            _merge_new_calls(merging, states[key], calls, existing, now)
        self._note_writes(merging.key_writes, now, transaction)
        self._change_tasks(merging.task_changes, transaction)
        self._set_in(transaction, RUNS, launch_results(tasks, merging.merged))
        self._set_in(transaction, RESULTS, _receipts(tasks, merging.merged, now))
        return _tasks_to_insert(tasks, merging), merging

    def _complete_states(
        self,
        states: Mapping[StagedKey, KeyState],
        by_key: Mapping[StagedKey, Sequence[NewTask]],
        transaction: Transaction,
    ) -> None:
        """Search for the tasks of the keys that `_needs_search` selects, and refresh the keys of staged calls."""
        undecided = [state for state in states.values() if _needs_search(state, by_key[state.key])]
        if undecided:
            self._search_tasks(undecided, transaction)
        staged = [states[key] for key, calls in by_key.items() if unique_of(calls[0]).is_staged]
        self._refresh(staged)
        # The signals of a new call would overtake those that wait in a failed one.
        vacant = [one for one in states.values() if not one.tasks and unique_of(by_key[one.key][0]).until_finished]
        self._search_failed([one for one in vacant if by_key[one.key][0].signal], transaction, has_received=False)
        self._search_failed([one for one in vacant if not by_key[one.key][0].signal], transaction, has_received=True)

    def _still_to_merge(self, tasks: Sequence[NewTask], transaction: Transaction | None) -> Sequence[NewTask]:
        """Return the tasks without the relayed calls that have a receipt, because those are merged already.

        A revoked call loses its unique key, and so becomes a separate task.
        """
        relayed = [task for task in tasks if task.unique and task.relayed]
        if not relayed:
            return tasks
        query = {"_id": {"$in": [receipt_key(task.task_id) for task in relayed]}}
        receipts = {one["_id"] for one in self._find_in(transaction, RESULTS, query, ["_id"])}
        revocations = self.revocations_of(relayed)
        return [
            replace(task, unique=None) if task.is_revoked(revocations) else task
            for task in tasks
            if receipt_key(task.task_id) not in receipts
        ]

    def revocations_of(self, tasks: Sequence[NewTask]) -> Mapping[str, datetime]:
        """Return the stored revocations that may apply to these calls, in the form that `NewTask.is_revoked` needs."""
        of_loops = {task_key(task.tenant_id, task.task_id): keys for task in tasks if (keys := loop_keys(task))}
        wanted = [key for task in tasks for key in task.revocation_keys()]
        wanted += dict.fromkeys(key for keys in of_loops.values() for key in keys)
        if not wanted:
            return {}
        query = revocations_filter(wanted)
        times = dict(revocation_times(self._find(REVOCATIONS, query, hint=BY_ID, batch_size=2 * len(wanted) + 1)))
        for effect_id, keys in of_loops.items():
            if any(times[key] + LOOP_STOP >= self._now() for key in keys if key in times):
                times[effect_id] = self._now() + LOOP_STOP  # As if its own id had been revoked since it was called.
        return times

    def _existing(self, tasks: Sequence[NewTask], transaction: Transaction | None) -> set[str]:
        """Return the effect ids of the unique calls that are stored already. No call may be merged into those."""
        ids = [task_key(task.tenant_id, task.task_id) for task in tasks if task.unique and task.may_exist]
        query = {"_id": {"$in": ids}, "tenant_id": self._tenants}
        return {one["_id"] for one in self._find_in(transaction, EFFECTS, query, ["_id"])} if ids else set()

    def merge_at_once(self, call: NewTask) -> Enqueued | None:
        """Merge a unique call into its key's waiting task without a transaction.

        Returns None if that is not possible, for example because the key has no task, or its task has been claimed.

        Merge a call with one update. Transactions on one key abort each other, whereas updates only take turns.
        """
        unique = unique_of(call)
        key = StagedKey(self._tenant, unique.key)
        for _ in range(_AT_ONCE_TRIES):
            state = self._key_states([key], None)[key]
            if state.staged_id or not state.tasks:
                return None
            (task,) = state.tasks
            if task.get("claims") or task["unique_key"] != unique.key or not waits(task):
                return None
            self.store_chunks(call.chunks)
            now = self._now()
            fields = merged_fields(task, call, unique, now)
            query = {**self._with_ids([task["_id"]]), "state": task["state"], "claims": 0, "revoked": {"$ne": True}}
            if "message" in fields and expires_of(call, now):  # Its expiry depends on the stored one.
                query["message"] = task["message"]
            if "queue" in fields:
                query["queue"] = task.get("queue")
            if self._merge_once(query, _concurrent_update(fields, call), call.task_id):
                return Enqueued(now, merged={call.task_id: task["event_id"]})
        return None

    def _merge_once(self, query: Document, update: Sequence[Document], call_id: str) -> bool:
        """Update the task, and return whether the call was merged. After a lost response, read the task to tell."""
        try:
            return self._update(query, update)
        except TransientError:
            deadline = self._clock.monotonic() + self._limits.gap_grace.total_seconds()
            return call_id in retry_transient(self._clock, deadline, partial(self._merged_ids, query["_id"]["$in"]))

    def _merged_ids(self, effect_ids: Sequence[str]) -> Sequence[str]:
        """Return the ids of the calls that `merge_at_once` has most recently merged into a task.

        The read is linearizable. A majority read may miss a write that will survive a failover, and a local read may
        show one that will not.
        """
        effects = self._effects.with_options(read_concern=LINEARIZABLE)
        with translated():
            task = effects.find_one(self._with_ids(effect_ids), ["merged_ids"], hint=BY_ID) or {}
        return list(task.get("merged_ids", ()))

    def unique_task(self, key: str) -> str | None:
        """Return the id of an unfinished task that has a unique key and was not revoked, or None."""
        query = {"tenant_id": self._tenant, "unique_key": {"$in": [key], "$gt": ""}, "revoked": {"$ne": True}}
        query["state"] = {"$in": [state.value for state in UNFINISHED]}
        tasks = self._find(EFFECTS, query, ["event_id", AWAITS_KEY], latest=True)
        return min(((AWAITS_KEY in task, task["event_id"]) for task in tasks), default=(False, None))[1]

    def newer_call(self, task_id: str, key: str) -> str | None:
        """Return the message of the newest task that supersedes `task_id` under a debounce key, or None.

        A later task counts only if it has run or soon will, and was not revoked or cancelled.
        """
        newest_first = dict.fromkeys(pair[1] for pair in reversed(stored_receipts(self._key(key, "receipts"))))
        ids = [task_key(self._tenant, one) for one in takewhile(lambda one: one != task_id, newest_first)]
        if not ids:
            return None
        own_id = task_key(self._tenant, task_id)
        fields = ["debounce_key", "message", "revoked", "outcome", "claims", "not_before", "origin", "rank", "position"]
        tasks = {task["_id"]: task for task in self._read(self._with_ids([own_id, *ids]), fields)}
        soon = self._now() + _STARTS_SOON
        own = tasks.get(own_id, {})
        newest = own
        for task in filter(None, map(tasks.get, reversed(ids))):
            is_stopped = task.get("revoked") or task.get("outcome") in CANCELLED_OUTCOMES
            runs = (
                task.get("debounce_key") == key and not is_stopped and (task.get("claims") or task["not_before"] < soon)
            )
            if runs and is_superseded_by(newest, task):
                newest = task
        return None if newest is own else stored_text(newest, "message")

    def _key(self, key: str, name: str) -> Document:
        query = {"_id": {"$in": [join_key(self._tenant, key)]}, "tenant_id": self._tenant}
        return next(iter(self._find(UNIQUE_KEYS, query, [name], hint=BY_ID)), {})

    def _find_in(
        self,
        transaction: Transaction | None,
        collection: str,
        query: Mapping[str, Any],
        fields: Sequence[str],
    ) -> Sequence[Mapping[str, Any]]:
        """Return the documents that match a filter on `_id`, as a transaction sees them."""
        if transaction is None:
            raise InvariantError("a unique call needs a transaction")
        with translated():
            return list(self._in(transaction, collection).find(query, fields, hint=BY_ID, session=transaction.session))


def _calls_by_key(tasks: Sequence[NewTask]) -> dict[StagedKey, list[NewTask]]:
    by_key: dict[StagedKey, list[NewTask]] = defaultdict(list)
    for task in tasks:
        if task.unique:
            by_key[StagedKey(task.tenant_id, task.unique.key)].append(task)
    return by_key


def _tasks_to_insert(tasks: Sequence[NewTask], merging: Merging) -> list[NewTask]:
    remaining = []
    for task in tasks:
        if task.task_id in merging.inserts:
            remaining.append(merging.inserts[task.task_id])
        elif task.task_id not in merging.merged:
            remaining.append(task)
    return remaining


def _needs_search(state: KeyState, calls: Sequence[NewTask]) -> bool:
    """Return whether all of a key's unfinished tasks must be read.

    The task of the last write is usually enough, which saves a call from reading all the tasks that are retrying.
    """
    return not state.knows_newest or state.is_contended or (not state.tasks and unique_of(calls[0]).until_finished)


def _merge_new_calls(
    merging: Merging, state: KeyState, calls: Sequence[NewTask], existing: set[str], now: datetime
) -> None:
    """Merge the calls of one key that are not stored yet. A repeated write gets the task that it got before."""
    call_ids = [call.task_id for call in calls]
    write_id = sha256(" ".join(call_ids).encode()).hexdigest()[:32]
    earlier_task_id = dict(state.receipts).get(write_id)
    if earlier_task_id:
        merging.merged |= dict.fromkeys(call_ids, earlier_task_id)
        return
    new_calls = [call for call in calls if task_key(call.tenant_id, call.task_id) not in existing]
    if new_calls:
        _merge_key(merging, state, new_calls, write_id, now)


def _merge_key(merging: Merging, state: KeyState, calls: Sequence[NewTask], write_id: str, now: datetime) -> None:
    """Decide whether the calls of one key are staged, merged into a stored task, or combined into a new one.

    All of them go to the same task, so a stored task is used only if every call may be merged into it.
    """
    holder_first = sorted(state.tasks, key=lambda task: AWAITS_KEY in task)
    stored = next((task for task in holder_first if all(takes(task, call) for call in calls)), None)
    if state.is_contended or (state.tasks and stored is None and unique_of(calls[0]).until_finished):
        calls = [replace(call, unique=replace(unique_of(call), awaits_key=True)) for call in calls]
    has_started = stored is not None and not waits(stored)
    is_staged = any(unique_of(call).is_staged for call in calls)
    if (is_staged or state.staged_id) and not has_started:
        _stage(merging, calls, stored or {"event_id": state.staged_id or calls[0].task_id})
        return
    task_id = stored["event_id"] if stored else calls[0].task_id
    if stored is None:
        merging.inserts[task_id] = _combined(calls, now)
    elif not has_started:  # A write to a running task would abort its transaction, or delay its outcome.
        merging.task_changes.append(_changes(stored, calls, now))
    merging.merged |= {call.task_id: task_id for call in calls if call.task_id != task_id}
    if not is_staged:
        merging.key_writes.append(KeyWrite(state.key, write_id, task_id, state.holder_id))


def _stage(merging: Merging, calls: Sequence[NewTask], likely: Document) -> None:
    """Plan to store the calls as staged, for a worker to merge later.

    `likely` is the task into which they will probably be merged. A sender that has no id for its call yet gets the id
    of that task.
    """
    task_id = likely["event_id"]
    for call in calls:
        unique = replace(unique_of(call), is_staged=True)
        keeps_own_id = call.relayed or call.origin or call.is_occurrence
        if call.task_id != task_id and not keeps_own_id:
            unique = replace(unique, expected=task_id, calls_seen=likely.get("merged_calls", 0))
            merging.merged[call.task_id] = task_id
            merging.expected[call.task_id] = task_id
        merging.inserts[call.task_id] = replace(call, unique=unique, key=call.key or key_of_calls(unique.key))


def _concurrent_update(fields: Document, call: NewTask) -> list[Document]:
    """Return an update that sets `merged_fields`, without undoing those of a call that was merged meanwhile."""
    values = as_expressions(fields)
    unique = unique_of(call)
    earlier = {"$ifNull": ["$merged_ids", []]}
    values["merged_ids"] = {"$slice": [{"$concatArrays": [earlier, [{"$literal": call.task_id}]]}, -RECEIPTS]}
    values["merged_calls"] = {"$add": [{"$ifNull": ["$merged_calls", 0]}, 1]}
    if "not_before" in fields and unique.debounce != timedelta(0):
        values["not_before"] = {"$max" if unique.debounce else "$min": ["$not_before", fields["not_before"]]}
    return [{"$set": values}]


def _changes(task: Document, calls: Sequence[NewTask], now: datetime) -> Document:
    """Return a task's ids, and the fields that change when the calls are merged into it in order."""
    changes = {"_id": task["_id"], "tenant_id": task["tenant_id"]}
    for call in calls:
        changes |= merged_fields({**task, **changes}, call, unique_of(call), now)
    return changes


def launch_results(tasks: Sequence[NewTask], merged: Mapping[str, str]) -> list[Document]:
    """Return the changes that make the run records of launches name the tasks that their calls were merged into."""
    return [
        {
            "_id": launch_id_of(task.tenant_id, task.origin, task.trace),
            "tenant_id": task.tenant_id,
            "result": {"task_id": merged[task.task_id]},
        }
        for task in tasks
        if task.origin and not (task.continues or task.members) and task.task_id in merged
    ]


def _receipts(tasks: Sequence[NewTask], merged: Mapping[str, str], now: datetime) -> list[Document]:
    """Return the calls' receipts. One under a task's own effect id tells that task that signals may use other ids."""
    receipts = []
    for call in tasks:
        task_id = merged.get(call.task_id, call.task_id)
        if (call.relayed or call.matched_at) and task_id != call.task_id:
            receipts.append(receipt_document(call, task_id, now, RUN_TTL))
            if call.relayed and unique_of(call).until_finished:
                receipts.append({**receipts[-1], "_id": receipt_key(task_key(call.tenant_id, task_id))})
    return list({receipt["_id"]: receipt for receipt in receipts}.values())


def receipt_document(call: NewTask, task_id: str, now: datetime, keep: timedelta) -> Document:
    """Return the stored value that leads from a merged call's id to its task."""
    value = StoredValue(task_key(call.tenant_id, task_id), "")
    return {**value_document(receipt_key(call.task_id), value, now, keep), "tenant_id": call.tenant_id}


def _combined(calls: Sequence[NewTask], now: datetime) -> NewTask:
    """Return the first call, with the others merged into it."""
    document = task_document(calls[0], now, {}, 0)
    document |= _changes(document, calls[1:], now)
    origin = Origin(**document["origin"]) if document.get("origin") else None
    return replace(
        calls[0],
        message=document["message"],
        due=document["not_before"],
        origin=origin,
        trace=document["trace"],
        place=stored_place(document.get("place")),
        rank=document["rank"],
        charges=read_charges(document),
        merged_calls=document.get("merged_calls", 0),
    )
