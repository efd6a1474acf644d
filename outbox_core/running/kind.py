"""The calls of durable tasks, as a `Kind` of work."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.model.job import Job
from outbox_core.engine.workflows.stand_ins import KEPT_AS
from outbox_core.tasks.claimed import check_task, run_task, run_tasks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.extending import Accepting
    from outbox_core.engine.model.job import Finished
    from outbox_core.engine.store.store import Stores
    from outbox_core.tasks.runtime import TaskRuntime


class Calls:
    """Implements `Kind`."""

    job_class = Job
    check = staticmethod(check_task)
    run = staticmethod(run_task)
    run_batch = staticmethod(run_tasks)

    def prepare(self, accepting: Accepting) -> None:
        """Read nothing, because the claim has returned the whole call."""

    def set_policy(self, runtime: TaskRuntime, job: Job) -> None:
        """Copy the task's retention, and the time limit of a transactional task."""
        handler = runtime.tasks.get(job.effect.name)
        kept_as = runtime.tasks.get(job.effect.trace.get(KEPT_AS, job.effect.name)) or handler
        if kept_as is not None and kept_as.keep < DONE_TTL:
            job.keep = kept_as.keep
        if handler is not None and handler.transactional:
            job.transaction_limit = runtime.limits.transactional_time_limit

    def is_batch(self, runtime: TaskRuntime, job: Job) -> bool:
        """Return whether the job is for a batch task. A single call of such a task is a batch too."""
        return runtime.flow(job.effect.name).batch is not None

    def needs_transaction(self, _finished: Finished) -> bool:
        """Return False. The engine itself stores the calls that follow a task."""
        return False

    def write_with(self, stores: Stores, transaction: Transaction, finished: Sequence[Finished]) -> None:
        """Store nothing."""
