"""Run a claimed task through its handler, and collect its follow-on tasks."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, cast
from uuid import NAMESPACE_URL, uuid5

from outbox_core.domain.bot import launch_arguments
from outbox_core.domain.effect import ENQUEUED, Delivered, Failed, Hung, PassedOver, Paused, Rerouted, RunRecord
from outbox_core.domain.errors import EventConflictError, InvalidInputError, TransientError, UnclearCommitError
from outbox_core.domain.flow import Placement
from outbox_core.domain.queues import limited_bot, limited_queue
from outbox_core.events.context import acting_for
from outbox_core.execution.handlers import claim_transaction, commit_outcome, contended, running

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager
    from datetime import datetime, timedelta

    from outbox_core.domain.effect import Outcome
    from outbox_core.domain.task import NewTask, StoredCall
    from outbox_core.execution.job import Job, Stores
    from outbox_core.ports.runtime import Runtime, SoftLimit


def check_task(runtime: Runtime, job: Job, call: StoredCall) -> Outcome | None:
    """Return the outcome of a task that must not run here and now."""
    effect = job.effect
    if job.context.is_paused(effect) and not call.revoked:
        return Paused()
    handler = runtime.tasks.get(effect.bot_id)
    if handler is None:
        return _unknown(effect.bot_id)
    if effect.attempts > runtime.limits.max_effect_attempts:  # Even its failure handlers ended their process.
        return Hung()
    if handler.flow.limited and not limited_bot(effect.queue):  # The sender did not know the limit.
        return Rerouted(Placement(limited_queue(effect.queue, effect.bot_id), effect.rank))
    return None


def run_task(stores: Stores, runtime: Runtime, job: Job) -> Outcome:
    """Run a task that has passed `check_task`."""
    handler = runtime.tasks.get(job.effect.bot_id)
    if handler is None:
        return _unknown(job.effect.bot_id)
    with acting_for(job.effect.tenant_id):
        return handler.run(ClaimedTask(stores, runtime, job))


def _unknown(name: str) -> PassedOver:
    return PassedOver(f"this worker does not know the task {name!r}")


class ClaimedTask:
    """Implements ports.tasks.TaskRun. A task has no run record, so one write settles it."""

    def __init__(self, stores: Stores, runtime: Runtime, job: Job) -> None:
        self._stores = stores
        self._runtime = runtime
        self._job = job
        self.effect = job.effect
        self.call = cast("StoredCall", job.effect.call)
        self.follow_ons: list[NewTask] = job.result.follow_ons
        self.exhausted = job.effect.attempts >= runtime.limits.max_effect_attempts
        self.pool_limits = job.pool_limits

    def now(self) -> datetime:
        """See the port."""
        return self._job.now()

    def limited(self, hard: timedelta | None, soft: SoftLimit | None = None) -> AbstractContextManager[None]:
        """See the port."""
        return running(self._runtime, self._job, self.effect.bot_id, hard, soft)

    def transact(self, limit: timedelta, body: Callable[[], Outcome]) -> Outcome | None:
        """See the port."""
        store, runtime, job = self._stores(self.effect.tenant_id), self._runtime, self._job
        try:
            with claim_transaction(store, runtime, job, limit) as transaction:
                commit_outcome(store, runtime, job, transaction, body())
        except UnclearCommitError:
            raise
        except (TransientError, EventConflictError) as error:
            return contended(runtime, self.effect, self.now(), error)
        finally:
            if not job.result.committed:
                self.follow_ons.clear()
        return None


def launch_task(runtime: Runtime, job: Job) -> Outcome:
    """End a launch by enqueuing its subscription's task, which then runs with its own queue and retries."""
    effect, subscription = job.effect, job.subscription
    handler = runtime.tasks.get(subscription.bot_id)
    if handler is None:
        return _unknown(subscription.bot_id)
    task_id = str(uuid5(NAMESPACE_URL, effect.effect_id))
    now = job.now()
    try:
        task = handler.call(effect.tenant_id, task_id, launch_arguments(subscription, job.event))
    except InvalidInputError as error:
        return Failed(str(error), definitive=True, error_class=type(error).__name__)
    job.result.follow_ons.append(replace(task, trace=effect.trace))
    run = RunRecord(
        bot_id=task.bot_id, args=subscription.vars, started_at=now, finished_at=now, result={"task_id": task_id}
    )
    return Delivered(run, ENQUEUED)
