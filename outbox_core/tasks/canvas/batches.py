"""Store a very wide group in several transactions, because one must fit in MongoDB's cache.

The first transaction stores the first members, and one call of STORE_CALLS for each further part. The outcome of that
call is stored with its members, so each member is still stored exactly once.
"""

from __future__ import annotations

import json
from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.tags import without_tags
from outbox_core.engine.model.chunks import KEPT, chunk_ids, distinct, packed, split, unpacked
from outbox_core.engine.model.effect import STORE_CALLS, NewTask, Origin
from outbox_core.engine.workflows.places import Place
from outbox_core.tasks.sql.rows import decode_calls, encode_row

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.common.system import Entropy
    from outbox_core.engine.model.stored_queues import StoredQueue

BATCH = 2_000


def in_batches(entropy: Entropy, queue: StoredQueue, calls: Sequence[NewTask]) -> list[NewTask]:
    """Return the calls, with those beyond the first BATCH inside calls of STORE_CALLS in a stored queue."""
    stored_now = []
    later: dict[tuple[str, Origin | None], list[NewTask]] = defaultdict(list)
    count = 0
    for call in calls:
        count += call.chord_write is None
        if count > BATCH and _can_wait(call):
            later[call.tenant_id, call.origin].append(call)
        else:
            stored_now.append(call)
    for alike in later.values():
        stored_now += [
            _holding(entropy, queue.name, alike[start : start + BATCH]) for start in range(0, len(alike), BATCH)
        ]
    return stored_now


def _can_wait(call: NewTask) -> bool:
    """The others depend on their order, or on the task that they follow."""
    if call.bot_id == STORE_CALLS or not (call.follows or call.members):
        return False
    return not (call.chord_write or call.key or call.keeps_key or call.unique or call.continues)


def _holding(entropy: Entropy, queue: str, calls: Sequence[NewTask]) -> NewTask:
    tenant_id = calls[0].tenant_id
    row = encode_row(calls, origin=calls[0].origin)
    fields = {"args": [packed(row)], "kwargs": {}, "argsrepr": f"({len(calls):,} calls)"}
    outline, chunks = split(fields, tenant_id, ["args"])
    kept = sorted({chunk_id for call in calls for chunk_id in chunk_ids(call.message)})
    place = calls[0].place
    return NewTask(
        tenant_id=tenant_id,
        task_id=entropy.token(),
        bot_id=STORE_CALLS,
        message=json.dumps({**json.loads(outline), KEPT: kept}),
        queue=queue,
        members=tuple(member for call in calls for member in call.members),
        default_queue=calls[0].default_queue,
        # Its workflow leads an erasure to it, and a worker, instead of a TTL index, ends its retention.
        place=Place(place.root, place.parent, place.after) if place else None,
        trace=without_tags(calls[0].trace),
        chunks=(*chunks, *distinct(chunk for call in calls for chunk in call.chunks)),
    )


def held_calls(text: str, waited: timedelta, called_at: datetime | None = None) -> list[NewTask]:
    """Return the calls in the argument of a call of STORE_CALLS that was stored `waited` ago, at `called_at`."""
    row = json.loads(unpacked(text))
    calls = decode_calls(row["calls"], waited)
    origin_fields = row.get("origin")
    origin = Origin(*origin_fields) if origin_fields else None
    return [replace(call, follows=True, relayed=False, origin=origin, matched_at=called_at) for call in calls]
