"""Retry a step before the task's function sees its error, and decide which errors of a run are final.

A step with its own options is always retried in this way, and a plain step under the task option `retry_steps`. The
step's failure ends the run as a wait does. `RunSteps.call_retrying` then has Celery send the retry.
"""

from __future__ import annotations

import asyncio
import math
import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial, wraps
from itertools import starmap
from typing import TYPE_CHECKING, Any, NoReturn

from celery.exceptions import Ignore, Reject, Retry, TaskRevokedError

from outbox_core.common.check_catalogue import Check
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.outcomes import Postponed
from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.workflows.finality import Finality, finality_of
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.errors import RetryLater, StepTimeoutError, StrictModeError
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.internals import wrap_inside_autoretry
from outbox_core.tasks.steps.call_retries import is_stopped_for_good
from outbox_core.tasks.steps.causes import StepsAfterErrors, errors_in, wrapped_errors
from outbox_core.tasks.steps.log import WAITS, Suspension
from outbox_core.tasks.steps.options import StepOptions, task_options
from outbox_core.tasks.steps.paging import PagingStepLog
from outbox_core.tasks.steps.time_limit import with_time_limit

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StepKey, StepKind, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.arguments import Arguments

_NEVER_RETRIED = (Ignore, Reject, Retry, RetryLater, StrictModeError)


