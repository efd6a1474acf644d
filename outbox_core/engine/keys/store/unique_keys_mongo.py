"""Read and write the state of unique keys on MongoDB.

Each key has a document that lists its latest writes and names its newest task. From there, a read finds the tasks into
which a call may be merged, and the key's staged calls, which still wait to be merged.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from pymongo import UpdateOne

from outbox_core.common.ids import join_key, task_key
from outbox_core.common.tags import TAGS
from outbox_core.engine.keys.named import AWAITS_RELAY
from outbox_core.engine.keys.staged import UNMERGED, StagedKey, unmerged
from outbox_core.engine.keys.store.unique_codec import STARTED, as_expressions
from outbox_core.engine.keys.turns import AWAITS_KEY, UNSHARED
from outbox_core.engine.model.awaited import awaited_tasks, has_undos_to_end
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import LOCAL, TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.base import first_of_tenant
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.relatives import RelativeWrites
from outbox_core.engine.store.transitions_codec import own_entry
from outbox_core.engine.workflows.store.steps_codec import MOVES_SIGNALS

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction

    Document = Mapping[str, Any]

UNIQUE_KEYS = "unique_keys"

RECEIPTS = 100
"""How many writes a key remembers, so that a write which is repeated after a lost response changes nothing."""

TASK_FIELDS = [
    "tenant_id", "event_id", "unique_key", "state", "message", "not_before", "created_at", "merged_calls", "queue",
    "rank", "position", AWAITS_RELAY,
    "revoked", "claims", "outcome", "done_at", "replaced_by", "origin", "ordering_key", "updated_at", "last_staged",
    "without_undo", "received", AWAITS_KEY, TAGS, *STARTED,
]  # fmt: skip

_SPARE_ROWS = 10


@dataclass
class KeyState:
    """What is known of one tenant's unique key."""

    key: StagedKey
    receipts: list[list[str]] = field(default_factory=list)
    """Pairs of a write's id and its task's id, oldest first."""
    knows_newest: bool = False
    """Whether the task of the last write has been looked up. It is False if the key is new or has expired."""
    tasks: list[Document] = field(default_factory=list)
    """The unfinished tasks into which calls may be merged, newest first."""
    staged_id: str = ""
    """The id of one of its staged calls, if it has any."""
    holder_id: str = ""
    """The id of a task that has the key but takes no calls: an unshared one, or one that is revoked and still runs."""

    @property
    def is_contended(self) -> bool:
        """Whether such a task has the key or is next to get it, so that a new task must wait for its turn."""
        return bool(self.holder_id) or any(task.get(UNSHARED) for task in self.tasks)


class KeyWrite(NamedTuple):
    """The record that one write's calls with a unique key have become, or were merged into, one task."""

    key: StagedKey
    write_id: str
    task_id: str
    holder_id: str = ""
    """See `KeyState.holder_id`. The key's document keeps naming that task as its newest."""


def newest_task(stages: Sequence[Document], fields: Sequence[str]) -> list[dict[str, Any]]:
    """Return the stages that join the task of a key's last write to the key's document, as `tasks`."""
    newest = {"$cond": [{"$eq": [{"$type": "$newest"}, "string"]}, "$newest", ""]}
    return [
        {"$set": {"effect_id": {"$concat": ["$tenant_id", task_key("", ""), newest]}}},
        first_of_tenant(EFFECTS, "tasks", ("effect_id", "_id"), stages, fields),
    ]


