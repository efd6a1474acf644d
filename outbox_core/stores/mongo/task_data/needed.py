"""Find the ended tasks that a workflow still needs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.common.payload import stored_ids
from outbox_core.engine.model.effect import ACCUMULATE
from outbox_core.engine.model.outcomes import DELIVERED
from outbox_core.engine.model.states import UNFINISHED, State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.workflows.chords_codec import chord_key
from outbox_core.engine.workflows.places import Place, root_key
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.task_data.base import DONE, TaskCollections, chord_ids_of
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.stores.mongo.task_data.base import Document


class NeededTasks(TaskCollections):
    """The methods of `TaskData` that only read."""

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
            or chord_ids_of([row]) & open_chords
            or row.debounce_key in debounced
        } | self._with_undo_in(rows, states)

    def _with_undo_in(self, rows: Sequence[StoredEffect], states: Collection[State]) -> set[str]:
        """Return the ids of the tasks whose call of `outbox.undo` is in one of these states."""
        undo_keys = {row.effect_id: task_key(self._tenant, row.undone_by) for row in rows if row.undone_by}
        wanted = {"tenant_id": self._tenant, "state": {"$in": [state.value for state in states]}}
        with translated():
            found = self._values("_id", undo_keys.values(), wanted)
        return {effect_id for effect_id, undo_key in undo_keys.items() if undo_key in found}

    def not_erasable(self, rows: Sequence[StoredEffect]) -> set[str]:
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
        ids = [chord_key(self._tenant, chord_id) for chord_id in chord_ids_of(rows)]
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