def prepare_step_retries(task: Any) -> None:
    """Let the running attempt surround the function of a task that has `autoretry_for`."""

    def wrap(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            attempt = current_attempt.get()
            if attempt is None or attempt.task is not task or task.request.called_directly:
                return function(*args, **kwargs)
            return attempt.call_retrying(partial(function, *args, **kwargs))

        return run

    wrap_inside_autoretry(task, wrap)


class RetryingStepLog(PagingStepLog):
    """Keeps the errors that will be retried from the task, and knows which errors must not be retried."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self.is_inside_autoretry = False
        """Whether the function runs inside the task's `autoretry_for`, so that its plain steps can be retried."""
        self.is_own_retry = False
        """Whether only steps with their own options need the retry, so that it is not one of the task's."""
        self._step_retries = {(name, number): count for name, number, count in self._workflow.step_retries}
        self._delays: list[float] = []
        """The delays that the failed steps with their own options ask for."""
        self._undone_calls: set[StepKey] = set()
        """The calls whose signatures have an undo."""
        self._kept_answers: list[StoredStep] = []
        self._hidden_error: Exception | None = None
        self._retries_step = False
        self._after_errors = StepsAfterErrors(self._failures)
        self._cancelled: list[tuple[BaseException, StoredStep]] = []

    def _begin(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> StoredStep:
        if self._cancelled:
            self._note_timeout(sys.exception())
        step = super()._begin(name, number, kind, arguments)
        self._after_errors.note_begun(step.key, self._numbers.branch(with_others=False), sys.exception())
        if step.in_handler and not self.is_stored(step):  # A run that is killed cannot report `done_after`.
            return replace(step, blocks_retry=not self._is_harmless(name))
        return step

    def _note_ended(self, step: StoredStep) -> None:
        super()._note_ended(step)
        if step.error:
            with self._lock:
                self._after_errors.note_raised(step.key)

    def _note_interrupted(self, step: StoredStep) -> None:
        super()._note_interrupted(step)
        error = sys.exception()
        if isinstance(error, asyncio.CancelledError) and step.kind not in WAITS:
            self._cancelled.append((error, step))

    def _note_timeout(self, handled: BaseException | None) -> None:
        """Fail the steps that a timeout of asyncio has cancelled, so that later runs take the same handler.

        A step that must not be repeated fails also if the task has left that handler already.
        """
        errors = list(errors_in(handled, self._failures))
        timeout = next((error for error in errors if isinstance(error, TimeoutError)), None)
        is_handled = timeout is not None and any(error in errors for error, _step in self._cancelled)
        failed = [step for _error, step in self._cancelled if is_handled or self._is_cancelled_for_good(step)]
        for step in failed:
            if not self.is_stored(step):
                last = replace(step, is_last_error=step.key in self._options)
                super()._note_failure(last, timeout if timeout and is_handled else TimeoutError())
        self._cancelled = [(error, step) for error, step in self._cancelled if step not in failed]

    def _is_cancelled_for_good(self, step: StoredStep) -> bool:
        """Return whether the task itself has cancelled a step that has its own options and no retries left."""
        is_unfinished = step.key in self._options and not self.is_stored(step)
        return is_unfinished and not self.has_retries_left(step) and not self.run.job.cancellation.is_set

    # A step's options

    def options_of(self, step: StoredStep | None) -> StepOptions:
        """Return a step's own options, or else the task's."""
        return (step and self._options.get(step.key)) or task_options(self.task)

    def _retries_of(self, step: StoredStep | None) -> int:
        if step is not None and step.key in self._options:
            return self._step_retries.get(step.key, 0)
        return max(self.run.call.retries - self.retries_base, 0)

    def has_retries_left(self, step: StoredStep | None) -> bool:
        """Return whether a step, or else the task, could be retried now."""
        return self.options_of(step).allows_retry(self._retries_of(step))

    def limited(self, step: StoredStep, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a step's function under the step's time limit."""
        own = self._options.get(step.key)
        if own is None or own.soft_time_limit is None:
            return function
        return with_time_limit(function, own.soft_time_limit, self.run.runtime)

    def call(self, step: StoredStep, signature: Any, *, propagate: bool) -> Any:
        """Also note that a call has an undo, which releases what its task would need in order to run again."""
        if signature.options.get("undo") is not None:
            self._undone_calls.add(step.key)
        return super().call(step, signature, propagate=propagate)

    # Failures

    def _note_failure(self, step: StoredStep, error: Exception) -> StoredStep:
        """Raise Suspension if the step will be tried again. A called task has its own retries."""
        is_own = step.key in self._options
        if step.kind in WAITS or step.succeeded or (self.task.retry_steps is False and not is_own):
            return super()._note_failure(step, error)
        may_repeat = self._may_repeat(step)
        may_wait = may_repeat and self.now() < self.run.postponable_until(is_renewed=self.has_progressed)
        if may_wait and isinstance(error, RetryLater):
            self._stop(Postponed(error.delay, str(error)))
        if isinstance(error, _NEVER_RETRIED):
            return super()._note_failure(step, error)
        is_covered = may_repeat and (is_own or self.is_inside_autoretry) and self.options_of(step).covers(error)
        if is_covered and self.has_retries_left(step):
            self._hide(step, error)
        return super()._note_failure(replace(step, is_last_error=is_own or is_covered), error)

    def _may_repeat(self, step: StoredStep) -> bool:
        """A step must not follow the handler that has given it up, and a new run might skip one that has done work."""
        branches = current_branches.get()
        has_ended = branches is not None and branches.is_ending and self.stopped is None
        with self._lock:
            if has_ended or self._after_errors.is_abandoned(step.key):
                return False
            return not any(map(self.done_after, self._after_errors.unstored_errors_before(step.key)))

    def _hide(self, step: StoredStep, error: Exception) -> NoReturn:
        """End the run. If something else has ended it already, the next run repeats the step without a retry."""
        is_own = step.key in self._options
        with self._lock:
            self._failures.append((error, step))
            if is_own:
                self._delays.append(self._options[step.key].delay(self._retries_of(step)))
                self._step_retries[step.key] = self._retries_of(step) + 1
            if self.stopped is None or (self.is_own_retry and not is_own):
                self._hidden_error = error
                self.is_own_retry = is_own
            self._leave_worker()

    def take_hidden_error(self) -> Exception | None:
        """Return the error that has ended the run, once the steps in progress have finished."""
        with self._lock:
            self.is_inside_autoretry = False
            error, self._hidden_error = self._hidden_error, None
        if error is None:
            return None
        self.close()
        self._store_errors(self._raised)  # The retry is not for these, so it must not repeat their steps.
        if self.lost is not None:
            return None
        self._retries_step = True
        self.stopped = None
        return error

    @property
    def is_interrupted(self) -> bool:
        """Whether the run has ended where the function did not ask for it, so that a later run goes on."""
        return self.stopped is not None or self._retries_step

    def _store_errors(self, steps: list[StoredStep]) -> None:
        """Store errors that no step has followed as caught ones, so that the next run gets them again."""
        self._caught += steps
        self._raised = [step for step in self._raised if step not in self._caught]
        with suppress(Suspension):
            self.record_caught()

    def _keeps_error(self, step: StoredStep, ending: BaseException | None) -> bool:
        """A last error is forgotten only if the task fails, or calls `retry` for that error."""
        is_last = any(one is step and self._is_last(error, step) for error, one in self._failures)
        goes_on = self.stopped is not None or isinstance(ending, SystemExit | RetryLater | Reject)
        is_other_retry = isinstance(ending, Retry | None) and step not in self._causes(ending)
        return step in self._kept_answers or (is_last and (goes_on or is_other_retry))

    def _store_kept_errors(self, ending: BaseException | None) -> None:
        if kept := [step for step in self._raised if self._keeps_error(step, ending)]:
            self._store_errors(kept)

    # The retry

    def prepare_retry_for(self, error: BaseException) -> bool:
        """Return whether `autoretry_for` retries an error that is not final. If so, keep the answers of waits."""
        is_retried = self.stopped is None and not isinstance(error, _NEVER_RETRIED)
        if not (is_retried and self.options_of(None).covers(error) and self.has_retries_left(None)):
            return False
        named = list(self._causes(error)) if self._is_named(error) else []
        repeated = [step for step in (*self._raised, *self._causes(error)) if step not in named]
        self._kept_answers = [
            step for cause, step in self._failures if step in repeated and self._is_answer(cause, step)
        ]
        self._store_errors([step for step in self._raised if step in self._kept_answers])
        return self.stopped is None

    def retry_options(self) -> dict[str, Any]:
        """Return the arguments of `Task.retry` as `autoretry_for` would, but with the backoff of the failed steps."""
        options = dict(getattr(self.task, "retry_kwargs", {}))
        of_task = self.options_of(None)
        delays = list(self._delays)
        if self.is_own_retry:
            options.pop("max_retries", None)  # Celery would keep the number for all later calls of the task.
        else:
            if hasattr(self.task, "override_max_retries"):
                options["max_retries"] = self.task.override_max_retries
            if of_task.retry_backoff or delays:
                delays.append(of_task.delay(self._retries_of(None)))
        if delays:
            options.pop("eta", None)
            options["countdown"] = max(delays)
        return options

    def _with_retries(self, change: PathChange, *, is_retry: bool) -> PathChange:
        """Add the counts of the steps that are still to be retried. Their retries are not counted for the task."""
        for _error, step in self._cancelled if is_retry else ():  # A timeout around a step has used an attempt too.
            if step.key in self._options:
                self._step_retries[step.key] = self._retries_of(step) + 1
        ended = {*self._steps, *(step.key for _error, step in self._failures if step.is_last_error)}
        counts = tuple((*key, count) for key, count in self._step_retries.items() if key not in ended)
        base = self.retries_base + 1 if is_retry and self.is_own_retry else 0
        return replace(
            change, step_retries=None if counts == self._workflow.step_retries else counts, retries_base=base
        )

    def is_final(self, error: BaseException) -> bool:
        """Return whether `autoretry_for` must not retry an error."""
        if not self.options_of(None).covers(error):
            return False
        if self._has_last_error(error):
            return True
        if any(step.is_last_error for step in self._causes(error)):
            return True
        if names := self.done_after(error):
            detail = f"task {self.task.name} is not retried, because step {names[0]!r} has handled this error"
            error.add_note(f"{detail}. If it does no harm, allow handled-step-retried:{self.task.name}/{names[0]}.")
            return True
        wrapped = list(wrapped_errors(error))
        failures = ((cause, step) for cause, step in self._failures if cause in wrapped)
        return not self._is_named(error) and any(starmap(self._is_answer, failures))

    def finality(self, error: BaseException) -> Finality:
        """Return what the task's caller must know about the error with which it fails.

        A retry by the caller would also repeat the failed steps that no other step has followed.
        """
        repeated = [
            *self._failures_in(error),
            *((cause, step) for cause, step in self._failures if step in self._raised),
        ]
        if self._has_last_error(error) or any(starmap(self._is_last, repeated)):
            return Finality.LAST
        return Finality.ANSWER if any(starmap(self._is_answer, self._failures_in(error))) else Finality.NONE

    def _is_named(self, error: BaseException) -> bool:
        """Return whether a class in `autoretry_for` that is narrower than Exception covers an error."""
        return any(
            isinstance(error, one) for one in self.options_of(None).autoretry_for if not issubclass(Exception, one)
        )

    def _has_last_error(self, error: BaseException) -> bool:
        if finality_of(error) is Finality.LAST or any(starmap(self._is_last, self._failures_in(error))):
            return True
        return any(self._is_cancelled_for_good(step) for _error, step in self._cancelled)

    def _is_last(self, error: Exception, step: StoredStep) -> bool:
        """Return whether only an operator or `self.retry` may repeat a step after this failure."""
        is_own = step.is_last_error and step.key in self._options
        return is_own or (step.key in self._undone_calls and bool(step.chord_id)) or finality_of(error) is Finality.LAST

    def _is_answer(self, error: Exception, step: StoredStep) -> bool:
        """Return whether a failure says how a wait has ended, so that a retry could only revert or repeat that."""
        if step.kind in WAITS and (isinstance(error, StepTimeoutError) or finality_of(error)):
            return True
        if not (step.children and isinstance(error, TaskRevokedError)):
            return False
        read = partial(self.run.store.effects.relatives, step.children)
        return is_stopped_for_good(retry_transient(self.run.runtime.clock, math.inf, read))

    def _needs_despite(self, error: BaseException) -> bool:
        return bool(self.done_after(error))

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
