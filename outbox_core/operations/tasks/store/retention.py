"""End the retention of done tasks and of chords' bodies, and find the ended tasks that a workflow still needs.

A chord can outlast its tasks by up to 90 days. If the body of an ended chord holds tags, it is therefore removed once
none of the chord's tasks is kept. The members' results stay, because a copy of the body may read them.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from pymongo import UpdateOne

from outbox_core.common.ids import ID_PATTERN, task_key
from outbox_core.common.limits import DONE_TTL, MAX_COMMAND_ROWS, SHORTEST_RETENTION
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_ids, stored_text, stored_time
from outbox_core.engine.model.effect import ACCUMULATE, STORE_CALLS
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.outcomes import DELIVERED
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT, UnlessIndexIsPending
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.store.chunks import CHUNKS, unlisted_chunks
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.pages import is_page
from outbox_core.engine.workflows.places import Place, root_key, stored_place
from outbox_core.engine.workflows.stand_ins import KEPT_AS
from outbox_core.engine.workflows.store.chords_mongo import CHORDS, chord_key
from outbox_core.engine.workflows.store.undos import UNDONE_RENEWAL
from outbox_core.tasks.store.ended import DONE, ERASE, TaskCollections, chord_ids_of
from outbox_core.tasks.store.erased_codec import DONE_BUILT_IN, ERASED_WITH_PROGRESS, WITH_MESSAGE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.common.transactions import Transaction
    from outbox_core.tasks.store.ended import Document

_RUN_DETAILS = ("not_before", "due_at", "matched_at", "claimed_at", "claimed_by", "ran", "runs_alone")
_OMITTED_IF_UNSET = ("attempts", "retries", "origin.dependent", "origin.shared", "origin.provisional")
_KEEP_IDS = {
    **ERASE,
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
    "undone_by",
    "kept_by",
    CHUNKS,
    f"trace.{KEPT_AS}",
]

_HEAD_FIELDS = ("chord_id", "expires_at", "succeeded", "related", "place")
_MAX_DEPTH = 20
"""A chord that is nested deeper is assumed to await a retry."""

_REMOVE_BODY = {"$set": {"body": ""}, "$unset": {CHUNKS: "", "review_at": ""}}


def tasks_to_review(database: Database[dict[str, Any]], now: datetime, limit: int, built_in: str) -> list[StoredEffect]:
    """Return the done tasks whose retention may have ended. One without a valid tenant stays for the week."""
    effects = database.with_options(codec_options=TOLERANT)[EFFECTS]
    query = {
        "tenant_id": {"$regex": rf"^{ID_PATTERN}\z"},
        "state": DONE,
        "review_at": {"$exists": True, "$lte": now},
        "done_at": {"$type": "date"},
    }

    def find(terms: Document, index: str) -> list[StoredEffect]:
        with translated():
            found = effects.find({**query, **terms}, _RELATIONS, hint=index, limit=limit, batch_size=limit + 1)
            return list(map(StoredEffect, found))

    if not built_in:
        return find({}, "review")
    tasks: list[StoredEffect] = []
    with UnlessIndexIsPending():
        for with_message in WITH_MESSAGE:
            tasks += find({"bot_id": built_in, "$and": [DONE_BUILT_IN, with_message]}, "built_in")
    return tasks[:limit]


def remove_erased_progress(database: Database[dict[str, Any]]) -> None:
    """Remove the progress of the erased tasks that still have one."""
    with UnlessIndexIsPending(), translated():
        database[EFFECTS].update_many(ERASED_WITH_PROGRESS, {"$unset": {"progress": ""}}, hint="erased_progress")


def _page_ids(task: StoredEffect) -> list[str]:
    return list(filter(is_page, stored_ids(task.document.get(CHUNKS))))


class ExpiringTasks(TaskCollections):
    """The methods for retention."""

    def review_again(self, rows: Sequence[StoredEffect], at: datetime) -> None:
        """Postpone the check of whether the retention of these done tasks has ended."""
        self._update_reviewed(rows, {"review_at": at})

    def keep_undone(self, undos: Sequence[StoredEffect], now: datetime) -> None:
        """Begin the retention again for the done tasks of these calls of `outbox.undo`, and for their calls' chords."""
        task_keys = [task_key(self._tenant, undo.place.parent) for undo in undos if undo.place]
        ended_long_ago = {"state": DONE, "done_at": {"$lt": now - UNDONE_RENEWAL}}
        query = {"_id": {"$in": task_keys}, "tenant_id": self._tenant, **ended_long_ago}
        with translated():
            tasks = map(StoredEffect, self._effects.find(query, ["steps", "set_aside"], hint=BY_ID))
            chord_ids = {step.chord_id for task in tasks for step in (*task.steps.values(), *task.set_aside_steps)}
            until = now + DONE_TTL
            chords = {"tenant_id": self._tenant, "chord_id": {"$in": list(chord_ids)}, "expires_at": {"$lt": until}}
            # The chords come first, because a repetition finds them only through a task that has not been renewed.
            self._chords.update_many(chords, {"$set": {"expires_at": until}}, hint="by_chord")
            self._effects.update_many(query, {"$set": {"done_at": now}}, hint=BY_ID)

    def expire(self, rows: Sequence[StoredEffect]) -> None:
        """Leave done tasks to the TTL index. Those whose calls could be stored again keep their ids for the week."""
        if batches := [row for row in rows if row.name == STORE_CALLS]:
            with translated():
                self._delete_held_calls(self._with_ids(batches), BY_ID)
        subscribed = [row for row in rows if row.has_origin]
        keeping = [row for row in rows if row.keeps_id and not row.has_origin]
        others = [row for row in rows if not row.keeps_id]
        self._update_reviewed(subscribed, _KEEP_IDS)
        self._update_reviewed(keeping, ERASE)
        self._update_reviewed([row for row in others if _page_ids(row)], {"steps": "$$REMOVE", CHUNKS: "$$REMOVE"})
        self._update_reviewed(others, {"expires_at": "$review_at", "review_at": "$$REMOVE"})
        with translated():
            if unused := unlisted_chunks(self._database, (one for row in rows for one in _page_ids(row))):
                self._database[CHUNKS].delete_many({"_id": {"$in": list(unused)}, "tenant_id": self._tenant})

    def _update_reviewed(self, rows: Sequence[StoredEffect], fields: Document) -> None:
        """Skip a task that has run again since it was read, or whose retention another worker has ended."""
        if not rows:
            return
        query = {
            **self._with_ids(rows),
            "state": DONE,
            "done_at": {"$lte": max(row.done_at or EPOCH for row in rows)},
            "review_at": {"$exists": True},
        }
        with translated():
            self._effects.update_many(query, [{"$set": fields}], hint=BY_ID)


