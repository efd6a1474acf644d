"""The task option `retry_steps`: a step is retried before the task's function sees its error.

The step's failure ends the run as a wait does. A wrapper inside Celery's `autoretry_for` then raises the error, so
Celery decides the delay and sends the retry.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress
from dataclasses import replace
from functools import wraps
from typing import TYPE_CHECKING, Any, NoReturn

from celery.exceptions import Ignore, Reject, Retry

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import checks_of
from outbox_core.engine.model.outcomes import Postponed
from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.errors import RetryLater, StrictModeError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import autoretry_covers, autoretry_limit, wrap_inside_autoretry
from outbox_core.tasks.steps.causes import StepsAfterErrors, errors_in
from outbox_core.tasks.steps.log import WAITS, Suspension
from outbox_core.tasks.steps.undoing import UndoingStepLog

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.workflows.steps import StepKind, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.arguments import Arguments

_NEVER_RETRIED = (Ignore, Reject, Retry, RetryLater, StrictModeError)


def has_retry_steps(task: Any) -> bool:
    """Return the task's option `retry_steps`, or else the app's default."""
    return task.retry_steps if isinstance(task.retry_steps, bool) else checks_of(task.app).is_0_7


def prepare_step_retries(task: Any) -> None:
    """Let the running attempt surround the function of a task that has `retry_steps` and `autoretry_for`."""

    def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            attempt = current_attempt.get()
            if attempt is None or attempt.task is not task or task.request.called_directly:
                return function(*args, **kwargs)
            with attempt.retrying_steps():
                return function(*args, **kwargs)

        return run

    if has_retry_steps(task):
        wrap_inside_autoretry(task, wrap)


class RetryingStepLog(UndoingStepLog):
    """Keeps the errors that will be retried from the task, and knows which errors must not be retried."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self.is_inside_autoretry = False
        """Whether `take_hidden_error` will be called, so that an error can be left to `autoretry_for`."""
        self._hidden_error: Exception | None = None
        self._after_errors = StepsAfterErrors(self._failures)
        self._cancelled: list[tuple[BaseException, StoredStep]] = []

    def _begin(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> StoredStep:
        if self._cancelled:
            self._note_timeout(sys.exception())
        step = super()._begin(name, number, kind, arguments)
        self._after_errors.note_begun(step.key, self._numbers.branch(with_others=False), sys.exception())
        if step.in_handler and not self.is_stored(step):  # A run that is killed cannot report `done_after`.
            return replace(step, blocks_retry=self.run.runtime.checks.is_strict and not self._is_harmless(name))
        return step

    def _note_ended(self, step: StoredStep) -> None:
        super()._note_ended(step)
        if step.error:
            with self._lock:
                self._after_errors.note_raised(step.key)

    def _note_interrupted(self, step: StoredStep) -> None:
        super()._note_interrupted(step)
        error = sys.exception()
        if isinstance(error, asyncio.CancelledError) and step.kind not in WAITS and self.run.runtime.checks.is_0_7:
            self._cancelled.append((error, step))

    def _note_timeout(self, handled: BaseException | None) -> None:
        """Fail the steps that a timeout of asyncio has cancelled, so that later runs take the same handler."""
        errors = list(errors_in(handled, self._failures))
        timeout = next((error for error in errors if isinstance(error, TimeoutError)), None)
        if timeout is None or not any(error in errors for error, _step in self._cancelled):
            return
        for _error, step in self._cancelled:
            if not self.is_stored(step):
                super()._note_failure(step, timeout)
        self._cancelled.clear()

    def _note_failure(self, step: StoredStep, error: Exception) -> StoredStep:
        """Raise Suspension if the step will be tried again. A called task has its own retries."""
        if step.kind in WAITS or step.succeeded or not has_retry_steps(self.task):
            return super()._note_failure(step, error)
        if not self._may_repeat(step):
            return super()._note_failure(step, error)
        if isinstance(error, RetryLater) and self.now() < self.run.postponable_until(is_renewed=self.has_progressed):
            self._stop(Postponed(error.delay, str(error)))
        if not self.is_inside_autoretry or isinstance(error, _NEVER_RETRIED) or not autoretry_covers(self.task, error):
            return super()._note_failure(step, error)
        if self.has_retries_left:
            self._hide(step, error)
        return super()._note_failure(replace(step, is_last_error=True), error)

    def _may_repeat(self, step: StoredStep) -> bool:
        """A step must not follow the handler that has given it up, and a new run might skip one that has done work."""
        branches = current_branches.get()
        has_ended = branches is not None and branches.is_ending and self.stopped is None
        with self._lock:
            if has_ended or self._after_errors.is_abandoned(step.key):
                return False
            return not any(map(self.done_after, self._after_errors.unstored_errors_before(step.key)))

    @property
    def has_retries_left(self) -> bool:
        """Whether `autoretry_for` could retry the task now."""
        limit = autoretry_limit(self.task)
        return limit is None or self.run.call.retries - self.retries_base < limit

    def _hide(self, step: StoredStep, error: Exception) -> NoReturn:
        """End the run. If something else has ended it already, the next run repeats the step without a retry."""
        with self._lock:
            self._failures.append((error, step))
            if self.stopped is None:
                self._hidden_error = error
            self._leave_worker()

    def take_hidden_error(self) -> Exception | None:
        """Return the error that has ended the run, once the steps in progress have finished."""
        with self._lock:
            self.is_inside_autoretry = False
            error, self._hidden_error = self._hidden_error, None
        if error is None:
            return None
        self.close()
        self._caught += self._raised  # The retry is not for these, so it must not repeat their steps.
        self._raised.clear()
        with suppress(Suspension):
            self.record_caught()
        if self.lost is not None:
            return None
        self.stopped = None
        return error

    def is_final(self, error: BaseException) -> bool:
        """Return whether an error must not be retried: its step has no retries left, or a step has dealt with it."""
        return any(step.is_last_error for step in self._causes(error)) or bool(self.done_after(error))

    def _needs_despite(self, error: BaseException) -> bool:
        return self.run.runtime.checks.is_strict and bool(self.done_after(error))

    def done_after(self, error: BaseException) -> tuple[str, ...]:
        """Return the names of the steps that have finished after an error, except those that `allow` exempts."""
        steps = (self._steps.get(key) for key in self._after_errors.begun_after(error))
        names = dict.fromkeys(step.name for step in steps if step is not None and step.value)
        return tuple(name for name in names if not self._is_harmless(name))

    def _is_harmless(self, name: str) -> bool:
        """Return whether the app allows a retry although this step has followed the error."""
        if self.task.name == UNDO:  # It goes on past a failure by design.
            return True
        subjects = (self.task.name, f"{self.task.name}/{name}")
        return any(self.run.runtime.checks.allows(Check.HANDLED_STEP_RETRIED, subject) for subject in subjects)

    def take_errors(self) -> list[BaseException]:
        """Also return the exceptions that the task was handling when a step began."""
        cancellations = [error for error, _step in self._cancelled]
        return [*super().take_errors(), *self._after_errors.take_errors(), *cancellations]
