"""Relate a run's errors to the steps that raised them, and to the steps that have handled them."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.errors import InvalidInputError
from outbox_core.tasks.values.errors import decode_error, encode_error
from outbox_core.workflows.causes import StepsAfterErrors, errors_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable


class StepFailures:
    """A failure counts as caught when another step follows it. It is then stored, and raised in later runs."""

    def __init__(self, task: Any, gate: RunGate, table: StepTable, now: Callable[[], datetime]) -> None:
        self._task = task
        self._gate = gate
        self._table = table
        self._now = now
        self.errors: list[tuple[Exception, StoredStep]] = []
        """Each error of a step in this run, with that step."""
        self.raised: list[StoredStep] = []
        """The failed steps that no step has followed."""
        self.caught: list[StoredStep] = []
        """The failed steps that the next flush stores as caught."""
        self.order = StepsAfterErrors(self.errors)
        self._handlers: dict[StepKey, list[StepKey]] = defaultdict(list)
        """The steps that have begun while the task was handling each step's failure."""

    def add(self, step: StoredStep, error: Exception) -> StoredStep:
        """Note a step's error, and return the step as failed."""
        failed = replace(step, error=encode_error(self._task.app, self._task.serializer, error), at=self._now())
        self.errors.append((error, failed))
        self.raised.append(failed)
        return failed

    def restore(self, step: StoredStep) -> Exception:
        """Note and return the stored error of a step."""
        error = decode_error(self._task.app, self._task.serializer, step.error)
        self.errors.append((error, step))
        if not step.caught:
            self.raised.append(step)
            if step.succeeded and isinstance(error, InvalidInputError):
                self._gate.refuse(error)
        return error

    def note_followed(self) -> None:
        """Note that a step begins, so that the task has caught the failures so far."""
        self.caught += self.raised
        self.raised.clear()

    def keep(self, steps: list[StoredStep]) -> None:
        """Treat failures as caught although no step has followed them, so that the next run gets them again."""
        self.caught += steps
        self.raised = [step for step in self.raised if step not in self.caught]

    def note_handler(self, step: StoredStep, handled: BaseException) -> None:
        """Note that a step has begun while the task is handling an exception."""
        for failed in self.causes(handled):
            self._handlers[failed.key].append(step.key)

    def handler_of(self, failed: StoredStep) -> str:
        """Return the label of a step that has done work because of a failure, or "". A wait does none."""
        handlers = (self._table.steps.get(key) for key in self._handlers[failed.key])
        return next((step.label for step in handlers if step is not None and step.value), "")

    def inside(self, error: object) -> Iterator[tuple[Exception, StoredStep]]:
        """Yield the errors of steps that an exception stands for, each with its step."""
        for inner in errors_in(error, self.errors):
            yield from ((failure, step) for failure, step in self.errors if failure is inner)

    def causes(self, error: object) -> Iterator[StoredStep]:
        """Yield the failed steps that an exception stands for."""
        return (step for _failure, step in self.inside(error))

    def step_that_raised(self, error: BaseException) -> str:
        """Return the label of the step whose failure an exception stands for, or ""."""
        return next((step.label for step in self.causes(error)), "")

    def is_of_called_task(self, error: BaseException) -> bool:
        """Return whether a `step.call` has raised an error after it had stored its tasks."""
        return any(failure is error and step.chord_id for failure, step in self.errors)

    def take_errors(self) -> list[BaseException]:
        """Return and forget the exceptions that steps have raised or handled. Call it when the run has ended."""
        errors = [error for error, _step in self.errors]
        self.errors.clear()
        return [*errors, *self.order.take_errors()]
