"""`step.sleep` and `step.wait_for`. Each is stored when it begins, and suspends the task until it can end.

`step.call` also waits; see `calling.py`.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import as_duration
from outbox_core.errors import StepTimeoutError
from outbox_core.tasks.steps.eager import EagerLog
from outbox_core.tasks.steps.signalling import undelivered_signals

if TYPE_CHECKING:
    from outbox_core.common.limits import Duration
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.steps.log import StepLog

FOREVER = timedelta(days=36_500)
_DELIVERY_CHECK = timedelta(seconds=1)


def sleep(log: StepLog | EagerLog, step: StoredStep, duration: Duration | datetime) -> None:
    """End the run until the sleep is over. An eager call skips it, as Celery skips its countdown."""
    if step.until is None:
        step = _begin(log, step, _moment(step, duration))
    if not isinstance(log, EagerLog) and step.until and step.until > log.now():
        log.suspend(step, step.until)


def wait_for(log: StepLog | EagerLog, step: StoredStep, timeout: Duration | datetime | None) -> Any:
    """Return the value of the next signal of the step's name, or end the run. An eager call times out at once."""
    if step.has_result:
        return log.result(step)
    if not isinstance(log, EagerLog) and (signalled := log.table.take_signal(step)):
        return log.result(log.writer.record(signalled))
    if step.key not in log.table.steps:
        step = _begin(log, step, None if timeout is None else _moment(step, timeout))
    if not isinstance(log, EagerLog):
        if step.until is None or step.until > log.now():
            log.suspend(step, step.until or log.now() + FOREVER)
        if _may_have_unseen_signal(log):
            log.suspend(step, log.now() + _DELIVERY_CHECK)
    with log.running(step):
        raise StepTimeoutError(f"no signal {step.name!r} arrived in time")


def _begin(log: StepLog | EagerLog, step: StoredStep, until: datetime | None) -> StoredStep:
    """Store a new wait with its end, so that later runs do not start it again."""
    step = replace(step, until=until)
    if isinstance(log, EagerLog):
        log.table.note_stored(step)
        return step
    log.output.require_stored()  # The next run would not know that this run's output was refused.
    return log.writer.record(step)


def _may_have_unseen_signal(log: StepLog) -> bool:
    """Look for a signal that may have been in time, in the order in which one passes through these places."""
    store = log.run.store
    task_id = log.run.effect.task_id
    if log.task.app.outbox._has_unrelayed_signal(task_id):  # noqa: SLF001 - not for applications
        return True
    if log.writer.patiently(lambda: undelivered_signals(store, task_id)):
        return True
    current = log.writer.patiently(lambda: store.effects.recipient(task_id))
    return current is not None and current.received != log.table.workflow.received


def _moment(step: StoredStep, given: Duration | datetime) -> datetime:
    """As in Celery, a time without a zone is in UTC."""
    if isinstance(given, datetime):
        return given.astimezone(UTC) if given.tzinfo else given.replace(tzinfo=UTC)
    if isinstance(given, timedelta) and given < timedelta(0):
        return step.at
    if isinstance(given, int | float) and given < 0:
        return step.at
    return step.at + as_duration(given, f"step {step.label!r}")