class NeededTasks(TaskCollections):
    """The methods that only read."""

    def needed(self, rows: Sequence[StoredEffect], states: Collection[State]) -> set[str]:
        """Return the ids of those whose canvas, caller, undo or debounced predecessor has a task in these states."""
        wanted = self._in_states(states)
        with translated():
            open_chords = self._open_chords(rows, wanted)
            keys = {row.effect_id: _canvas_keys(row) for row in rows}
            every = {key for own in keys.values() for key in own}
            found = self._values("related", every, wanted, **{"$exists": True})
            found |= self._values("_id", every, wanted)
            unfinished = self._in_states(UNFINISHED)
            debounced = self._values(
                "unique_key", filter(None, (row.debounce_key for row in rows)), unfinished, **{"$gt": ""}
            )
        return {
            row.effect_id
            for row in rows
            if row.is_continued
            or keys[row.effect_id] & found
            or chord_ids_of([row]) & open_chords
            or row.debounce_key in debounced
        } | self._with_undo_in(rows, states)

    def _in_states(self, states: Collection[State]) -> Document:
        return {"tenant_id": self._tenant, "state": {"$in": [state.value for state in states]}}

    def _with_undo_in(self, rows: Sequence[StoredEffect], states: Collection[State]) -> set[str]:
        """Return the ids of the tasks whose call of `outbox.undo` is in one of these states."""
        undo_ids = {row.effect_id: row.undone_by or row.kept_by for row in rows}
        undo_keys = {effect_id: task_key(self._tenant, undo_id) for effect_id, undo_id in undo_ids.items() if undo_id}
        with translated():
            found = self._values("_id", undo_keys.values(), self._in_states(states))
        return {effect_id for effect_id, undo_key in undo_keys.items() if undo_key in found}

    def not_erasable(self, rows: Sequence[StoredEffect]) -> set[str]:
        """Return the ids of the tasks whose data, or a copy of it, an unfinished or failed workflow still needs."""
        return self._not_erasable(rows, set()) | self._with_undo_in(rows, [State.FAILED])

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
        done = [row for row in rows if row.state == DONE and row.members]
        failed = {"tenant_id": self._tenant, "state": State.FAILED.value}
        with translated():
            query: dict[str, Any] = {"tenant_id": self._tenant, "chord_id": {"$in": list(chord_ids_of(done))}}
            query["$or"] = [{"error": {"$gt": ""}}, {"related": {"$exists": True}}]
            parts = self._chords.find(query, ["chord_id", "task_id", "related"], hint="by_chord") if done else ()
            chords = {
                key: part["chord_id"]
                for part in parts
                for one in stored_ids([part.get("task_id"), *stored_ids(part.get("related"))])
                for key in (one, task_key(self._tenant, one))
            }
            found = self._values("_id", chords, failed) | self._values("related", chords, failed, **{"$exists": True})
        return {row.effect_id for row in done if chord_ids_of([row]) & {chords.get(key) for key in found}}

    def _open_chords(self, rows: Sequence[StoredEffect], wanted: Document) -> set[str]:
        heads = self._heads(chord_ids_of(rows))
        bodies = {
            head["_id"]: {task_key(self._tenant, one) for one in stored_ids(head.get("related"))} for head in heads
        }
        waiting = self._values("_id", (key for own in bodies.values() for key in own), wanted)
        unfinished = {head["chord_id"] for head in heads if not head.get("expires_at") or bodies[head["_id"]] & waiting}
        awaits_retry = State.FAILED.value in wanted["state"]["$in"]
        return unfinished | self._retriable(heads, wanted) if awaits_retry else unfinished

    def _heads(self, chord_ids: Iterable[str]) -> list[Document]:
        """Return the documents of the chords themselves."""
        ids = [chord_key(self._tenant, chord_id) for chord_id in chord_ids]
        return list(self._chords.find({"_id": {"$in": ids}, "tenant_id": self._tenant}, _HEAD_FIELDS)) if ids else []

    def _retriable(self, heads: Sequence[Document], wanted: Document, depth: int = 0) -> set[str]:
        """Return the ids of the failed chords that can still succeed, through a task that matches `wanted`.

        That task is an unsuccessful member, or leads to one, or is in the workflow whose retry would run one again.
        A task names only the nearest of those that follow it, so it is also found by the chord's id.
        """
        failed = {head["chord_id"]: head for head in heads if head.get("expires_at") and not head.get("succeeded")}
        if not failed or depth > _MAX_DEPTH:
            return set(failed)
        unsuccessful = {"tenant_id": self._tenant, "member": True, "succeeded": {"$ne": True}}
        query = {**unsuccessful, "chord_id": {"$in": list(failed)}}
        keys: dict[str, set[str]] = defaultdict(set)
        for member in self._chords.find(query, ["chord_id", "task_id"], hint="by_chord"):
            task_id = stored_text(member, "task_id")
            keys[member["chord_id"]] |= {member["chord_id"], task_id, task_key(self._tenant, task_id)}
        member_keys = [key for own in keys.values() for key in own]
        for chord_id, own in keys.items():
            place = stored_place(failed[chord_id].get("place")) or Place()
            own |= {root_key(place.root), task_key(self._tenant, place.root), task_key(self._tenant, place.parent)}
        found: set[str] = set()
        for page in pages_of([key for own in keys.values() for key in own], MAX_COMMAND_ROWS):
            found |= self._values("_id", page, wanted) | self._values("related", page, wanted, **{"$exists": True})
        inner = self._chords_before(member_keys)
        retriable = self._retriable(inner, wanted, depth + 1)
        for head in inner:
            if head["chord_id"] in retriable or not head.get("expires_at"):
                found.update(stored_ids(head.get("related")))
        # A chord without an unsuccessful member has been repaired, and is about to end again.
        return {chord_id for chord_id in failed if chord_id not in keys or keys[chord_id] & found}

    def _chords_before(self, ids: Sequence[str]) -> list[Document]:
        """Return the chords that have not succeeded, and lead to one of these tasks or other chords."""
        query = {"tenant_id": self._tenant, "succeeded": {"$ne": True}}
        heads = (
            head
            for page in pages_of(ids, MAX_COMMAND_ROWS)
            for head in self._chords.find({**query, "related": {"$in": page, "$exists": True}}, _HEAD_FIELDS)
        )
        wanted = set(ids)
        return [head for head in heads if wanted.intersection(stored_ids(head["related"])) - {head["chord_id"]}]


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


