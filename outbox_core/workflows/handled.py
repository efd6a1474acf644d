"""Keep a task from being retried after a step has handled its error, as when an order was refunded."""

from __future__ import annotations

from itertools import dropwhile
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.workflows.paths import split_label
from outbox_core.engine.workflows.store.undos import UNDO

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.failures import StepFailures
    from outbox_core.workflows.findings import Findings
    from outbox_core.workflows.table import StepTable


class HandledErrors:
    """The check `handled-step-retried`."""

    def __init__(
        self, task_name: str, run: ClaimedTask, findings: Findings, table: StepTable, failures: StepFailures
    ) -> None:
        self._task_name = task_name
        self._run = run
        self._findings = findings
        self._table = table
        self._failures = failures
        self._last_position = table.next_position - 1
        self._earlier_handlers: list[str] = []
        """The names of the steps for which this run was refused."""

    def done_after(self, error: BaseException) -> tuple[str, ...]:
        """Return the names of the steps that have finished after an error, except those that `allow` exempts."""
        steps = (self._table.steps.get(key) for key in self._failures.order.begun_after(error))
        names = (step.name for step in steps if step is not None and step.value and not self.is_harmless(step.name))
        return tuple(dict.fromkeys([*self._earlier_handlers, *names]))

    def is_harmless(self, name: str) -> bool:
        """Return whether the app allows a retry although this step has followed the error."""
        if self._task_name == UNDO:  # It goes on past a failure by design.
            return True
        subjects = (self._task_name, f"{self._task_name}/{name}")
        return any(self._run.runtime.checks.allows(Check.HANDLED_STEP_RETRIED, subject) for subject in subjects)

    def check_new_step(self, key: StepKey) -> None:
        """Fail the task if a step that is not stored repeats a handled failure, or skips a handler.

        The latter happens after a crash in a handler, because an error from outside the steps may not recur.
        """
        table = self._table
        steps = table.workflow.steps
        failed = table.set_aside.get(key)
        if failed is not None and failed.handled_by:
            later = dropwhile(lambda step: step.label != failed.handled_by, (steps[at] for at in sorted(steps)))
            handlers = [step.label for step in later if step.in_handler and step.value] or [failed.handled_by]
            if harmful := [label for label in handlers if not self.is_harmless(split_label(label)[0])]:
                self._earlier_handlers += [split_label(label)[0] for label in harmful]
                detail = f"step {failed.label!r} is retried, although step {harmful[0]!r} has handled its failure"
                self._findings.fail(Check.HANDLED_STEP_RETRIED, detail)
        if self._run.effect.attempts and steps and table.numbers.branch(with_others=False).is_body:
            last = steps[self._last_position]
            if last.blocks_retry and last.value and table.path.is_unreached(last) and not self.is_harmless(last.name):
                self._fail([last.name], "it takes another path after a crash")

    def check_retry(self, error: BaseException | None) -> None:
        """Check a retry that the task asks for. `check_new_step` covers the error of a step that it is handling."""
        if error is None or any(map(self._failures.handler_of, self._failures.causes(error))):
            return
        if names := self.done_after(error):
            self._fail(names, "it is retried")

    def _fail(self, names: Sequence[str], what: str) -> None:
        self._earlier_handlers += names
        self._findings.fail(Check.HANDLED_STEP_RETRIED, f"{what}, although step {names[0]!r} has handled an error")
