"""Tell the claimed tasks that have started from those that wait in their worker for a free process.

No write records a start, because it would cost every task a command. A worker starts its claims in order, so the first
ones, up to the number of its processes, have started.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.payload import stored_text, stored_time
from outbox_core.effects.states import State
from outbox_core.tasks.states import RESERVED

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.workers import Worker

    Row = Mapping[str, Any]

_LONGEST_WAIT = timedelta(seconds=15)
"""A worker releases a claim that has not started well within this time."""


def started_ids(claimed: Iterable[Row], workers: Sequence[Worker], now: datetime) -> frozenset[str]:
    """Return the ids of those claimed effects that have started, and whose leases have not expired.

    For a worker that does not report, all have started.
    """
    processes = {worker.worker_id: worker.concurrency - worker.ordinary for worker in workers}
    by_worker: dict[str, dict[str, list[tuple[datetime, int, datetime, str]]]] = defaultdict(lambda: defaultdict(list))
    for row in claimed:
        lease_end = stored_time(row, "not_before")
        if lease_end is not None and lease_end <= now:
            continue
        claimed_at = stored_time(row, "claimed_at") or now
        rank = row["rank"] if isinstance(row.get("rank"), int) else 0
        run = stored_text(row, "claim_id") if row.get("batch_size") else str(row["_id"])  # A batch takes one process.
        order = (claimed_at, rank, stored_time(row, "due_at") or now, str(row["_id"]))
        by_worker[stored_text(row, "claimed_by")][run].append(order)
    started: set[str] = set()
    for worker_id, runs in by_worker.items():
        for position, calls in enumerate(sorted(runs.values(), key=min)):
            if position < processes.get(worker_id, len(runs)) or now - min(calls)[0] > _LONGEST_WAIT:
                started.update(call[-1] for call in calls)
    return frozenset(started)


def marked(row: Row, started: Container[str] | None, effect_id: str = "") -> Row:
    """Return a stored task, with the key RESERVED if it is claimed and not among the `started` ones."""
    if started is None or row.get("state") != State.CLAIMED or row.get("_id", effect_id) in started:
        return row
    return {**row, RESERVED: True}
