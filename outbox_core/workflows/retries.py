"""Retry a step before the task's function sees its error, and decide which errors of a run are final.

A step with its own options is always retried in this way, and a plain step under the task option `retry_steps`. The
step's failure ends the run as a wait does. `RunSteps.call_retrying` then has Celery send the retry.
"""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import starmap
from typing import TYPE_CHECKING, Any, NoReturn

from celery.exceptions import Ignore, Reject, Retry, TaskRevokedError

from outbox_core.common.copying import replaced
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.outcomes import Postponed
from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.workflows.finality import Finality, finality_of
from outbox_core.engine.workflows.pages import ranges_without
from outbox_core.engine.workflows.paths import revoking_step
from outbox_core.engine.workflows.steps import FailedSteps
from outbox_core.errors import RetryLater, StepTimeoutError, StrictModeError
from outbox_core.workflows.call_retries import is_stopped_for_good
from outbox_core.workflows.failures import errors_in, wrapped_errors
from outbox_core.workflows.gate import WAITS, Suspension
from outbox_core.workflows.options import StepOptions, task_options

if TYPE_CHECKING:
    from collections.abc import Container

    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.failures import HandledErrors, StepFailures
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable
    from outbox_core.workflows.writer import StepWriter

_NEVER_RETRIED = (Ignore, Reject, Retry, RetryLater, StrictModeError)


