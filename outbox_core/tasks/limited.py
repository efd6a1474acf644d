"""Let a running task correct its cost under a limit, or hold a limit."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_bot_id
from outbox_core.engine.limits.charges import as_cost, cost_of
from outbox_core.engine.limits.quotas import Limit, LimitUse
from outbox_core.engine.model.causes import current_work
from outbox_core.errors import ConfigurationError, InvalidInputError, OutboxError
from outbox_core.tasks.threads import read_in_run

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.model.job import Job
    from outbox_core.tasks.task import DurableTask

_reporting = threading.Lock()
_log = logging.getLogger("outbox.run")


def find_quota(quotas: Sequence[Quota], limit: object, label: str) -> Quota:
    """Return the one of a task's or bot's limits that `limit` is or names. Raises ConfigurationError."""
    limit = limit.limit if isinstance(limit, LimitUse) else limit
    for quota in quotas:
        if limit == quota.name or (isinstance(limit, Limit) and limit.quota.key == quota.key):
            return quota
    name = limit.name if isinstance(limit, Limit) else limit
    names = ", ".join(repr(quota.name) for quota in quotas if quota.limits) or "none"
    raise ConfigurationError(f"{label} does not have the limit {name!r:.80}; it has {names}")


def report_cost(task: DurableTask, limit: object, cost: object) -> None:
    """See `DurableTask.report_cost`."""
    label = f"task {task.name}"
    quota = find_quota(task.outbox_flow.quotas(task_bot_id(task.name)), limit, label)
    if not quota.rate:
        raise ConfigurationError(f"{label}: the limit {quota.name!r} has no rate_limit, and concurrency ignores costs")
    try:
        actual = as_cost(cost)
    except InvalidInputError as error:
        raise InvalidInputError(f"{label}: report_cost: {error}") from None
    if jobs := read_in_run(task, lambda: _own_jobs(task), "report_cost"):
        _book(task, quota, jobs, actual)


def _own_jobs(task: DurableTask) -> tuple[Job, ...]:
    """Return the claimed call that is running, or those of its batch. An eager or direct call has none."""
    return tuple(job for job in current_work.get().jobs if job.effect.bot_id == task_bot_id(task.name))


def _book(task: DurableTask, quota: Quota, jobs: Sequence[Job], cost: float) -> None:
    """Book the difference from what the run has paid. A write that fails may have been applied, so it counts."""
    first = jobs[0]
    estimate = cost_of((job.effect.charges for job in jobs), quota.key)
    with _reporting:
        difference = cost - first.reported_costs.get(quota.key, estimate)
        first.reported_costs[quota.key] = cost
    if not difference:
        return
    limiter_key = quota.limiter_key(first.effect.tenant_id, quota.digest_in(first.effect.charges))
    try:
        task.app.outbox.store.limiters.add_cost(limiter_key, difference)
    except OutboxError as error:
        _log.warning("task %s: its cost under the limit %s may not have been booked: %s", task.name, quota.name, error)
