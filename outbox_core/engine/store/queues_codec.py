"""The filters that select the effects of a queue."""

from __future__ import annotations

import re
from typing import Any

from outbox_core.engine.model.stored_queues import PARKED, StoredQueue, queue_prefixes


def one_queue(queue: str, default_queue: str, *, with_parked: bool = False) -> dict[str, Any] | str | None:
    """Return the condition for one stored queue. The default queue matches both with its name and without one."""
    names = [name or None for name in StoredQueue.parse(queue).forms(default_queue)]
    if with_parked:
        names.append(str(StoredQueue.parse(queue).parked))
    return {"$in": names} if len(names) > 1 else names[0]


def in_queue(queue: str) -> list[dict[str, Any]]:
    """Return the `$or` clauses that match every stored queue of one of the application's queues."""
    prefixes = (*queue_prefixes(queue), queue + PARKED)
    others = [{"queue": {"$regex": "^" + re.escape(prefix)}} for prefix in prefixes]
    return [{"queue": queue or None}, *others]
