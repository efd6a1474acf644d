"""How many processes each queue could use now, for autoscaling."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from functools import cached_property
from statistics import fmean
from typing import TYPE_CHECKING

from outbox_core.engine.limits.charges import DEFAULT_COST, charge_for
from outbox_core.engine.limits.claiming.rules import rules_digest
from outbox_core.engine.limits.controls import Controls
from outbox_core.engine.limits.lines import LONGEST_SLEEP
from outbox_core.engine.limits.turns import LimiterRef
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import PauseKind
from outbox_core.engine.telemetry.task_runs import By, Series
from outbox_core.operations.limits.reading import declared_quotas, needed_quotas
from outbox_core.operations.limits.store.changes import MongoLimitAdmin
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
from outbox_core.operations.metrics.store.metrics import MongoMetricsStore, QueueDemand

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.workers import Worker
    from outbox_core.engine.store.store import Store
    from outbox_core.engine.telemetry.task_runs import RecentRuns
    from outbox_core.subscriptions.runtime import Runtime

_MINUTES = 15
_ASSUMED_RUN_S = 10.0
"""Stands for the duration of a task with a rate, until one of its runs has ended."""

_SAMPLE = 1_000
"""The most due calls whose keys and costs are read in one stored queue, and the most due keys."""

_LIMITERS_PER_READ = 5_000
_MOST_STARTS_PER_S = 1e9
"""It keeps the estimate finite if a cost is almost 0."""


def wanted_processes(store: Store, runtime: Runtime, now: datetime, default_queue: str) -> Counter[str]:
    """Count what runs, and what could start within its limits. A batch needs one process.

    Parked calls count once for each key that is due. The work of `default_queue` counts under "". So do due schedules,
    whose calls get their queues when they fire.
    """
    workers = sorted(store.workers.all(), key=lambda worker: worker.started_at)
    quotas = declared_quotas(runtime.declared_quotas(), workers)
    work = _Work(store, quotas, now)
    estimate = _Estimate(store, runtime, workers, work, default_queue)
    for demand in work.demands:
        estimate.add(demand)
    wanted = estimate.by_queue
    if store.part(MongoMetricsStore).has_due_schedule(now):
        wanted[""] += 1
    return wanted


class _Work:
    """The running and the due work, with the holds, overrides and costs that apply to it."""

    def __init__(self, store: Store, quotas: Mapping[str, tuple[Quota, ...]], now: datetime) -> None:
        self._store = store
        self._quotas = quotas
        self.now = now
        self._whole_controls = store.limiters.controls()
        self._sample: list[StoredEffect] = []
        self.demands = self._read_demands()
        """Running work comes first."""
        self.controls = self._read_controls()
        lasting = {ref.key for demand in self.demands for ref in self.refs(demand) if ref.quota.is_lasting}
        self._in_progress = store.part(MongoLimitAdmin).in_progress(lasting, now)

    def free_permits(self, ref: LimiterRef) -> int:
        """Return how many more calls may be in progress under a lasting limiter."""
        return (self.controls.applied(*ref).concurrency or 0) - self._in_progress[ref.key]

    def refs(self, demand: QueueDemand) -> list[LimiterRef]:
        """Return the limiters that the work needs."""
        quotas = needed_quotas(self._quotas, demand.queue)
        return [LimiterRef(quota, demand.tenant_id, quota.digest_in(demand.charges)) for quota in quotas]

    def mean_cost(self, demand: QueueDemand, quota: Quota) -> float | None:
        """Estimate what one call costs under a limit, or return None if the calls have no costs."""
        if quota.per_key:
            return charge_for(demand.charges, quota.key).cost
        return self._mean_costs.get((StoredQueue.parse(demand.queue).key, quota.key))

    @cached_property
    def _mean_costs(self) -> dict[tuple[str, str], float]:
        """The mean costs of the calls that were read, by task and limit."""
        costs = defaultdict(list)
        for call in self._sample:
            for charge in call.charges:
                if charge.cost is not None:
                    costs[call.queue.key, charge.limit].append(charge.cost)
        return {key: fmean(values) for key, values in costs.items()}

    def _read_demands(self) -> list[QueueDemand]:
        """Where a limit is per key, a sample of single calls replaces the count of due ones."""
        store = self._store
        counted = store.part(MongoMetricsStore).demand(self.now)
        keyed = sorted({demand.queue for demand in counted if demand.due and StoredQueue.parse(demand.queue).is_keyed})
        parked = store.part(MongoLimitedCalls).parked_queues()
        if not (keyed or parked):
            return list(counted)
        paused = [pause.scope.tenant_id for pause in store.pauses.all() if pause.scope.kind is PauseKind.TENANT]
        single: list[StoredEffect] = []
        for queue in keyed:
            calls = store.part(MongoLimitedCalls).due_calls(queue, self.now, _SAMPLE, paused)
            self._sample += calls
            if any(quota.per_key for quota in needed_quotas(self._quotas, queue)):
                single += calls
        replaced = {str(call.queue) for call in single}
        for queue in parked:
            calls = self._first_of_due_lines(queue, paused)
            self._sample += calls
            single += calls
        kept = [one._replace(due=0) if one.queue in replaced and not one.charges else one for one in counted]
        kept += self._for_unread_calls(single)
        return [*kept, *(QueueDemand(str(one.queue), one.tenant_id, 0, 1, self.now, one.charges) for one in single)]

    def _for_unread_calls(self, sample: Sequence[StoredEffect]) -> Iterator[QueueDemand]:
        """Want a process for each entry queue that has more than was read. Only a worker gets past its full keys."""
        for queue, count in Counter(str(call.queue) for call in sample).items():
            if StoredQueue.parse(queue).is_entry and count == _SAMPLE:
                yield QueueDemand(str(StoredQueue.parse(queue).shared), "", 0, 1, self.now)

    def _first_of_due_lines(self, queue: str, paused: Sequence[str]) -> list[StoredEffect]:
        """After a change of a whole limit, every line counts until a worker has computed its time again."""
        calls = self._store.part(MongoLimitedCalls)
        quotas = StoredQueue.parse(queue).key in self._quotas and needed_quotas(self._quotas, queue)
        is_outdated = quotas and calls.has_outdated_line(queue, rules_digest(quotas, self._whole_controls))
        until = self.now + LONGEST_SLEEP if is_outdated else self.now
        return [line.call for line in calls.due_lines(queue, until, _SAMPLE, paused)]

    def _read_controls(self) -> Controls:
        limiters = self._store.limiters
        overrides = dict(self._whole_controls.overrides)
        holds = dict(self._whole_controls.holds)
        keys = sorted({ref.key for demand in self.demands for ref in self.refs(demand) if ref.quota.is_divided})
        for start in range(0, len(keys), _LIMITERS_PER_READ):
            found = limiters.controls_of(keys[start : start + _LIMITERS_PER_READ])
            overrides |= found.overrides
            holds |= {key: max(hold, holds.get(key, hold)) for key, hold in found.holds.items()}
        return Controls(overrides, holds)


class _Estimate:
    """Adds up the processes of each queue. Work that is added earlier uses up the limits that later work shares."""

    def __init__(
        self, store: Store, runtime: Runtime, workers: Sequence[Worker], work: _Work, default_queue: str
    ) -> None:
        self._store = store
        self._work = work
        self._tenant_slots = runtime.limits.tenant_slots
        self._batches = dict(runtime.declared_batches())
        for worker in workers:
            self._batches.update(worker.batches)
        self._default_queue = default_queue
        consumed = [queue for worker in workers for queue in worker.queues if queue != default_queue]
        self.by_queue = Counter(dict.fromkeys(consumed, 0))
        self._by_tenant: Counter[str] = Counter()
        self._by_limiter: Counter[str] = Counter()
        self._starting_by_limiter: Counter[str] = Counter()

    @cached_property
    def _recent_runs(self) -> Mapping[Series, RecentRuns]:
        return self._store.part(MongoMetricsStore).recent_runs(self._work.now, _MINUTES)

    def add(self, demand: QueueDemand) -> None:
        """Count the processes for one tenant's work in one stored queue."""
        queue = StoredQueue.parse(demand.queue).label(self._default_queue)
        refs = self._work.refs(demand)
        ready = self._ready_runs(demand, refs)
        allowed = [ready, *(count for ref in refs for count in self._allowed_starts(demand, ref))]
        if self._tenant_slots:
            allowed.append(self._tenant_slots - self._by_tenant[demand.tenant_id] - demand.running)
        starting = max(min(allowed), 0)
        queue_is_idle = self.by_queue[queue] + demand.running == 0
        if ready > 0 and queue_is_idle:
            starting = max(starting, 1)  # Queues that share a full limit take turns.
        processes = demand.running + starting
        self.by_queue[queue] += processes
        self._by_tenant[demand.tenant_id] += processes
        for ref in refs:
            self._by_limiter[ref.key] += processes
            self._starting_by_limiter[ref.key] += starting

    def _batch_of(self, demand: QueueDemand) -> tuple[int, float]:
        return self._batches.get(StoredQueue.parse(demand.queue).key, (1, 0.0))

    def _ready_runs(self, demand: QueueDemand, refs: Sequence[LimiterRef]) -> int:
        """Count the due runs, unless a limit is held or its lasting permits are in use.

        A partial batch counts once it has waited long enough.
        """
        now = self._work.now
        if any(self._work.controls.hold(*ref).until > now for ref in refs):
            return 0
        if any(ref.quota.is_lasting and self._work.free_permits(ref) <= 0 for ref in refs):
            return 0
        batch_size, batch_wait_s = self._batch_of(demand)
        waited_s = (now - demand.since).total_seconds()
        if waited_s >= batch_wait_s:
            return math.ceil(demand.due / batch_size)
        return demand.due // batch_size

    def _allowed_starts(self, demand: QueueDemand, ref: LimiterRef) -> Iterator[int]:
        """Yield how many more runs a limiter's concurrency and rate allow. It is negative if they are exceeded."""
        quota = self._work.controls.applied(*ref)
        if quota.is_lasting:
            yield self._work.free_permits(ref) - self._starting_by_limiter[ref.key]
        elif quota.concurrency:
            yield quota.concurrency - self._by_limiter[ref.key] - demand.running
        if quota.rate and (cost := self._cost_of_run(demand, quota)):
            yield self._allowed_by_rate(StoredQueue.parse(demand.queue).key, quota.rate / cost, ref.key)

    def _cost_of_run(self, demand: QueueDemand, quota: Quota) -> float:
        cost = self._work.mean_cost(demand, quota)
        if cost is None:
            return DEFAULT_COST
        batch_size, _wait_s = self._batch_of(demand)
        return cost * max(1, min(batch_size, demand.due))

    def _allowed_by_rate(self, name: str, starts_per_s: float, limiter: str) -> int:
        """The processes that a rate keeps busy are its starts per second times the mean duration of a run."""
        starts_per_s = min(starts_per_s, _MOST_STARTS_PER_S)
        recent = self._recent_runs.get(Series(By.NAME, name))
        if recent and recent.run.buckets:
            busy = math.ceil(starts_per_s * recent.run.seconds / recent.run.buckets.total())
            return busy - self._by_limiter[limiter]
        return math.ceil(starts_per_s * _ASSUMED_RUN_S) - self._starting_by_limiter[limiter]
