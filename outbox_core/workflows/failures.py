"""Relate a run's errors to the steps that raised them, and to the steps that have handled them.

That takes the errors that an exception stands for, and the steps that began after them. A task is kept from being
retried after a step has handled its error, as when an order was refunded.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from dataclasses import dataclass, replace
from itertools import dropwhile
from typing import TYPE_CHECKING, Any, NamedTuple

from outbox_core.common.check_catalogue import Check
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.workflows.paths import split_label
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.values.errors import decode_error, encode_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.findings import Findings
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.numbers import Branch
    from outbox_core.workflows.table import StepTable

    Failures = Sequence[tuple[Exception, StoredStep]]
    """The errors of a run's steps, in the order in which they were raised."""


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
        self.returned: dict[StepKey, StoredStep] = {}
        """The started calls whose errors this run has replaced by values, as they were before."""
        self.idle_revocations: dict[StepKey, StepKey] = {}
        """For each call that had failed already, the step that has revoked it to no effect, as in a `finally` block."""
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
        return next((step.label for step in self.with_work(self._handlers[failed.key])), "")

    def with_work(self, keys: Iterable[StepKey]) -> Iterator[StoredStep]:
        """Yield those of the steps that have done work."""
        steps = (self._table.steps.get(key) for key in keys if key not in self.idle_revocations.values())
        return (step for step in steps if step is not None and step.has_worked)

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
        self._last_position = max(table.workflow.steps, default=-1)
        self._earlier_handlers: list[str] = []
        """The names of the steps for which this run was refused."""

    def done_after(self, error: BaseException) -> tuple[str, ...]:
        """Return the names of the steps that have finished after an error, except those that `allow` exempts."""
        steps = self._failures.with_work(self._failures.order.begun_after(error))
        names = (step.name for step in steps if not self.is_harmless(step.name))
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
            handlers = [step.label for step in later if step.in_handler and step.has_worked] or [failed.handled_by]
            if harmful := [label for label in handlers if not self.is_harmless(split_label(label)[0])]:
                self._earlier_handlers += [split_label(label)[0] for label in harmful]
                detail = f"step {failed.label!r} is retried, although step {harmful[0]!r} has handled its failure"
                self._findings.fail(Check.HANDLED_STEP_RETRIED, detail)
        if self._run.effect.attempts and steps and table.numbers.branch(with_others=False).is_body:
            last = steps[self._last_position]
            is_skipped = last.blocks_retry and last.has_worked and table.path.is_unreached(last)
            if is_skipped and not self.is_harmless(last.name):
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


def errors_in(error: object, failures: Failures, seen: set[int] | None = None) -> Iterator[BaseException]:
    """Yield an exception and those that it wraps. What preceded the failure of a step has been handled."""
    seen = set() if seen is None else seen
    if not isinstance(error, BaseException) or id(error) in seen:
        return
    seen.add(id(error))
    yield error
    if any(failure is error for failure, _step in failures):
        return
    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for inner in (error.__cause__, error.__context__, *members, *error.args, *vars(error).values()):
        yield from errors_in(inner, failures, seen)


def wrapped_errors(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and those that it was raised `from`, but not one that was merely being handled."""
    remaining = [error]
    seen: set[int] = set()
    while remaining:
        one = remaining.pop()
        if id(one) not in seen:
            seen.add(id(one))
            yield one
            remaining += one.exceptions if isinstance(one, BaseExceptionGroup) else ()
            if one.__suppress_context__ and (inner := one.__cause__ or one.__context__) is not None:
                remaining.append(inner)


class _Beginning(NamedTuple):
    """The branch that began a step, and the exception that it was handling."""

    branch: Branch
    handled: BaseException | None


@dataclass(frozen=True, slots=True)
class _Raising:
    """How many steps had begun when a step raised its error, and the asyncio tasks of that time."""

    begun: int
    beside: Iterable[object]


class StepsAfterErrors:
    """The steps of one run, in the order in which they began."""

    def __init__(self, failures: Failures) -> None:
        self._failures = failures
        self._begun: dict[StepKey, _Beginning] = {}
        self._raised: dict[StepKey, _Raising] = {}

    def note_begun(self, key: StepKey, branch: Branch, handled: BaseException | None) -> None:
        """Note that the run has reached a step."""
        self._begun[key] = _Beginning(branch, handled)

    def note_raised(self, key: StepKey) -> None:
        """Note that a step has given its error to the task. A started call can do so again."""
        self._raised.setdefault(key, _Raising(len(self._begun), asyncio.all_tasks() if in_event_loop() else ()))

    def begun_after(self, ending: BaseException) -> list[StepKey]:
        """Return the steps that began after one of the errors that an exception stands for.

        The later steps of a parallel branch that was already in progress are left out, because they do not respond
        to the error.
        """
        errors = {id(error) for error in errors_in(ending, self._failures)}
        failed = [step.key for error, step in self._failures if id(error) in errors]
        raised = [self._raised[key] for key in failed if key in self._raised]
        first = min(raised, key=lambda one: one.begun, default=_Raising(len(self._begun), ()))
        errors |= {id(error) for key in failed for error in self.unstored_errors_before(key)}
        failed_runners = {self._begun[key].branch.runner for key in failed if key in self._begun}
        bystanders = set(first.beside)
        after: list[StepKey] = []
        for position, (key, begun) in enumerate(self._begun.items()):
            runner = begun.branch.runner
            is_handler = any(id(error) in errors for error in errors_in(begun.handled, self._failures))
            is_later = bool(after) or position >= first.begun
            is_involved = begun.branch.is_body or runner in failed_runners or runner not in bystanders
            if is_handler or (is_later and is_involved):
                after.append(key)
            else:
                bystanders.add(runner)
        return after

    def unstored_errors_before(self, key: StepKey) -> list[BaseException]:
        """Return the errors in whose handler a step began, unless a step raised one, as it would again in a retry."""
        handled = list(errors_in(self._begun[key].handled, self._failures)) if key in self._begun else []
        is_stored = any(error is failure for error in handled for failure, _step in self._failures)
        return [] if is_stored else handled

    def is_abandoned(self, key: StepKey) -> bool:
        """Return whether, since a step began, the task has begun to handle an error that ended another branch."""
        escaped = (error for error, step in self._failures if self._has_ended_its_branch(step.key))
        return any(handlers and key not in handlers for handlers in map(self.begun_after, escaped))

    def _has_ended_its_branch(self, key: StepKey) -> bool:
        runner = self._begun[key].branch.runner if key in self._begun else None
        return (
            isinstance(runner, asyncio.Task) and runner.done() and not runner.cancelled() and bool(runner.exception())
        )

    def take_errors(self) -> list[BaseException]:
        """Return and forget the exceptions that were being handled."""
        errors = [begun.handled for begun in self._begun.values() if begun.handled is not None]
        self._begun.clear()
        self._raised.clear()
        return errors
