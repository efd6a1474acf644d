"""Count the calls in progress under limits with `until="finished"`, and find the waiting calls that have room."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.system import SystemClock
from outbox_core.engine.limits.limiters import Limiter
from outbox_core.engine.limits.store.limiters_codec import LIMITERS
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.limits.turns import LimiterRef
from outbox_core.engine.mongo.client import TOLERANT
from outbox_core.engine.mongo.errors import translated
from outbox_core.engine.store.workers import MongoWorkers
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from pymongo.database import Database

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.stored import StoredEffect

_PERMITS_PER_READ = 10_000


class DueLine(NamedTuple):
    """The first call of a line that has been due `since` then; see `engine/limits/lines.py`."""

    call: StoredEffect
    since: datetime


def in_progress(database: Database[dict[str, Any]], keys: Collection[str], now: datetime) -> Counter[str]:
    """Count the permits of these limiters that have not ended."""
    limiters = database.get_collection(LIMITERS, codec_options=TOLERANT)
    with translated():
        found = list(limiters.find({"_id": {"$in": list(keys)}}, ["permits"], batch_size=len(keys) + 1)) if keys else []
    granted = [(document["_id"], permit) for document in found for permit in Limiter.of(document, now).permits]
    counts: Counter[str] = Counter()
    for start in range(0, len(granted), _PERMITS_PER_READ):
        page = granted[start : start + _PERMITS_PER_READ]
        together = Limiter(now=now, granted_at=now, permits=tuple(permit for _key, permit in page))
        rows = {row["_id"]: row for row in MongoLimiters(database).permitted(together)}
        counts.update(key for key, permit in page if not permit.has_ended(rows.get(permit.effect_id), now))
    return counts


def with_room(database: Database[dict[str, Any]], waiting: Sequence[DueLine], now: datetime) -> list[DueLine]:
    """Return those calls of one entry queue whose lasting limiters are not full, or all if the limit is unknown."""
    quota = _reported_quota(database, waiting[0].call.queue.key) if waiting else None
    if quota is None:
        return list(waiting)
    refs = [LimiterRef(quota, one.call.tenant_id, quota.digest_in(one.call.charges)) for one in waiting]
    keys = {ref.key for ref in refs}
    controls = MongoLimiters(database).controls_of(keys)
    counts = in_progress(database, keys, now)
    pairs = zip(waiting, refs, strict=True)
    return [one for one, ref in pairs if counts[ref.key] < (controls.applied(*ref).concurrency or 0)]


def _reported_quota(database: Database[dict[str, Any]], name: str) -> Quota | None:
    """Return a task's lasting limit as its newest worker has reported it. A live worker is preferred."""
    try:
        workers = [worker for worker in MongoWorkers(database, SystemClock()).all() if name in worker.tasks]
    except AccessDeniedError:
        return None
    newest = max(workers, key=lambda worker: (worker.alive, worker.started_at), default=None)
    quotas = newest.quotas.get(name, ()) if newest else ()
    return next((quota for quota in quotas if quota.is_lasting), None)
