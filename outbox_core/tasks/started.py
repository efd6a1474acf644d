"""Tell the claimed tasks that have started from those that wait in their worker for a free process.

No write records a start, because it would cost every task a command. A worker starts its claims in order, so the first
ones, up to the number of its processes, have started.
"""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.workers import Worker

MAX_CLAIMED = 25_000
"""With this many claims, all of them count as started."""

_LONGEST_WAIT = timedelta(seconds=15)
"""A worker releases a claim that has not started well within this time."""


class _StartOrder(NamedTuple):
    """Sorts claimed effects as their worker starts them."""

    claimed_at: datetime
    rank: int
    due_at: datetime
    effect_id: str


def started_ids(claimed: Iterable[StoredEffect], workers: Sequence[Worker], now: datetime) -> frozenset[str]:
    """Return the ids of those claimed effects that have started, and whose leases have not expired.

    For a worker that does not report, all have started.
    """
    processes = {worker.worker_id: worker.concurrency - worker.ordinary for worker in workers}
    runs_by_worker: dict[str, dict[str, list[_StartOrder]]] = defaultdict(lambda: defaultdict(list))
    for effect in claimed:
        lease_end = effect.not_before
        if lease_end is not None and lease_end <= now:
            continue
        run_id = effect.claim_id if effect.batch_size else effect.effect_id  # A batch takes one process.
        order = _StartOrder(effect.claimed_at or now, effect.rank, effect.due_at or now, effect.effect_id)
        runs_by_worker[effect.claimed_by][run_id].append(order)
    started: set[str] = set()
    for worker_id, runs in runs_by_worker.items():
        for position, calls in enumerate(sorted(runs.values(), key=min)):
            has_process = position < processes.get(worker_id, len(runs))
            if has_process or now - min(calls).claimed_at > _LONGEST_WAIT:
                started.update(call.effect_id for call in calls)
    return frozenset(started)
