"""The newest launches of one subscription, with their run records."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text, stored_time
from outbox_core.engine.model.effect import LAUNCH
from outbox_core.engine.model.outcomes import RunRecord
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.documents import raw, readable
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.mongo.features import UnlessIndexIsPending
from outbox_core.engine.mongo.indexes import BY_ID
from outbox_core.engine.store.effects_codec import EFFECTS, RUNS

if TYPE_CHECKING:
    from collections.abc import Mapping

    from pymongo.database import Database

_NEWEST_FIRST = [("created_at", -1), ("seq", -1)]
_RUN_FIELDS = ["bot_id", "started_at", "finished_at", "result", "error"]


def read_recent_launches(
    database: Database[dict[str, Any]], sub_id: str, tenant_id: str | None, limit: int
) -> list[tuple[StoredEffect, RunRecord | None]] | None:
    """See `MongoSearch.recent_launches`."""
    of_tenant = {} if tenant_id is None else {"tenant_id": tenant_id}
    index = "launches" if tenant_id is None else "launches_by_tenant"
    query = {"kind": LAUNCH, "sub_id": sub_id, **of_tenant}
    with UnlessIndexIsPending(), translated():
        found = raw(database[EFFECTS]).find(query, sort=_NEWEST_FIRST, hint=index).limit(limit)
        launches = [StoredEffect(readable(document)) for document in found]
        ids = [launch.effect_id for launch in launches]
        records = database[RUNS].find({"_id": {"$in": ids}, **of_tenant}, _RUN_FIELDS, hint=BY_ID)
        runs = {record["_id"]: _run_record(record) for record in records}
        return [(launch, runs.get(launch.effect_id)) for launch in launches]
    return None


def _run_record(document: Mapping[str, Any]) -> RunRecord | None:
    started_at = stored_time(document, "started_at")
    finished_at = stored_time(document, "finished_at")
    if started_at is None or finished_at is None:
        return None
    return RunRecord(
        bot_id=stored_text(document, "bot_id"),
        args={},
        started_at=started_at,
        finished_at=finished_at,
        result=document.get("result"),
        error=stored_text(document, "error") or None,
    )
