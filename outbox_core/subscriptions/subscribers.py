"""Run a subscribed task's launch in the drain, so that its call is stored in the same command.

The launch is stored too, and its outcome follows. If the worker dies between the two, the launch runs again, and finds
that its call exists.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.outcomes import Delivered
from outbox_core.engine.run.jobs import outcome_without_run
from outbox_core.events.subscriptions import DIRECT
from outbox_core.subscriptions.launching import EventJob, prepare_launch, read_context
from outbox_core.subscriptions.leaving import Leaving

if TYPE_CHECKING:
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.launching import ExecutionContext
    from outbox_core.subscriptions.runtime import Runtime


class Launched(NamedTuple):
    """A launch that has run, and its call. Neither is stored yet."""

    job: Job
    outcome: Delivered
    call: NewTask


def launch_in_drain(store: Store, runtime: Runtime, job: Job, context: ExecutionContext) -> Launched | None:
    """Run a launch whose tenant has no pauses. Returns None if that is left to the pool. May raise TransientError."""
    effect = job.effect
    task = None if runtime.bots.get(effect.bot_id) else runtime.tasks.get(effect.bot_id)
    if task is None or task.needs_application_code or not isinstance(job, EventJob):
        return None
    job.context = read_context(store.tenant(effect.tenant_id), [effect], frozenset(), context)
    if outcome_without_run(runtime, job, frozenset(), [Leaving(store, runtime).outcome]) is not None:
        return None
    if job.subscription.mode != DIRECT or job.subscription.consume_labels:
        return None
    outcome = prepare_launch(store.tenant, runtime, job)
    if not isinstance(outcome, Delivered):
        return None
    (call,) = job.result.follow_ons
    return Launched(job, outcome, call)
