"""Refuse a wait inside a timeout of asyncio. The wait would end the run, and the timeout with it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.engine.run.branches import current_branches
from outbox_core.workflows.eager import EagerLog
from outbox_core.workflows.gate import WAITS

if TYPE_CHECKING:
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.workflows.log import StepLog


def check_timers(log: StepLog | EagerLog, step: StoredStep) -> None:
    """Fail the task if a new wait is inside a timeout. Call it in the asyncio task that awaits the step."""
    branches = current_branches.get()
    if branches is None or not _is_new_wait(log, step) or not branches.is_in_timeout():
        return
    detail = f"the wait {step.name!r} is inside a timeout of asyncio"
    if isinstance(log, EagerLog):
        checks_of(log.task.app).fail(Check.WAIT_IN_TIMEOUT, log.task.name, f"task {log.task.name}: {detail}")
    else:
        log.findings.fail(Check.WAIT_IN_TIMEOUT, detail)


def _is_new_wait(log: StepLog | EagerLog, step: StoredStep) -> bool:
    if step.key in log.table.calls:  # `Call.get`, whose step was stored at the start.
        return not (step.has_result or isinstance(log, EagerLog))
    return step.kind in WAITS and step.key not in log.table.steps
