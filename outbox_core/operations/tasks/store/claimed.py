"""Read what the workers hold, for operators."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.effects_codec import EFFECTS
from outbox_core.engine.store.workers_codec import WORKERS, decode_workers
from outbox_core.errors import AccessDeniedError
from outbox_core.tasks.started import MAX_CLAIMED, started_ids

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.engine.model.workers import Worker

_FIELDS = [
    *("tenant_id", "kind", "bot_id", "queue", "rank", "due_at", "not_before"),
    *("claim_id", "claimed_by", "claimed_at", "batch_size"),
]


class Claimed(NamedTuple):
    """Claimed effects, and the ids of those that have `started`. That is None if there may be more than were read."""

    rows: Sequence[Mapping[str, Any]]
    started: frozenset[str] | None


def read_claimed(database: Database[dict[str, Any]], now: datetime, limit: int = MAX_CLAIMED) -> Claimed:
    """Read up to `limit` claimed effects of all tenants, and the reports of their workers. Raises TransientError."""
    database = database.with_options(codec_options=TOLERANT)
    with translated():
        found = database[EFFECTS].find({"state": State.CLAIMED.value}, _FIELDS, hint="due")
        rows = list(found.limit(limit).batch_size(limit))
    if len(rows) == limit:
        return Claimed(rows, None)
    return Claimed(rows, started_ids(map(StoredEffect, rows), _workers(database, now) if rows else (), now))


def _workers(database: Database[dict[str, Any]], now: datetime) -> Sequence[Worker]:
    try:
        with translated():
            return decode_workers(database[WORKERS].find({}, {"tasks": 0}), now)
    except AccessDeniedError:
        return ()
