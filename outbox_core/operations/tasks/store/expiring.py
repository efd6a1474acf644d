"""End the retention of done tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ID_PATTERN, task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.common.payload import stored_ids
from outbox_core.engine.model.effect import STORE_CALLS
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.features import UnlessIndexIsPending
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.chunks import CHUNKS, unlisted_chunks
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.workflows.pages import is_page
from outbox_core.engine.workflows.stand_ins import KEPT_AS
from outbox_core.engine.workflows.store.undo_data import UNDONE_RENEWAL
from outbox_core.tasks.store.ended import DONE, ERASE, TaskCollections
from outbox_core.tasks.store.erased_codec import DONE_BUILT_IN, ERASED_WITH_PROGRESS, WITH_MESSAGE

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime

    from pymongo.database import Database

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
