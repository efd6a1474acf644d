"""How many processes each queue could use now, for autoscaling."""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING

from outbox_core.effects.flow import broker_queue, limited_bot
from outbox_core.effects.quotas import Quota
from outbox_core.operations.limits.reading import declared_quotas
from outbox_core.telemetry.task_runs import By, Series

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.runtime import Runtime
    from outbox_core.stores.mongo.store import MongoStore
    from outbox_core.telemetry.metrics import Overview

_MINUTES = 15
_ASSUMED_RUN_S = 10.0
"""Stands for the duration of a task with a rate, until one of its runs has ended."""


def wanted_processes(store: MongoStore, runtime: Runtime, now: datetime) -> Counter[str]:
    """Count what runs, and what could start within its limits. A batch needs one process.

    Due schedules need one in the default queue, because the queues of their calls are chosen when they fire.
    """
    workers = sorted(store.workers.all(), key=lambda worker: worker.started_at)
    quotas = declared_quotas(runtime.declared_quotas(), workers)
    batches = runtime.declared_batches() | {name: batch for worker in workers for name, batch in worker.batches.items()}
    controls = store.limiters.controls()
    has_rates = controls.overrides or any(quota.rate for quota in quotas.values())
    recent = store.metrics.recent_runs(now, _MINUTES) if has_rates else {}
    wanted = Counter({queue: 0 for one in workers for queue in one.queues if queue != one.default_queue})
    by_limit: Counter[str] = Counter()
    starting: Counter[str] = Counter()
    by_tenant: Counter[str] = Counter()
    for demand in store.metrics.demand(now):  # Running work comes first.
        name = limited_bot(demand.queue)
        quota = controls.applied(quotas.get(name) or Quota(name), demand.tenant_id)
        key = quota.limiter_key(demand.tenant_id)
        size, wait_s = batches.get(name, (1, 0.0))
        running = demand.running
        due = math.ceil(demand.due / size) if (now - demand.since).total_seconds() >= wait_s else demand.due // size
        bounds = [due if controls.hold(quota, demand.tenant_id).until <= now else 0]
        if quota.concurrency:
            bounds.append(quota.concurrency - by_limit[key] - running)
        if runtime.limits.tenant_slots:
            bounds.append(runtime.limits.tenant_slots - by_tenant[demand.tenant_id] - running)
        if quota.rate and (runs := recent.get(Series(By.NAME, name))) and runs.run.buckets:
            bounds.append(math.ceil(quota.rate * runs.run.seconds / runs.run.buckets.total()) - by_limit[key])
        elif quota.rate:
            bounds.append(math.ceil(quota.rate * _ASSUMED_RUN_S) - starting[key])
        queue = broker_queue(demand.queue)
        least = int(bounds[0] > 0 and not wanted[queue] + running)  # Queues that share a full limit take turns.
        count = running + max(least, min(bounds))
        wanted[queue] += count
        by_limit[key] += count
        starting[key] += count - running
        by_tenant[demand.tenant_id] += count
    if store.metrics.has_due_schedule(now):
        wanted[""] += 1
    return wanted


def wanted_for_upkeep(overview: Overview) -> int:
    """Count one process for each kind of work that waits for a worker, but is not yet an effect in any queue."""
    has_events = bool(overview.oldest_undrained)
    has_sql_calls = bool(overview.relay and overview.relay.rows)
    has_lifecycle_events = len(overview.waiting) > overview.consumers_stopped
    return has_events + has_sql_calls + has_lifecycle_events
