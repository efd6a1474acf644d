"""Move stored tasks, remove their data, and find those that a workflow still needs."""

from __future__ import annotations

import json
import re
from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import pymongo

from outbox_core.common.ids import ID_PATTERN, OWN_TASKS, join_key, split_key, task_key
from outbox_core.common.payload import stored_ids, stored_text
from outbox_core.effects.causes import SOURCE
from outbox_core.effects.chunks import CHUNK_CHECK, is_large, listed_chunks
from outbox_core.effects.model import ACCUMULATE, STORE_CALLS, TASK
from outbox_core.effects.order import EPOCH
from outbox_core.effects.outcomes import DELIVERED, DISCARDED, TransitionValues
from outbox_core.effects.places import Place, root_key
from outbox_core.effects.states import DISCARD, UNFINISHED, State
from outbox_core.effects.stored import StoredEffect
from outbox_core.effects.stored_queues import moved_queue
from outbox_core.stores.codec.chords import CHORDS, chord_key
from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.codec.erasure import DONE_BUILT_IN, ERASED_MESSAGE, WITH_MESSAGE
from outbox_core.stores.codec.paths import PATH_FIELDS
from outbox_core.stores.codec.results import RESULTS, result_key
from outbox_core.stores.codec.transitions import NOW, edge_filter, edge_update
from outbox_core.stores.mongo.client import TOLERANT, estimated_now
from outbox_core.stores.mongo.effects.chunks import CHUNKS
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.features import UnlessIndexIsPending
from outbox_core.stores.mongo.indexes import BY_ID
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction

    Document = Mapping[str, Any]

SCAN_S = 86_400
_DONE = State.DONE.value
_DATA = (
    "steps",
    "set_aside",
    "signals",
    "last_error",
    "traceback",
    "log",
    "history",
    "waits_for",
    "error_step",
    *PATH_FIELDS,
    "chunks",
    "review_at",
)
_ERASE = {
    **dict.fromkeys(_DATA, "$$REMOVE"),
    "message": ERASED_MESSAGE,
    "result": "",
    "trace": {"$cond": [f"$trace.{SOURCE}", {SOURCE: f"$trace.{SOURCE}"}, "$$REMOVE"]},
    "ordering_key": {"$cond": ["$key_changed", "$ordering_key", "$$REMOVE"]},
    "erased": True,
}
_RUN_DETAILS = ("not_before", "due_at", "matched_at", "claimed_at", "claimed_by", "ran", "runs_alone")
_OMITTED_IF_UNSET = ("attempts", "retries", "origin.dependent", "origin.shared", "origin.provisional")
_KEEP_IDS = {
    **_ERASE,
    **dict.fromkeys((*_RUN_DETAILS, "attributes", "default_queue", "rank"), "$$REMOVE"),
    **{name: {"$cond": [f"${name}", f"${name}", "$$REMOVE"]} for name in _OMITTED_IF_UNSET},
    "claim_id": {"$cond": ["$batch_size", "$claim_id", "$$REMOVE"]},  # An erasure follows it to the batch's calls.
}
"""Leaves a subscribed task with its outcome, and the ids that lead to it and from it."""

_RELATIONS = [
    "tenant_id",
    "event_id",
    "bot_id",
    "done_at",
    "keeps_id",
    "origin",
    "members",
    "related",
    "place",
    "debounce_key",
]
_SUCCESS = r'^\{"status": ?"SUCCESS"'
"""Matches a successful result in JSON. The store cannot read the output of other serializers."""

SENDING = timedelta(minutes=5)
"""A chunk that was written this recently may belong to another call that is about to be stored."""


