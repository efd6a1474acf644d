"""Let a running task correct its cost under a limit, or hold a limit."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_bot_id
from outbox_core.common.system import retry_transient
from outbox_core.engine.limits.charges import as_cost, cost_of
from outbox_core.engine.limits.quotas import is_no_rate
from outbox_core.engine.limits.store import holds
from outbox_core.engine.model.causes import current_work
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.run.running import current_tenant
from outbox_core.errors import ConfigurationError, InvalidInputError, OutboxError
from outbox_core.tasks.current import current_attempt, current_step
from outbox_core.tasks.sending.limits import charges_of
from outbox_core.tasks.threads import read_in_run, value_in_run

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.limits.quotas import Quota
    from outbox_core.engine.limits.store.holds import HoldTime
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.task import DurableTask

_BOOKING_PATIENCE_S = 60.0
"""How long an additional cost is retried. No call starts while MongoDB is down, so the rate covers that time too."""

_reporting = threading.Lock()
_log = logging.getLogger("outbox.run")


def hold_limit(task: DurableTask, until: HoldTime, limit: object) -> None:
    """See `DurableTask.hold_limit`."""
    label = f"task {task.name}"
    quota = task.outbox_flow.quota_to_hold(task_bot_id(task.name), limit, label)
    has_limit = quota.limits or not is_no_rate(task.rate_limit)
    is_eager = task.request.is_eager
    if not has_limit and (is_eager or not _store_of(task).limiters.controls().restricts(quota)):
        raise holds.no_limit(label)
    if is_eager:
        return
    store = _store_of(task)
    tenant_id = value_in_run(task, current_tenant, "hold_limit") if quota.per_tenant else current_tenant.get()
    digest = read_in_run(task, lambda: _own_digest(task, quota), "hold_limit") if quota.per_key else ""
    holds.hold_limit(store.tenant(tenant_id), quota, label, until, store.maintenance.estimated_now(), digest=digest)


def _own_digest(task: DurableTask, quota: Quota) -> str:
    """Return the digest of the key of the running call. That of a direct call is computed from its arguments."""
    if jobs := _own_jobs(task):
        return quota.digest_in(jobs[0].effect.charges)
    request = task.request
    if request.args is None:
        raise ConfigurationError(f"task {task.name}: the limit {quota.name!r} is per key, so only a call can hold it")
    return quota.digest_in(charges_of(task.outbox_flow, request.args, request.kwargs or {}))


def report_cost(task: DurableTask, limit: object, cost: object) -> None:
    """See `DurableTask.report_cost`."""
    label = f"task {task.name}"
    quota = task.outbox_flow.quota_named(task_bot_id(task.name), limit, label)
    if not quota.rate:
        raise ConfigurationError(f"{label}: the limit {quota.name!r} has no rate_limit, and concurrency ignores costs")
    try:
        actual = as_cost(cost)
    except InvalidInputError as error:
        raise InvalidInputError(f"{label}: report_cost: {error}") from None
    if jobs := read_in_run(task, lambda: () if _is_repeated() else _own_jobs(task), "report_cost"):
        book_cost(task, quota, jobs, actual)


def _is_repeated() -> bool:
    """Return whether the caller only passes a place at which an earlier run has reported its cost."""
    attempt = current_attempt.get()
    is_between_steps = current_step.get() is None
    return is_replaying() or bool(attempt and attempt.is_repeating and is_between_steps)


def _own_jobs(task: DurableTask) -> tuple[Job, ...]:
    """Return the claimed call that is running, or those of its batch. An eager or direct call has none."""
    if task.request.is_eager:
        return ()
    return tuple(job for job in current_work.get().jobs if job.effect.bot_id == task_bot_id(task.name))


def book_cost(task: DurableTask, quota: Quota, jobs: Sequence[Job], cost: float) -> None:
    """Book the difference from what the run has paid.

    A write that fails may have been applied. An additional cost is written again, because booking it twice only delays
    other calls. A refund is not, because a second one would let them exceed the rate.
    """
    first = jobs[0]
    estimate = cost_of((job.effect.charges for job in jobs), quota.key)
    with _reporting:
        difference = cost - first.reported_costs.get(quota.key, estimate)
        first.reported_costs[quota.key] = cost
    if not difference:
        return
    limiter_key = quota.limiter_key(first.effect.tenant_id, quota.digest_in(first.effect.charges))
    write = partial(_store_of(task).limiters.add_cost, limiter_key, difference)
    patience_s = _BOOKING_PATIENCE_S if difference > 0 else 0.0
    try:
        retry_transient(first.clock, first.clock.monotonic() + patience_s, write)
    except OutboxError as error:
        _log.warning("task %s: its cost under the limit %s may not have been booked: %s", task.name, quota.name, error)


def _store_of(task: DurableTask) -> Store:
    store: Store = task.app.outbox.store
    return store
