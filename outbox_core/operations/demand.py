"""How many processes each queue could use now, for autoscaling."""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING

from outbox_core.engine.limits.quotas import Quota
from outbox_core.engine.model.stored_queues import limiter_key, queue_label
from outbox_core.operations.limits.reading import declared_quotas
from outbox_core.telemetry.task_runs import By, Series

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.workers import Worker
    from outbox_core.feature_runtime import Runtime
    from outbox_core.store import QueueDemand, Store
    from outbox_core.telemetry.metrics import Overview
    from outbox_core.telemetry.task_runs import RecentRuns

_MINUTES = 15
_ASSUMED_RUN_S = 10.0
"""Stands for the duration of a task with a rate, until one of its runs has ended."""


def wanted_processes(store: Store, runtime: Runtime, now: datetime, default_queue: str) -> Counter[str]:
    """Count what runs, and what could start within its limits. A batch needs one process.

    The work of `default_queue` counts under "". So do due schedules, whose calls get their queues when they fire.
    """
    workers = sorted(store.workers.all(), key=lambda worker: worker.started_at)
    estimate = _Estimate(store, runtime, workers, now, default_queue)
    for demand in store.metrics.demand(now):  # Running work comes first.
        estimate.add(demand)
    wanted = estimate.by_queue
    if store.metrics.has_due_schedule(now):
        wanted[""] += 1
    return wanted


class _Estimate:
    """Adds up the processes of each queue. Work that is added earlier uses up the limits that later work shares."""

    def __init__(
        self, store: Store, runtime: Runtime, workers: Sequence[Worker], now: datetime, default_queue: str
    ) -> None:
        self._now = now
        self._tenant_slots = runtime.limits.tenant_slots
        self._quotas = declared_quotas(runtime.declared_quotas(), workers)
        self._controls = store.limiters.controls()
        self._batches = dict(runtime.declared_batches())
        for worker in workers:
            self._batches.update(worker.batches)
        self._recent_runs: Mapping[Series, RecentRuns] = {}
        if self._controls.overrides or any(quota.rate for quotas in self._quotas.values() for quota in quotas):
            self._recent_runs = store.metrics.recent_runs(now, _MINUTES)
        self._default_queue = default_queue
        consumed = [queue for worker in workers for queue in worker.queues if queue != default_queue]
        self.by_queue = Counter(dict.fromkeys(consumed, 0))
        self._by_tenant: Counter[str] = Counter()
        self._by_limiter: Counter[str] = Counter()
        self._starting_by_limiter: Counter[str] = Counter()

    def add(self, demand: QueueDemand) -> None:
        """Count the processes for one tenant's work in one stored queue."""
        name = limiter_key(demand.queue)
        queue = queue_label(demand.queue, self._default_queue)
        declared = self._quotas.get(name, (Quota(name),))[0]
        quota = self._controls.applied(declared, demand.tenant_id)
        ready = self._ready_runs(demand, name, quota)
        allowed = min([ready, *self._allowed_starts(demand, name, quota)])
        starting = max(allowed, 0)
        queue_is_idle = self.by_queue[queue] + demand.running == 0
        if ready > 0 and queue_is_idle:
            starting = max(starting, 1)  # Queues that share a full limit take turns.
        processes = demand.running + starting
        limiter = quota.limiter_key(demand.tenant_id)
        self.by_queue[queue] += processes
        self._by_tenant[demand.tenant_id] += processes
        self._by_limiter[limiter] += processes
        self._starting_by_limiter[limiter] += starting

    def _ready_runs(self, demand: QueueDemand, name: str, quota: Quota) -> int:
        """Count the due runs, unless their limit is held. A partial batch counts once it has waited long enough."""
        if self._controls.hold(quota, demand.tenant_id).until > self._now:
            return 0
        batch_size, batch_wait_s = self._batches.get(name, (1, 0.0))
        waited_s = (self._now - demand.since).total_seconds()
        if waited_s >= batch_wait_s:
            return math.ceil(demand.due / batch_size)
        return demand.due // batch_size

    def _allowed_starts(self, demand: QueueDemand, name: str, quota: Quota) -> list[int]:
        """Return how many more runs each limit allows. The number is negative if that limit is exceeded."""
        limiter = quota.limiter_key(demand.tenant_id)
        allowed = []
        if quota.concurrency:
            allowed.append(quota.concurrency - self._by_limiter[limiter] - demand.running)
        if self._tenant_slots:
            allowed.append(self._tenant_slots - self._by_tenant[demand.tenant_id] - demand.running)
        if quota.rate:
            allowed.append(self._allowed_by_rate(name, quota.rate, limiter))
        return allowed

    def _allowed_by_rate(self, name: str, rate: float, limiter: str) -> int:
        """The processes that a rate keeps busy are its starts per second times the mean duration of a run."""
        recent = self._recent_runs.get(Series(By.NAME, name))
        if recent and recent.run.buckets:
            busy = math.ceil(rate * recent.run.seconds / recent.run.buckets.total())
            return busy - self._by_limiter[limiter]
        return math.ceil(rate * _ASSUMED_RUN_S) - self._starting_by_limiter[limiter]


def wanted_for_upkeep(overview: Overview) -> int:
    """Count one process for each kind of work that waits for a worker, but is not yet an effect in any queue."""
    has_events = bool(overview.oldest_undrained)
    has_sql_calls = bool(overview.relay and overview.relay.rows)
    has_lifecycle_events = len(overview.waiting) > overview.consumers_stopped
    return has_events + has_sql_calls + has_lifecycle_events