class MongoTaskData:
    """The queries that span tenants. They may raise TransientError."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self._database = database.with_options(codec_options=TOLERANT)

    def to_review(self, now: datetime, limit: int) -> Sequence[StoredEffect]:
        """Return the done tasks whose retention may have ended. One without a valid tenant stays for the week."""
        query = {
            "tenant_id": {"$regex": rf"^{ID_PATTERN}\z"},
            "state": _DONE,
            "review_at": {"$exists": True, "$lte": now},
            "done_at": {"$type": "date"},
        }
        effects = self._database[EFFECTS]
        with translated():
            return list(
                map(StoredEffect, effects.find(query, _RELATIONS, hint="review", limit=limit, batch_size=limit + 1))
            )

    def forget_failures(self, effect_ids: Document) -> None:
        """Remove the recent failures whose effect ids match a condition."""
        of_effects = {"$elemMatch": effect_ids}
        with translated():
            self._database["activity"].update_many(
                {"failures": {"$elemMatch": of_effects}}, {"$pull": {"failures": of_effects}}
            )


class MongoTenantTasks:
    """One tenant's `TaskData` on MongoDB."""

    def __init__(self, database: Database[dict[str, Any]], tenant_id: str) -> None:
        self._tenant = tenant_id
        self._database = database.with_options(codec_options=TOLERANT)
        self._effects = self._database[EFFECTS]
        self._chords = self._database[CHORDS]

    def move(self, rows: Sequence[StoredEffect], queue: str, transaction: Transaction) -> int:
        by_queue = defaultdict(list)
        for row in rows:
            by_queue[row.queue, row.is_match].append(row)
        moved = 0
        for (old, is_match), some in by_queue.items():
            query = {**self._with_ids(some), "queue": old or None, "state": {"$nin": [State.CLAIMED.value, _DONE]}}
            update = {"$set": {"queue": moved_queue(old, queue) or None}}
            if is_match:
                update["$set"]["moved_to"] = queue
            with translated():
                moved += self._effects.update_many(
                    query, update, hint=BY_ID, session=transaction.session
                ).modified_count
        return moved

    def needed(self, rows: Sequence[StoredEffect], states: Collection[State]) -> set[str]:
        wanted = {"tenant_id": self._tenant, "state": {"$in": [state.value for state in states]}}
        with translated():
            open_chords = self._open_chords(rows, wanted)
            keys = {row.effect_id: _canvas_keys(row) for row in rows}
            every = {key for own in keys.values() for key in own}
            found = self._values("related", every, wanted, **{"$exists": True})
            found |= self._values("_id", every, wanted)
            unfinished = {**wanted, "state": {"$in": [state.value for state in UNFINISHED]}}
            debounced = self._values(
                "unique_key", filter(None, (row.debounce_key for row in rows)), unfinished, **{"$gt": ""}
            )
        return {
            row.effect_id
            for row in rows
            if row.is_continued
            or keys[row.effect_id] & found
            or _chord_ids([row]) & open_chords
            or row.debounce_key in debounced
        }

    def not_erasable(self, rows: Sequence[StoredEffect]) -> set[str]:
        return self._not_erasable(rows, set())

    def _not_erasable(self, rows: Sequence[StoredEffect], seen: set[str]) -> set[str]:
        """Check the tasks, and then the copies of their results in each group around them."""
        refused = self.needed(rows, UNFINISHED) | self._awaiting_retry(rows)
        accumulators = [task for task in self._accumulators(rows, None) if task.effect_id not in seen]
        if not accumulators:
            return refused
        needed_ids = self._not_erasable(accumulators, seen | {task.effect_id for task in accumulators})
        needed_chords = {key for task in accumulators if task.effect_id in needed_ids for key in task.related}
        for row in rows:
            if any(root_key(chord_id) in needed_chords for chord_id in _chords_with_results([row])):
                refused.add(row.effect_id)
        return refused

    def _accumulators(self, rows: Sequence[StoredEffect], transaction: Transaction | None) -> list[StoredEffect]:
        """Return the calls of `outbox.accumulate` that have copied these tasks' results."""
        chord_ids = _chords_with_results(rows)
        if not chord_ids:
            return []
        query = {
            "tenant_id": self._tenant,
            "related": {"$in": [root_key(chord_id) for chord_id in chord_ids], "$exists": True},
            "bot_id": ACCUMULATE,
            "outcome": DELIVERED,
            "erased": None,
        }
        with translated():
            found = self._effects.find(query, {"message": 0, "result": 0}, session=session_of(transaction))
            return list(map(StoredEffect, found))

    def _awaiting_retry(self, rows: Sequence[StoredEffect]) -> set[str]:
        """Return the ids of the done ones whose chord could still finish if a failed member or body were retried."""
        done = [row for row in rows if row.state == _DONE and row.members]
        failed = {"tenant_id": self._tenant, "state": State.FAILED.value}
        with translated():
            query: dict[str, Any] = {"tenant_id": self._tenant, "chord_id": {"$in": list(_chord_ids(done))}}
            query["$or"] = [{"error": {"$gt": ""}}, {"related": {"$exists": True}}]
            parts = self._chords.find(query, ["chord_id", "task_id", "related"], hint="by_chord") if done else ()
            chords = {
                key: part["chord_id"]
                for part in parts
                for one in stored_ids([part.get("task_id"), *stored_ids(part.get("related"))])
                for key in (one, task_key(self._tenant, one))
            }
            found = self._values("_id", chords, failed) | self._values("related", chords, failed, **{"$exists": True})
        return {row.effect_id for row in done if _chord_ids([row]) & {chords.get(key) for key in found}}

    def _values(self, field: str, values: Iterable[str], query: Document, **bounds: object) -> set[str]:
        listed = list(values)
        return set(self._effects.distinct(field, {**query, field: {"$in": listed, **bounds}})) if listed else set()

    def _open_chords(self, rows: Sequence[StoredEffect], wanted: Document) -> set[str]:
        ids = [chord_key(self._tenant, chord_id) for chord_id in _chord_ids(rows)]
        heads = (
            list(self._chords.find({"_id": {"$in": ids}}, ["chord_id", "expires_at", "succeeded", "related"]))
            if ids
            else []
        )
        bodies = {
            head["_id"]: {task_key(self._tenant, one) for one in stored_ids(head.get("related"))} for head in heads
        }
        waiting = self._values("_id", (key for own in bodies.values() for key in own), wanted)
        awaits_retry = State.FAILED.value in wanted["state"]["$in"]
        return {
            head["chord_id"]
            for head in heads
            if not head.get("expires_at")
            or bodies[head["_id"]] & waiting
            or (awaits_retry and not head.get("succeeded"))
        }

    # Retention

    def review_again(self, rows: Sequence[StoredEffect], at: datetime) -> None:
        self._update_reviewed(rows, {"review_at": at})

    def expire(self, rows: Sequence[StoredEffect]) -> None:
        if batches := [row for row in rows if row.name == STORE_CALLS]:
            with translated():
                self._delete_held_calls(self._with_ids(batches), BY_ID)
        subscribed = [row for row in rows if row.has_origin]
        keeping = [row for row in rows if row.keeps_id and not row.has_origin]
        others = [row for row in rows if not row.keeps_id]
        self._update_reviewed(subscribed, _KEEP_IDS)
        self._update_reviewed(keeping, _ERASE)
        self._update_reviewed(others, {"expires_at": "$review_at", "review_at": "$$REMOVE"})

    def _update_reviewed(self, rows: Sequence[StoredEffect], fields: Document) -> None:
        """Skip a task that has run again since it was read, or whose retention another worker has ended."""
        if not rows:
            return
        query = {
            **self._with_ids(rows),
            "state": _DONE,
            "done_at": {"$lte": max(row.done_at or EPOCH for row in rows)},
            "review_at": {"$exists": True},
        }
        with translated():
            self._effects.update_many(query, [{"$set": fields}], hint=BY_ID)

    # Erasure

    def erase(self, rows: Sequence[StoredEffect], transaction: Transaction) -> Sequence[StoredEffect]:
        session = transaction.session
        query = {**self._with_ids(rows), "state": {"$in": [_DONE, State.FAILED.value]}}
        with translated():
            ended = list(map(StoredEffect, self._effects.find(query, hint=BY_ID, session=session)))
            if not ended:
                return ended
            discarded = edge_filter(DISCARD, self._tenant, [row.effect_id for row in ended])
            discard = edge_update(DISCARD, TransitionValues(outcome=DISCARDED))
            self._effects.update_many(discarded, discard, hint=BY_ID, session=session)
            self._effects.update_many(query, [{"$set": _ERASE}], hint=BY_ID, session=session)
            accumulators = self._erase_accumulated(ended, transaction)
            tasks = [*ended, *accumulators]
            chords = self._delete_chords(tasks, transaction)
            holders = [*(task.document for task in tasks), *chords]
            self._delete_results(ended, holders, transaction)
            self._delete_key_counters(ended, transaction)
            self._delete_chunks(holders, max(task.updated_at or EPOCH for task in tasks), transaction)
        return ended

    def _erase_accumulated(self, rows: Sequence[StoredEffect], transaction: Transaction) -> list[StoredEffect]:
        """Erase the calls of `outbox.accumulate` that have copied these tasks' results, also through nested groups."""
        session = transaction.session
        erased: list[StoredEffect] = []
        while rows := self._accumulators(rows, transaction):
            self._effects.update_many(self._with_ids(rows), [{"$set": _ERASE}], hint=BY_ID, session=session)
            erased += rows
        return erased

    def _delete_results(
        self, rows: Sequence[StoredEffect], holders: Sequence[Document], transaction: Transaction
    ) -> None:
        """Delete the tasks' values. A failure is also stored as the result of the tasks that would have followed."""
        own_keys = [result_key(row.task_id) for row in rows]
        unsuccessful = [one for one in holders if not one.get("succeeded") and one.get("outcome") != DELIVERED]
        later_keys = {result_key(task_id) for one in unsuccessful for task_id in stored_ids(one.get("related"))}
        copied_failures = {"_id": {"$in": list(later_keys)}, "value": {"$not": {"$regex": _SUCCESS}}}
        query = {
            "$or": [{"_id": {"$in": own_keys}}, copied_failures],
            "run": {"$regex": of_tenant(self._tenant) + "|^$"},
        }
        self._database[RESULTS].delete_many(query, session=transaction.session)

    def _delete_key_counters(self, rows: Sequence[StoredEffect], transaction: Transaction) -> None:
        """A counter begins again at the time in microseconds, so one that is behind that time is not needed."""
        if keys := [join_key(row.tenant_id, row.ordering_key) for row in rows if row.ordering_key]:
            query = {"_id": {"$in": keys}, "$expr": {"$lt": ["$last", {"$multiply": [{"$toLong": NOW}, 1000]}]}}
            self._database["ordering_keys"].delete_many(query, session=transaction.session)

    def _delete_chords(self, rows: Sequence[StoredEffect], transaction: Transaction) -> list[Document]:
        """Delete the chords with these tasks as members or bodies.

        Returns the deleted documents that refer to other data.
        """
        session = transaction.session
        tenant = {"tenant_id": self._tenant}
        body_ids = [row.task_id for row in rows]
        bodies = {**tenant, "related": {"$in": body_ids, "$exists": True}, "succeeded": True}
        ids = _chord_ids(rows) | {one["chord_id"] for one in self._chords.find(bodies, ["chord_id"], session=session)}
        if not ids:
            return []
        query = {**tenant, "chord_id": {"$in": list(ids)}}
        referring = {**query, "$or": [{field: {"$exists": True}} for field in (CHUNKS, "related")]}
        found: list[Document] = list(
            self._chords.find(referring, [CHUNKS, "related", "succeeded"], hint="by_chord", session=session)
        )
        self._chords.delete_many(query, hint="by_chord", session=session)
        return found

    def _delete_chunks(self, holders: Sequence[Document], ended_at: datetime, transaction: Transaction) -> None:
        session = transaction.session
        ids = {one for holder in holders for one in stored_ids(holder.get(CHUNKS))}
        if not ids:
            return
        chunks = self._database[CHUNKS]
        sent_by = estimated_now(self._database) - SENDING
        # A chain's tasks share chunks. The last task to be erased may have ended before these wrote them again.
        own_writes = {
            "_id": {"$in": list(ids)},
            "check_at": {"$gt": sent_by + CHUNK_CHECK, "$lte": ended_at + CHUNK_CHECK},
        }
        chunks.update_many(own_writes, {"$set": {"check_at": sent_by - SENDING + CHUNK_CHECK}}, session=session)
        for collection in (self._effects, self._chords):
            for user in collection.find({CHUNKS: {"$in": list(ids), "$exists": True}}, [CHUNKS], session=session):
                ids.difference_update(user[CHUNKS])
        if ids:
            query = {"_id": {"$in": list(ids)}, "check_at": {"$lte": sent_by + CHUNK_CHECK}}
            chunks.delete_many(query, session=session)

    def give_places(self, places: Mapping[str, Place]) -> None:
        ids_by_place = defaultdict(list)
        for effect_id, place in places.items():
            ids_by_place[place].append(effect_id)
        for place, effect_ids in ids_by_place.items():
            query = {"_id": {"$in": effect_ids}, "tenant_id": self._tenant, "place": None}
            with translated():
                self._effects.update_many(query, {"$set": place.fields()}, hint=BY_ID)

    def erase_own_tasks(self) -> None:
        with UnlessIndexIsPending():
            for with_message in WITH_MESSAGE:
                self._erase_own_tasks(with_message, "built_in")
            return
        self._erase_own_tasks({"$or": WITH_MESSAGE}, "done")

    def _erase_own_tasks(self, with_message: Document, index: str) -> None:
        done = {"tenant_id": self._tenant, "kind": TASK, "erased": None, "$and": [DONE_BUILT_IN, with_message]}
        without_result = {**done, "bot_id": {"$regex": OWN_TASKS.pattern, "$ne": ACCUMULATE}}
        with_result = {**done, "bot_id": ACCUMULATE}
        with translated(), pymongo.timeout(SCAN_S):
            self._delete_held_calls(done, index)
            self._effects.update_many(without_result, [{"$set": _ERASE}], hint=index)
            self._erase_messages(with_result, index)

    def _delete_held_calls(self, query: Document, index: str | Sequence[tuple[str, int]]) -> None:
        """Delete the chunks in which done calls of STORE_CALLS have held other calls, while they still list them."""
        for batch in self._effects.find({**query, "bot_id": STORE_CALLS, "state": _DONE}, ["message"], hint=index):
            message = stored_text(batch, "message")
            ids = set(listed_chunks(json.loads(message)) if is_large(message) else ())
            not_done = {"tenant_id": self._tenant, "state": {"$ne": _DONE}}
            if unused := ids - self._values(CHUNKS, ids, not_done, **{"$exists": True}):
                self._database[CHUNKS].delete_many({"_id": {"$in": list(unused)}, "tenant_id": self._tenant})

    def _erase_messages(self, query: Document, index: str) -> None:
        """Erase the messages of done tasks, which contain the later calls of their chains. Their results stay."""
        erased = {"message": ERASED_MESSAGE}
        self._effects.update_many({**query, CHUNKS: {"$exists": False}}, {"$set": erased}, hint=index)
        for task in self._effects.find(query, ["result", CHUNKS], hint=index):
            result = stored_text(task, "result")
            result_chunks = [chunk_id for chunk_id in stored_ids(task.get(CHUNKS)) if chunk_id in result]
            update = {"$set": {**erased, CHUNKS: result_chunks}}
            self._effects.update_one({**query, "_id": task["_id"]}, update, hint=BY_ID)

    def forget_failures(self, effect_ids: Sequence[str]) -> None:
        own_ids = [effect_id for effect_id in effect_ids if split_key(effect_id)[0] == self._tenant]
        MongoTaskData(self._database).forget_failures({"$in": own_ids})

    def _with_ids(self, rows: Sequence[StoredEffect]) -> dict[str, Any]:
        return {"_id": {"$in": [row.effect_id for row in rows]}, "tenant_id": self._tenant}


def of_tenant(tenant_id: str) -> str:
    """Return the pattern of the keys that begin with a tenant."""
    return f"^{re.escape(join_key(tenant_id, ''))}"


def _chord_ids(rows: Iterable[StoredEffect]) -> set[str]:
    return {member.chord_id for row in rows for member in row.members}


def _chords_with_results(rows: Iterable[StoredEffect]) -> set[str]:
    """Return the chords that have these tasks' results. Of a member that is a chain, they have only the last step's."""
    chord_ids = set()
    for row in rows:
        for member in row.members:
            if member.task_id == row.task_id:
                chord_ids.add(member.chord_id)
    return chord_ids


def _canvas_keys(row: StoredEffect) -> set[str]:
    """Return the `related` entries and effect ids of the rest of a task's workflow. A plain child has none."""
    place = row.place or Place()
    others = {one for one in row.related if one != root_key(place.root)}
    if not (others or place.after or row.members):
        return set()
    root = place.root or row.task_id
    return {*others, root_key(root), *(task_key(row.tenant_id, one) for one in (root, place.parent, *others))}
