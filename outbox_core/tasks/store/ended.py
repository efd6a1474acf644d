"""What the retention and the erasure of tasks share."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.common.payload import stored_text
from outbox_core.common.tags import TAGS
from outbox_core.engine.limits.charges import CHARGES, LIMIT_KEYS
from outbox_core.engine.limits.lines import LINE
from outbox_core.engine.model.causes import SOURCE
from outbox_core.engine.model.chunks import is_large, listed_chunks
from outbox_core.engine.model.effect import STORE_CALLS
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.store.chunks import CHUNKS
from outbox_core.engine.store.effects_codec import EFFECTS, WAITING_SIGNAL
from outbox_core.engine.workflows.store.chords_mongo import CHORDS
from outbox_core.engine.workflows.store.paths_codec import PATH_FIELDS
from outbox_core.tasks.store.erased_codec import ERASED_MESSAGE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.store import Tenant

    Document = Mapping[str, Any]

SCAN_S = 86_400
DONE = State.DONE.value
_DATA = (
    "steps",
    "set_aside",
    "signals",
    WAITING_SIGNAL,
    "undos",
    "has_undo",
    "undo_reports",
    "last_error",
    "traceback",
    "log",
    "history",
    "replaced_calls",
    "waits_for",
    "error_step",
    "done_after",
    *PATH_FIELDS,
    "chunks",
    "review_at",
    CHARGES,
    LIMIT_KEYS,
    LINE,
    TAGS,
)
ERASE = {
    **dict.fromkeys(_DATA, "$$REMOVE"),
    "message": ERASED_MESSAGE,
    "result": "",
    "trace": {"$cond": [f"$trace.{SOURCE}", {SOURCE: f"$trace.{SOURCE}"}, "$$REMOVE"]},
    "ordering_key": {"$cond": ["$key_changed", "$ordering_key", "$$REMOVE"]},
    "erased": True,
}


class TaskCollections:
    """One tenant's tasks and chords."""

    def __init__(self, tenant: Tenant) -> None:
        self._tenant = tenant.tenant_id
        self._database = tenant.database.with_options(codec_options=TOLERANT)
        self._effects = self._database[EFFECTS]
        self._chords = self._database[CHORDS]

    def _values(self, field: str, values: Iterable[str], query: Document, **bounds: object) -> set[str]:
        listed = list(values)
        return set(self._effects.distinct(field, {**query, field: {"$in": listed, **bounds}})) if listed else set()

    def _delete_held_calls(self, query: Document, index: str | Sequence[tuple[str, int]]) -> None:
        """Delete the chunks in which done calls of STORE_CALLS have held other calls, while they still list them."""
        for batch in self._effects.find({**query, "bot_id": STORE_CALLS, "state": DONE}, ["message"], hint=index):
            message = stored_text(batch, "message")
            ids = set(listed_chunks(json.loads(message)) if is_large(message) else ())
            not_done = {"tenant_id": self._tenant, "state": {"$ne": DONE}}
            if unused := ids - self._values(CHUNKS, ids, not_done, **{"$exists": True}):
                self._database[CHUNKS].delete_many({"_id": {"$in": list(unused)}, "tenant_id": self._tenant})

    def _with_ids(self, rows: Sequence[StoredEffect]) -> dict[str, Any]:
        return {"_id": {"$in": [row.effect_id for row in rows]}, "tenant_id": self._tenant}


def of_tenant(tenant_id: str) -> str:
    """Return the pattern of the keys that begin with a tenant."""
    return f"^{re.escape(join_key(tenant_id, ''))}"


def chord_ids_of(rows: Iterable[StoredEffect]) -> set[str]:
    """Return the ids of the chords that these tasks are members of."""
    return {member.chord_id for row in rows for member in row.members}
