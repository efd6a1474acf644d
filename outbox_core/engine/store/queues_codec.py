"""The filters that select the effects of a queue."""

from __future__ import annotations

import re
from typing import Any

from outbox_core.engine.model.stored_queues import PARKED, parked_queue, queue_prefixes, stored_forms


def one_queue(queue: str, default_queue: str, *, with_parked: bool = False) -> dict[str, Any] | str | None:
    """Return the condition for one stored queue. The default queue matches both with its name and without one."""
    names = [name or None for name in stored_forms(queue, default_queue)]
    if with_parked:
        names.append(parked_queue(queue))
    return {"$in": names} if len(names) > 1 else names[0]


def in_queue(queue: str) -> list[dict[str, Any]]:
    """Return the `$or` clauses that match every stored queue of one of the application's queues."""
    prefixes = (*queue_prefixes(queue), queue + PARKED)
    others = [{"queue": {"$regex": "^" + re.escape(prefix)}} for prefix in prefixes]
    return [{"queue": queue or None}, *others]
