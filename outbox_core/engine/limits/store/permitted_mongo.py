"""Read what decides whether the permits of some effects still count, on MongoDB."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import task_key
from outbox_core.engine.limits.lasting import LASTING_PERMIT
from outbox_core.engine.limits.limiters import ROW_FIELDS, UNDO_STATE
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.indexes import BY_ID

if TYPE_CHECKING:
    from collections.abc import Iterable

    from pymongo.collection import Collection

    from outbox_core.engine.limits.lines import Row

_UNDO_IDS = ("kept_by", "undone_by")
PERMITTED_FIELDS = dict.fromkeys((*ROW_FIELDS, "queue", *_UNDO_IDS, LASTING_PERMIT), 1)


def with_undo_states(effects: Collection[dict[str, Any]], permitted: Iterable[Row]) -> dict[str, Row]:
    """Return the effects by id. If any with a lasting permit was undone, one more read adds their UNDO_STATE.

    Only an undo that has the same permit counts. A failed call without undos is marked as undone by its caller's.
    """
    rows = {row["_id"]: row for row in permitted}
    undone = [
        (row, task_key(row["tenant_id"], str(row[name])))
        for row in rows.values()
        for name in _UNDO_IDS
        if row.get(name) and LASTING_PERMIT in row
    ]
    if not undone:
        return rows
    ids = [undo_id for _row, undo_id in undone]
    query = {"_id": {"$in": ids}, "tenant_id": {"$in": list({row["tenant_id"] for row, _undo_id in undone})}}
    with translated():
        found = effects.find(query, ["state", LASTING_PERMIT], hint=BY_ID, batch_size=len(ids) + 1)
        undos = {undo["_id"]: undo for undo in found}
    for row, undo_id in undone:
        undo = undos.get(undo_id, {})
        if undo.get(LASTING_PERMIT) == row[LASTING_PERMIT]:
            rows[row["_id"]] = {**row, UNDO_STATE: undo.get("state")}
    return rows