def chords_to_review(database: Database[dict[str, Any]], now: datetime, limit: int) -> dict[str, list[str]]:
    """Return the ids of the chords whose tasks may have expired, by tenant."""
    chords = database.get_collection(CHORDS, codec_options=TOLERANT)
    query = {"tenant_id": {"$regex": rf"^{ID_PATTERN}\z"}, "chord_id": {"$type": "string"}, "review_at": {"$lte": now}}
    ids = defaultdict(list)
    with UnlessIndexIsPending(), translated():
        for chord in chords.find(query, ["tenant_id", "chord_id"], hint="review", limit=limit):
            ids[chord["tenant_id"]].append(chord["chord_id"])
    return ids


class ChordBodies(NeededTasks):
    """The method for the retention of chords' bodies."""

    def review_chords(self, chord_ids: Sequence[str], now: datetime) -> None:
        """Remove the bodies of those ended chords that have no kept task. Postpone the review of the others."""
        wanted = self._in_states([*UNFINISHED, State.FAILED])
        with translated():
            # This is read first. If a retried member succeeds meanwhile, it is found among the kept tasks.
            heads = self._heads(chord_ids)
            needed = {head["chord_id"] for head in heads if not head.get("expires_at")} | self._retriable(heads, wanted)
            times = dict.fromkeys(needed, now + SHORTEST_RETENTION)
            times |= self._kept_until({*chord_ids} - needed, now)
            still_due = {"tenant_id": self._tenant, "review_at": {"$lte": now}}
            updates = []
            for chord_id in chord_ids:
                query = {"_id": chord_key(self._tenant, chord_id), **still_due}
                update = {"$set": {"review_at": times[chord_id]}} if chord_id in times else _REMOVE_BODY
                updates.append(UpdateOne(query, update, hint=BY_ID))
            self._chords.bulk_write(updates, ordered=False)

    def _kept_until(self, chord_ids: Collection[str], now: datetime) -> dict[str, datetime]:
        """Return when the last member or later task may expire, for the chords that still have any."""
        query = {"tenant_id": self._tenant, "chord_id": {"$in": list(chord_ids)}}
        chords_of_tasks = defaultdict(list)
        for part in self._chords.find(query, ["chord_id", "task_id", "related"], hint="by_chord"):
            for task_id in stored_ids([part.get("task_id"), *stored_ids(part.get("related"))]):
                chords_of_tasks[task_key(self._tenant, task_id)].append(part["chord_id"])
        times: dict[str, datetime] = {}
        for keys in pages_of(list(chords_of_tasks), MAX_COMMAND_ROWS):
            kept = {"_id": {"$in": keys}, "tenant_id": self._tenant, "erased": None}
            for task in self._effects.find(kept, ["expires_at", "review_at", "done_at"], hint=BY_ID):
                if (until := _end_of_retention(task, now)) > now:
                    for chord_id in chords_of_tasks[task["_id"]]:
                        times[chord_id] = max(until, times.get(chord_id, until))
        return times


def _end_of_retention(task: Document, now: datetime) -> datetime:
    """Return when a task expires or, if that is not decided, when to look at it again."""
    if expires_at := stored_time(task, "expires_at"):
        return expires_at
    done_at = stored_time(task, "done_at")
    if done_at is None:
        return now + SHORTEST_RETENTION
    latest = done_at + DONE_TTL
    review_at = stored_time(task, "review_at") or latest
    return min(latest, review_at if review_at > now else now + SHORTEST_RETENTION)
