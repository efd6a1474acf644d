"""The Celery request of a batch. `inspect` lists it with the ids of its calls, and monitors get events for each."""

from __future__ import annotations

from itertools import zip_longest
from typing import TYPE_CHECKING, Any

from outbox_core.common.redaction import redact_text
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.states import DONE, REROUTE, State
from outbox_core.tasks.reprs import exception_repr
from outbox_core.worker.celery.request import EffectRequest

if TYPE_CHECKING:
    from outbox_core.engine.model.job import Job
    from outbox_core.worker.celery.pool_process import Reply


class BatchRequest(EffectRequest):
    """Its id is that of the claim."""

    def conclude(self, value: Reply | None, error: BaseException | None) -> None:
        """Give the dispatcher the results, and send the event that matches each call's."""
        super().conclude(value, error)
        if not self.feeder.sends_events or not self.task.send_events:
            return
        runtime = value.result.ran[1] if value and value.result.ran else 0.0
        shown = [one.shown for one in (value.result, *value.result.others)] if value else []
        pool_error = redact_text(exception_repr(error)) if error and self.work.effect.call else None
        for job, text in zip_longest(self.work.members, shown):
            settlement = job.settlement
            if settlement is None or settlement.edge is REROUTE or settlement.outcome == DropReason.IGNORED:
                continue
            if settlement.edge is DONE:
                self._send(job, "task-succeeded", result=text, runtime=runtime)
            elif settlement.edge.target is State.DONE and not settlement.error:
                self._send(job, "task-revoked", terminated=False, signum=None, expired=False)
            else:
                kind = "task-failed" if settlement.edge.target in {State.FAILED, State.DONE} else "task-retried"
                exception = text or pool_error or settlement.error
                self._send(job, kind, exception=exception, traceback=settlement.traceback)

    def terminate_for_operator(self) -> None:
        """End the run. All its calls are revoked, which their next claims report."""
        self.cancel(self.feeder.consumer.pool)

    def terminate(self, pool: Any, signal: Any = None) -> None:
        """End the run, unless that has begun."""
        if not self.is_cancelled:
            super().terminate(pool, signal)

    def _report(self, reply: Reply) -> None:
        """The tracer has logged each call."""

    def send_event(self, type: str, **fields: Any) -> None:  # noqa: A002 - Celery's signature
        """Send the events that precede the run for each call. `conclude` sends the others."""
        if type not in {"task-received", "task-started"} or not self.task.send_events or not self.feeder.sends_events:
            return
        for job in self.work.members:
            if type == "task-received":
                fields |= {"args": f"(in batch {self.id})", "kwargs": "{}", "root_id": None}
            self._send(job, type, **fields)

    def _send(self, job: Job, kind: str, **fields: Any) -> None:
        self.feeder.send_event(kind, call_id(job), **fields)


def call_id(job: Job) -> str:
    """Return the id by which monitors know a task's call or a bot's launch."""
    return job.effect.effect_id if job.effect.call is None else job.effect.task_id