class Retries:
    """Keeps the errors that will be retried from the task, and knows which errors must not be retried."""

    def __init__(
        self,
        task: Any,
        run: ClaimedTask,
        gate: RunGate,
        table: StepTable,
        failures: StepFailures,
        handled: HandledErrors,
        writer: StepWriter,
    ) -> None:
        self._task = task
        self._run = run
        self._gate = gate
        self._table = table
        self._failures = failures
        self._handled = handled
        self._writer = writer
        self.is_inside_autoretry = False
        """Whether the function runs inside the task's `autoretry_for`, so that its plain steps can be retried."""
        self.is_own_retry = False
        """Whether only steps with their own options need the retry, so that it is not one of the task's."""
        self.cancelled: list[tuple[BaseException, StoredStep]] = []
        """The steps with a function that asyncio has cancelled, each after its CancelledError."""
        self.undone_calls: set[StepKey] = set()
        """The calls whose signatures have an undo, which releases what their tasks would need in order to run again."""
        self._counts = {(name, number): count for name, number, count in table.workflow.step_retries}
        """How often each step with its own options has been retried."""
        self._delays: list[float] = []
        """The delays that the failed steps with their own options ask for."""
        self._kept_answers: list[StoredStep] = []
        self._hidden_error: Exception | None = None
        self._retries_step = False

    # Counting

    @property
    def retries_base(self) -> int:
        """The task's number of retries when its last step finished."""
        return self._run.call.retries if self._writer.has_progressed else self._table.workflow.retries_base

    def options_of(self, step: StoredStep | None) -> StepOptions:
        """Return a step's own options, or else the task's."""
        return (step and self._table.options.get(step.key)) or task_options(self._task)

    def _retries_of(self, step: StoredStep | None) -> int:
        if step is not None and step.key in self._table.options:
            return self._counts.get(step.key, 0)
        return max(self._run.call.retries - self.retries_base, 0)

    def has_retries_left(self, step: StoredStep | None) -> bool:
        """Return whether a step, or else the task, could be retried now."""
        return self.options_of(step).allows_retry(self._retries_of(step))

    def with_counts(self, change: PathChange, *, is_retry: bool) -> PathChange:
        """Add the counts of the steps that are still to be retried. Their retries are not counted for the task."""
        for _error, step in self.cancelled if is_retry else ():  # A timeout around a step has used an attempt too.
            if step.key in self._table.options:
                self._counts[step.key] = self._retries_of(step) + 1
        ended = {*self._table.steps, *(step.key for _error, step in self._failures.errors if step.is_last_error)}
        counts = tuple((*key, count) for key, count in self._counts.items() if key not in ended)
        base = self.retries_base + 1 if is_retry and self.is_own_retry else 0
        is_stored = counts == self._table.workflow.step_retries
        return replaced(change, step_retries=None if is_stored else counts, retries_base=base)

    # The failure of a step

    def note_failure(self, step: StoredStep, error: Exception) -> None:
        """Raise Suspension if the step will be tried again, and otherwise note its error."""
        is_own = step.key in self._table.options
        if step.kind not in WAITS and (is_own or self._task.retry_steps is not False):  # A called task has its own.
            run = self._run
            may_repeat = self._may_repeat(step)
            may_wait = may_repeat and run.now() < run.postponable_until(is_renewed=self._writer.has_progressed)
            if may_wait and isinstance(error, RetryLater):
                self._gate.stop(Postponed(error.delay, str(error)))
            if not isinstance(error, _NEVER_RETRIED):
                is_covered = may_repeat and (is_own or self.is_inside_autoretry) and self.options_of(step).covers(error)
                if is_covered and self.has_retries_left(step):
                    self._hide(step, error)
                step = replace(step, is_last_error=is_own or is_covered)
        self._failures.add(step, error)

    def _may_repeat(self, step: StoredStep) -> bool:
        """A step must not follow the handler that has given it up, and a new run might skip one that has done work."""
        order = self._failures.order
        branches = current_branches.get()
        has_ended = branches is not None and branches.is_ending and self._gate.stopped is None
        with self._gate.lock:
            if has_ended or order.is_abandoned(step.key):
                return False
            return not any(map(self._handled.done_after, order.unstored_errors_before(step.key)))

    def _hide(self, step: StoredStep, error: Exception) -> NoReturn:
        """End the run. If something else has ended it already, the next run repeats the step without a retry."""
        own = self._table.options.get(step.key)
        with self._gate.lock:
            self._failures.errors.append((error, step))
            if own is not None:
                self._delays.append(own.delay(self._retries_of(step)))
                self._counts[step.key] = self._retries_of(step) + 1
            if self._gate.stopped is None or (self.is_own_retry and own is None):
                self._hidden_error = error
                self.is_own_retry = own is not None
            self._gate.requeue()

    def note_timeout(self) -> None:
        """Fail the steps that a timeout of asyncio has cancelled, so that later runs take the same handler.

        A step that must not be repeated fails also if the task has left that handler already. Hold the gate's lock.
        """
        errors = list(errors_in(sys.exception(), self._failures.errors))
        timeout = next((error for error in errors if isinstance(error, TimeoutError)), None)
        is_handled = timeout is not None and any(error in errors for error, _step in self.cancelled)
        failed = [step for _error, step in self.cancelled if is_handled or self._is_cancelled_for_good(step)]
        for step in failed:
            if step.key not in self._table.steps:
                last = replace(step, is_last_error=step.key in self._table.options)
                self._failures.add(last, timeout if timeout and is_handled else TimeoutError())
        self.cancelled = [(error, step) for error, step in self.cancelled if step not in failed]

    def _is_cancelled_for_good(self, step: StoredStep) -> bool:
        """Return whether the task itself has cancelled a step that has its own options and no retries left."""
        is_unfinished = step.key in self._table.options and step.key not in self._table.steps
        return is_unfinished and not self.has_retries_left(step) and not self._run.job.cancellation.is_set

    # The retry

    def take_hidden_error(self) -> Exception | None:
        """Return the error that has ended the run, once the steps in progress have finished."""
        gate = self._gate
        with gate.lock:
            self.is_inside_autoretry = False
            error, self._hidden_error = self._hidden_error, None
        if error is None:
            return None
        gate.close()
        self._store_errors(self._failures.raised)  # The retry is not for these, so it must not repeat their steps.
        if gate.lost is not None:
            return None
        self._retries_step = True
        gate.stopped = None  # The retry is the outcome now. The gate stays closed.
        return error

    @property
    def is_interrupted(self) -> bool:
        """Whether the run has ended where the function did not ask for it, so that a later run goes on."""
        return self._gate.stopped is not None or self._retries_step

    def prepare_retry_for(self, error: BaseException) -> bool:
        """Return whether `autoretry_for` retries an error that is not final. If so, keep the answers of waits."""
        is_retried = self._gate.stopped is None and not isinstance(error, _NEVER_RETRIED)
        if not (is_retried and self.options_of(None).covers(error) and self.has_retries_left(None)):
            return False
        failures = self._failures
        named = list(failures.causes(error)) if self._is_named(error) else []
        repeated = [step for step in (*failures.raised, *failures.causes(error)) if step not in named]
        self._kept_answers = [
            step for cause, step in failures.errors if step in repeated and self._is_answer(cause, step)
        ]
        self._store_errors([step for step in failures.raised if step in self._kept_answers])
        return self._gate.stopped is None

    def retry_options(self) -> dict[str, Any]:
        """Return the arguments of `Task.retry` as `autoretry_for` would, but with the backoff of the failed steps."""
        options = dict(getattr(self._task, "retry_kwargs", {}))
        of_task = self.options_of(None)
        delays = list(self._delays)
        if self.is_own_retry:
            options.pop("max_retries", None)  # Celery would keep the number for all later calls of the task.
        else:
            if hasattr(self._task, "override_max_retries"):
                options["max_retries"] = self._task.override_max_retries
            if of_task.retry_backoff or delays:
                delays.append(of_task.delay(self._retries_of(None)))
        if delays:
            options.pop("eta", None)
            options["countdown"] = max(delays)
        return options

    # Which errors the next run gets again

    def store_kept_errors(self, ending: BaseException | None) -> None:
        """Store the errors that the next run must get again, although no other step has followed them."""
        if kept := [step for step in self._failures.raised if self._keeps_error(step, ending)]:
            self._store_errors(kept)

    def _store_errors(self, steps: list[StoredStep]) -> None:
        self._failures.keep(steps)
        with suppress(Suspension):
            self._writer.flush()

    def _keeps_error(self, step: StoredStep, ending: BaseException | None) -> bool:
        """A last error is forgotten only if the task fails, or calls `retry` for that error."""
        is_last = any(one is step and self._is_last(error, step) for error, one in self._failures.errors)
        goes_on = self._gate.stopped is not None or isinstance(ending, SystemExit | RetryLater | Reject)
        is_other_retry = isinstance(ending, Retry | None) and step not in self._failures.causes(ending)
        return step in self._kept_answers or (is_last and (goes_on or is_other_retry))

    def forget_failures(self, ending: BaseException, among: Container[StepKey] | None) -> None:
        """Remove the steps whose failure has ended the run, with its outcome, so that a retry or replay repeats them.

        Those are the failures that no step followed, and those that the task raised again, wrapped or retried for.
        """
        table = self._table
        raised = self._failures.raised
        causes = list(self._failures.causes(ending))
        failed = [step for step in dict.fromkeys([*raised, *causes]) if step.key in table.steps]
        if isinstance(ending, SystemExit):  # The task is then run again automatically, as after a crash.
            failed = [step for step in failed if not step.is_last_error]
        failed = [step for step in failed if not self._keeps_error(step, ending)]
        if self._handled.done_after(ending):  # Those steps rest on what `get(propagate=False)` has returned.
            failed = [step for step in failed if table.steps[step.key].error]
        idle = self._failures.idle_revocations
        failed = [step for step in failed if step.key in idle or not self._is_withdrawn(step)]
        if among is not None:
            failed = [step for step in failed if step.key in among]
        for step in failed:
            handled_by = self._failures.handler_of(step)
            aside = replace(step, caught=False, replay=table.workflow.replay, handled_by=handled_by, pages=())
            if step.started_id:
                call = table.calls.get(step.key)
                is_id_used = step.is_id_used or (call is not None and call._is_id_used)  # noqa: SLF001 - not for applications
                aside = replace(aside, position=table.positions[step.key], is_id_used=is_id_used)
            if step.succeeded:
                table.set_aside[step.key] = aside
            elif step.chord_id or handled_by:
                may_continue = step in raised and step in causes and not self._handled.done_after(ending)
                claim_id = self._run.claim_id if may_continue else ""
                table.set_aside[step.key] = replace(aside, error="", ended_claim=claim_id)
        if failed:
            keys = [*(step.key for step in failed), *(idle[step.key] for step in failed if step.key in idle)]
            positions = tuple(table.positions[key] for key in keys if key in table.positions)
            pages = ranges_without(table.in_document, positions)
            self._run.remove_steps(FailedSteps(positions, tuple(table.set_aside.values()), pages))

    def _is_withdrawn(self, step: StoredStep) -> bool:
        """Return whether the task has revoked a started call, which no retry may then run."""
        return bool(step.started_id) and (revoking_step(*step.key), 1) in self._table.steps

    # Final errors

    def is_final(self, error: BaseException) -> bool:
        """Return whether `autoretry_for` must not retry an error."""
        if not self.options_of(None).covers(error):
            return False
        if self._has_last_error(error):
            return True
        if any(step.is_last_error for step in self._failures.causes(error)):
            return True
        if names := self._handled.done_after(error):
            detail = f"task {self._task.name} is not retried, because step {names[0]!r} has handled this error"
            error.add_note(f"{detail}. If it does no harm, allow handled-step-retried:{self._task.name}/{names[0]}.")
            return True
        wrapped = list(wrapped_errors(error))
        failures = ((cause, step) for cause, step in self._failures.errors if cause in wrapped)
        return not self._is_named(error) and any(starmap(self._is_answer, failures))

    def finality(self, error: BaseException) -> Finality:
        """Return what the task's caller must know about the error with which it fails.

        A retry by the caller would also repeat the failed steps that no other step has followed.
        """
        inside = list(self._failures.inside(error))
        repeated = [*inside, *((cause, step) for cause, step in self._failures.errors if step in self._failures.raised)]
        if self._has_last_error(error) or any(starmap(self._is_last, repeated)):
            return Finality.LAST
        return Finality.ANSWER if any(starmap(self._is_answer, inside)) else Finality.NONE

    def _is_named(self, error: BaseException) -> bool:
        """Return whether a class in `autoretry_for` that is narrower than Exception covers an error."""
        return any(
            isinstance(error, one) for one in self.options_of(None).autoretry_for if not issubclass(Exception, one)
        )

    def _has_last_error(self, error: BaseException) -> bool:
        if finality_of(error) is Finality.LAST or any(starmap(self._is_last, self._failures.inside(error))):
            return True
        return any(self._is_cancelled_for_good(step) for _error, step in self.cancelled)

    def _is_last(self, error: Exception, step: StoredStep) -> bool:
        """Return whether only an operator or `self.retry` may repeat a step after this failure."""
        is_own = step.is_last_error and step.key in self._table.options
        return is_own or (step.key in self.undone_calls and bool(step.chord_id)) or finality_of(error) is Finality.LAST

    def _is_answer(self, error: Exception, step: StoredStep) -> bool:
        """Return whether a failure says how a wait has ended, so that a retry could only revert or repeat that."""
        if step.kind in WAITS and (isinstance(error, StepTimeoutError) or finality_of(error)):
            return True
        if not (step.children and isinstance(error, TaskRevokedError)):
            return False
        read = partial(self._run.store.effects.relatives, step.children)
        return is_stopped_for_good(retry_transient(self._run.runtime.clock, math.inf, read))
