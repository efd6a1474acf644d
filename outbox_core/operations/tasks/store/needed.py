"""Find the ended tasks that a workflow still needs."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.common.pages import pages_of
from outbox_core.common.payload import stored_ids, stored_text
from outbox_core.engine.model.effect import ACCUMULATE
from outbox_core.engine.model.outcomes import DELIVERED
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.transactions import session_of
from outbox_core.engine.workflows.places import Place, root_key, stored_place
from outbox_core.engine.workflows.store.chords_codec import chord_key
from outbox_core.tasks.store.ended import DONE, TaskCollections, chord_ids_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.tasks.store.ended import Document

_HEAD_FIELDS = ("chord_id", "expires_at", "succeeded", "related", "place")
_MAX_DEPTH = 20
"""A chord that is nested deeper is assumed to await a retry."""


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