class UniqueKeys(RelativeWrites):
    """The reads and writes of unique keys."""

    def _note_writes(self, writes: Sequence[KeyWrite], now: datetime, transaction: Transaction) -> None:
        """Record the writes in their keys' documents. Two transactions that write the same key then conflict."""
        earlier = {"$cond": [{"$isArray": "$receipts"}, "$receipts", []]}
        updates = []
        for key, write_id, task_id, holder_id in writes:
            receipts = {"$slice": [{"$concatArrays": [earlier, {"$literal": [[write_id, task_id]]}]}, -RECEIPTS]}
            fields = {"receipts": receipts, "newest": {"$literal": holder_id or task_id}, "at": now}
            own = {"_id": join_key(*key), "tenant_id": key.tenant_id}
            updates.append(UpdateOne(own, [{"$set": fields}], upsert=True, hint=BY_ID))
        if updates:
            with translated():
                self._in(transaction, UNIQUE_KEYS).bulk_write(updates, session=session_of(transaction))

    def _change_tasks(self, changes: Sequence[Document], transaction: Transaction) -> None:
        """Store the `merged_fields` of tasks. Each change also has its task's `_id` and `tenant_id`."""
        writes = [
            UpdateOne({"_id": one["_id"], "tenant_id": one["tenant_id"]}, [{"$set": as_expressions(one)}], hint=BY_ID)
            for one in changes
        ]
        if writes:
            with translated():
                self._in(transaction, EFFECTS).bulk_write(writes, session=session_of(transaction))

    def _key_states(self, keys: Collection[StagedKey], transaction: Transaction | None) -> dict[StagedKey, KeyState]:
        """Read each key with the task of its last write and its first staged call, in one command."""
        by_id = {join_key(*key): KeyState(key) for key in keys}
        names = {join_key(*key): unmerged(key.unique_key) for key in keys}
        is_staged = {"$match": {"unique_key": {"$gt": ""}, "state": State.BLOCKED.value}}
        pipeline: list[dict[str, Any]] = [
            {"$match": {"_id": {"$in": list(by_id)}, "tenant_id": self._tenants}},
            *newest_task((), TASK_FIELDS),
            {"$set": {"unmerged": own_entry(names)}},
            first_of_tenant(EFFECTS, "staged", ("unmerged", "unique_key"), [is_staged], ["event_id"]),
        ]
        documents = self._in(transaction, UNIQUE_KEYS).with_options(codec_options=TOLERANT, read_concern=LOCAL)
        with translated():
            options: dict[str, Any] = {"hint": "_id_", "batchSize": len(by_id) + 1}
            found = list(documents.aggregate(pipeline, session=session_of(transaction), **options))
        for document in found:
            state = by_id[document["_id"]]
            state.receipts = stored_receipts(document)
            # A stored key may lack `newest`, or have receipts that were added without it.
            state.knows_newest = bool(state.receipts) and state.receipts[-1][1] == document.get("newest")
            state.tasks = [task for task in document["tasks"] if self._takes_calls(task, transaction)]
            for task in document["tasks"]:
                is_stopping = task["state"] == State.CLAIMED and task.get("revoked") and not task.get(AWAITS_KEY)
                if is_stopping or (state.tasks and _holds_unshared(task)):
                    state.holder_id = task["event_id"]
            state.staged_id = next((call["event_id"] for call in document["staged"]), "")
        return {state.key: state for state in by_id.values()}

    def _search_tasks(self, states: Sequence[KeyState], transaction: Transaction) -> None:
        """Fill in each state with all the key's unfinished tasks, and one of its staged calls if it has any.

        One command usually finds both. A key can have any number of staged calls, so they are not all read.
        """
        keys = [state.key.unique_key for state in states]
        limit = 2 * len(keys) + _SPARE_ROWS
        found = self._unfinished([*keys, *map(unmerged, keys)], transaction, limit=limit)
        if len(found) == limit:
            found = self._unfinished(keys, transaction)
            for key in (state.key for state in states):
                staged = {"tenant_id": key.tenant_id, "state": State.BLOCKED.value}
                found += self._unfinished([unmerged(key.unique_key)], transaction, limit=1, only=staged)
        by_key = {state.key: state for state in states}
        for state in states:
            state.tasks = []
        for task in sorted(found, key=lambda task: task["created_at"], reverse=True):
            state_of_task = by_key.get(StagedKey(task["tenant_id"], task["unique_key"].removeprefix(UNMERGED)))
            if state_of_task is None:  # Another tenant's call has this key.
                continue
            if StoredEffect(task).staged_key:
                state_of_task.staged_id = task["event_id"]
            else:
                state_of_task.tasks.append(task)
                if _holds_unshared(task):
                    state_of_task.holder_id = task["event_id"]

    def _search_failed(self, states: Sequence[KeyState], transaction: Transaction, *, has_received: bool) -> None:
        """Give each state the first of its key's failed tasks that an operator can still retry, marked as started.

        With `has_received`, only a task counts that has got a signal from `receive`.
        """
        by_key = {state.key: state for state in states}
        if not by_key:
            return
        query: dict[str, Any] = {"unique_key": {"$in": [key.unique_key for key in by_key], "$gt": ""}}
        query |= {"tenant_id": self._tenants, "state": State.FAILED.value, "undone_by": None, "revoked": {"$ne": True}}
        query |= {MOVES_SIGNALS: True} if has_received else {}
        with translated():  # There is no hint, because the index is missing until the schema is applied.
            found = list(self._in(transaction, EFFECTS).find(query, TASK_FIELDS, session=transaction.session))
        for task in sorted(found, key=itemgetter("event_id"), reverse=True):
            if state := by_key.get(StagedKey(task["tenant_id"], task["unique_key"])):
                state.tasks = [{**task, "may_have_run": True}]

    def _refresh(self, states: Sequence[KeyState]) -> None:
        """Read the keys' tasks again outside the transaction, whose snapshot may be old. It will not write them."""
        ids = [task["_id"] for state in states for task in state.tasks]
        ids += [task_key(state.key.tenant_id, state.staged_id) for state in states if state.staged_id]
        if not ids:
            return
        current = {task["_id"]: task for task in self._read(self._with_ids(ids), TASK_FIELDS)}
        for state in states:
            tasks = [current.get(task["_id"], task) for task in state.tasks]
            state.tasks = [task for task in tasks if self._takes_calls(task, None)]
            staged = current.get(task_key(state.key.tenant_id, state.staged_id))
            if staged is not None and not self._takes_calls(staged, None):
                state.staged_id = ""

    def _takes_calls(self, task: Document, transaction: Transaction | None) -> bool:
        """Return whether calls may be merged into a task: it has a unique key, and is neither revoked nor finished.

        A task with undos counts as unfinished until they have ended, so that no new task runs beside them. So does a
        stopped task whose called tasks have undos.
        """
        if not task.get("unique_key"):
            return False
        stored = StoredEffect(task)
        if stored.undone_by:
            return any(_is_undoing(undo, stored) for undo in self.relatives([stored.undone_by], transaction))
        if stored.was_stopped and stored.waiting_calls and not (stored.has_undo or stored.skips_undo):
            read = partial(self.relatives, transaction=transaction)
            return has_undos_to_end(read, list(awaited_tasks(read, stored)))
        will_be_undone = stored.has_undo and not stored.skips_undo
        return (will_be_undone or not stored.is_revoked) and self._has_unfinished(stored, transaction)

    def _renew_key(self, task: Document, transaction: Transaction | None) -> None:
        """Keep a key's document, or restore it if it has expired. Only that document leads to a task that has ended."""
        task_id = task["event_id"]
        own = {"_id": join_key(task["tenant_id"], task["unique_key"]), "tenant_id": task["tenant_id"]}
        update = {"$set": {"at": self._now()}, "$setOnInsert": {"receipts": [[task_id, task_id]], "newest": task_id}}
        with translated():
            keys = self._in(transaction, UNIQUE_KEYS)
            keys.update_one(own, update, upsert=True, hint=BY_ID, session=session_of(transaction))

    def _unfinished(
        self, unique_keys: Sequence[str], transaction: Transaction, *, limit: int = 0, only: Document | None = None
    ) -> list[dict[str, Any]]:
        query = {
            "tenant_id": self._tenants,
            "unique_key": {"$in": list(unique_keys), "$gt": ""},
            "state": {"$in": [state.value for state in UNFINISHED]},
            "$or": [{"revoked": {"$ne": True}}, {"has_undo": True, "without_undo": None}],
            **(only or {}),
        }
        with translated():  # There is no hint, because the index is missing until the schema is applied.
            found = self._in(transaction, EFFECTS).find(query, TASK_FIELDS, limit=limit, session=transaction.session)
            return list(found)


def _holds_unshared(task: Document) -> bool:
    return bool(task.get(UNSHARED)) and not task.get(AWAITS_KEY)


def _is_undoing(undo: StoredEffect, task: StoredEffect) -> bool:
    """Return whether a call of `outbox.undo` is unfinished, and is the task's own rather than its caller's."""
    return undo.is_unfinished and undo.place is not None and undo.place.parent == task.task_id


def stored_receipts(key: Document) -> list[list[str]]:
    """Return a key's pairs of a write's id and its task's id, without those that are malformed."""
    stored = key.get("receipts")
    if not isinstance(stored, list):
        return []
    return [pair for pair in stored if isinstance(pair, list) and list(map(type, pair)) == [str, str]]
