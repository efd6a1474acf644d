"""Store a very wide group in several transactions, because one must fit in MongoDB's cache.

The outcome of the task that precedes the group is stored with the first members, and with one call of STORE_CALLS for
each further batch. The outcome of that call is stored with its batch, so each member is still stored exactly once.
"""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from outbox_core.effects.chunks import KEPT, chunk_ids, packed, split, unpacked
from outbox_core.effects.model import NewTask
from outbox_core.effects.stored_queues import broker_queue
from outbox_core.tasks.sql.rows import decode_row, encode_row

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.common.system import Entropy

STORE_CALLS = "outbox.store_calls"
BATCH = 2_000


def in_batches(entropy: Entropy, queue: str, calls: Sequence[NewTask]) -> list[NewTask]:
    """Return follow-on calls, with those beyond the first batch inside calls of STORE_CALLS in a stored queue."""
    later = [call for call in calls[BATCH:] if _can_wait(call)]
    if not later:
        return list(calls)
    first = [*calls[:BATCH], *(call for call in calls[BATCH:] if not _can_wait(call))]
    return [*first, *(_holding(entropy, queue, later[start : start + BATCH]) for start in range(0, len(later), BATCH))]


def _can_wait(call: NewTask) -> bool:
    """The others depend on their order, or on the task that they follow."""
    return call.follows and not (call.chord_write or call.key or call.unique or call.replaces or call.continues)


def _holding(entropy: Entropy, queue: str, calls: Sequence[NewTask]) -> NewTask:
    tenant_id = calls[0].tenant_id
    fields = {"args": [packed(encode_row(calls))], "kwargs": {}, "argsrepr": f"({len(calls):,} calls)"}
    outline, chunks = split(fields, tenant_id, ["args"])
    kept = sorted({chunk_id for call in calls for chunk_id in chunk_ids(call.message)})
    return NewTask(
        tenant_id=tenant_id,
        task_id=entropy.token(),
        bot_id=STORE_CALLS,
        message=json.dumps({**json.loads(outline), KEPT: kept}),
        queue=broker_queue(queue),
        members=tuple(member for call in calls for member in call.members),
        chunks=chunks,
    )


def held_calls(text: str, waited: timedelta) -> list[NewTask]:
    """Return the calls in the argument of a call of STORE_CALLS that was stored `waited` ago."""
    calls = cast("list[NewTask]", decode_row(unpacked(text), waited))
    return [replace(call, follows=True, relayed=False) for call in calls]
