"""Fail or report the checks that a run's steps have not passed; see `common/check_catalogue.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.errors import StrictModeError

if TYPE_CHECKING:
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.gate import RunGate

_ACCEPTABLE = (Check.WORKFLOW_CHANGED, Check.STEP_NOT_REACHED, Check.STEP_ARGUMENTS_CHANGED, Check.CALL_OUTSIDE_STEP)


class Findings:
    """Applies the app's checks to one call."""

    def __init__(self, task: Any, run: ClaimedTask, gate: RunGate) -> None:
        self._task = task
        self._task_id = run.effect.task_id
        self._checks = run.runtime.checks
        self._gate = gate
        self.has_stopped_run = False
        """Whether the run fails for a check that an operator can override by accepting changes."""

    def allows(self, check: Check) -> bool:
        """Return whether the app exempts the task from a check."""
        return self._checks.allows(check, self._task.name)

    def fail(self, check: Check, detail: str) -> None:
        """Raise StrictModeError, which fails the task even if the task catches it, unless the app allows the check."""
        name = self._task.name
        gate = self._gate
        try:
            self._checks.fail(check, name, f"task {name}: {detail}", example=self._task_id)
        except StrictModeError as error:
            if gate.refusal is None and (gate.stopped is None or gate.is_waiting):  # No other stop is the task's doing.
                gate.refusal = error
                self.has_stopped_run = check in _ACCEPTABLE
            raise

    def report(self, check: Check, what: str, *, fails: bool = False, is_hold: bool = False) -> None:
        """Warn about what the task has done. If it `fails`, also fail the task, unless the app allows the check."""
        name = self._task.name
        finding = Finding(check, name, f"task {name} {what}")
        self._checks.report(
            check, name, finding.detail, example=self._task_id, is_hold=is_hold, function=self._task.run
        )
        if fails and not self.allows(check):
            error = StrictModeError(str(finding))
            error.key = finding.key
            raise self._gate.refuse(error)
