"""Find the errors that an exception stands for, and the steps that began after them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.run.event_loop import in_event_loop

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.workflows.numbers import Branch

    Failures = Sequence[tuple[Exception, StoredStep]]
    """The errors of a run's steps, in the order in which they were raised."""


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
        """Note that a step has given its error to the task."""
        self._raised[key] = _Raising(len(self._begun), asyncio.all_tasks() if in_event_loop() else ())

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
