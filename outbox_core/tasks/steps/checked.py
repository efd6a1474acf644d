"""The checks of a claimed run's steps. Under `strict`, a run that leaves its path is stopped and tried again later."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.outcomes import Suspended
from outbox_core.engine.model.stored_queues import broker_queue
from outbox_core.engine.workflows.paths import END, REPLACEMENT, PathChange, place_of_step
from outbox_core.engine.workflows.steps import MAX_STEPS, StepKind
from outbox_core.errors import AccessDeniedError, InvalidInputError, StrictModeError
from outbox_core.tasks.current import current_step
from outbox_core.tasks.steps.argument_changes import ArgumentChanges
from outbox_core.tasks.steps.log import WAITS, Suspension, is_same_kind
from outbox_core.tasks.steps.numbers import OverlapError
from outbox_core.tasks.steps.stored import StoredStepLog

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask


class CheckedStepLog(StoredStepLog):
    """A failed check fails the task even if the task catches its error, which is kept in `refusal`."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self.refusal: InvalidInputError | None = None
        self._checks = run.runtime.checks
        self._held: PathChange | None = None
        self._arguments = ArgumentChanges(self._workflow)
        self._repeatable: set[StepKey] = set()
        """The steps that could run again before the open wait, because they are in a parallel branch."""
        self._refused: dict[StepKey, InvalidInputError] = {}

    # The path

    @property
    def _is_strict(self) -> bool:
        return self._checks.refuses(Check.WORKFLOW_CHANGED, self.task.name)

    def _check_step(self, name: str, number: int, kind: StepKind, arguments: str) -> None:
        if self.refusal is not None:
            raise self.refusal
        stored = self._steps.get((name, number))
        place = place_of_step(name, number)
        if self.path.expected and self._leaves_path(stored, kind) and not self.path.may_repeat(place):
            self._leave_to_patched_worker()
            if self._is_strict:
                self.leave_path(place if stored is None or stored.kind is kind else f"{place} as a {kind} step")
        elif self.path.is_expected(name, number):
            self._leave_to_patched_worker()
        if self.path.expected and self._may_begin_new_step():
            self._repeatable.add((name, number))
        is_moved = stored is not None and self.path.is_before_passed(self._positions.get(stored.key, MAX_STEPS))
        if self._arguments.is_shifted(name, arguments, stored, is_moved=is_moved):
            self._fail_arguments(name)
        if stored is None:
            self._fail_arguments(self._arguments.take_shortened())
            self._check_handled(name, number)

    def _leaves_path(self, stored: StoredStep | None, kind: StepKind) -> bool:
        if stored is not None and not is_same_kind(stored.kind, kind):
            return True
        if stored is not None and (self.path.is_expected(*stored.key) or stored.has_result or kind is StepKind.SLEEP):
            return False
        return not self._may_begin_new_step(is_wait=kind in WAITS)

    def _may_begin_new_step(self, *, is_wait: bool = False) -> bool:
        return self.path.may_begin_new_step(self._numbers.branch(with_others=is_wait))

    def leave_path(self, place: str) -> None:
        """Note that the run cannot return to its open wait after this place. Under `strict`, raises Suspension."""
        wait = self.path.expected
        if wait is None or self.stopped is not None:
            return
        self._leave_to_patched_worker()
        outcome, change = self.path.held(wait, place, self.run.now())
        if not (self._is_strict and change.forgotten_patches):
            self._report_departure(place, wait.label)
        if self._is_strict:
            self._held = change
            self._stop(outcome)

    def _leave_to_patched_worker(self) -> None:
        """During a rolling deploy, code without a patch would take a call that is on its new path along the old one."""
        wait = self.path.expected
        worker_id = self.path.worker_with_patch()
        if wait is None or not worker_id:
            return
        queue = broker_queue(self.run.effect.queue)
        with suppress(AccessDeniedError):
            workers = retry_transient(self.run.runtime.clock, math.inf, self.task.app.outbox.store.workers.all)
            if any(one.worker_id == worker_id and one.alive and one.consumes(queue) for one in workers):
                outcome, self._held = self.path.held(wait, "", self.run.now())
                self._stop(outcome)

    def before_replacing(self) -> None:
        """Raise if the task must not be replaced."""
        if self.refusal is not None:
            raise self.refusal
        if self.stopped is not None:
            raise Suspension
        self.leave_path(REPLACEMENT)
        self._fail_arguments(self._arguments.take_shortened())
        self._report_single_uses()

    def _report_departure(self, place: str, wait: str) -> None:
        self._report(Check.WORKFLOW_CHANGED, f"reached {place} before its wait {wait!r}")

    def suspend(self, step: StoredStep) -> None:
        """Also check that this is the open wait, or follows it."""
        self.leave_path(place_of_step(*step.key))
        super().suspend(step)

    # Steps

    def refuse(self, error: InvalidInputError) -> None:
        """Let no further step begin, and keep the running one from storing a value, because it has skipped a write."""
        self.refusal = self.refusal or error
        if running := current_step.get():
            self._refused[running[1].key] = error

    def with_value(self, step: StoredStep, value: object) -> StoredStep:
        """Also raise a refusal that the step's function has caught."""
        if refusal := self._refused.get(step.key):
            raise refusal
        return super().with_value(step, value)

    def _fail_arguments(self, name: str) -> None:
        if name:
            self._fail(
                Check.STEP_ARGUMENTS_CHANGED,
                f"step {name!r} has a stored result, but is now called with different arguments",
            )

    def _check_handled(self, name: str, number: int) -> None:
        failed = self._set_aside.get((name, number))
        if failed is not None and failed.handled_by:
            detail = f"step {failed.label!r} is retried, although step {failed.handled_by!r} has handled its failure"
            self._fail(Check.HANDLED_STEP_RETRIED, detail)

    def check_call(self, what: str, *, has_id: bool) -> None:
        """Check a call, event or signal that the task makes outside its steps. One with an id is not repeated."""
        if self.stopped is not None:
            self._fail(Check.CALL_WHILE_SUSPENDING, f"{what} is made while the run ends in order to wait")
        elif not has_id and not self._may_begin_new_step():
            self._fail(Check.CALL_OUTSIDE_STEP, f"{what} is made outside a step, before the wait from which it resumes")

    def check_write(self, what: str) -> None:
        """Check a write that no earlier run has made, as a step that is not stored is checked."""
        self.check_call(what, has_id=True)
        is_expected = self.path.may_repeat(what) or self._may_begin_new_step()
        if self._is_strict and not is_expected:
            self.leave_path(what)
        self.path.note_unrecorded(what)

    def _fail(self, check: Check, detail: str) -> None:
        name = self.task.name
        try:
            self._checks.fail(check, name, f"task {name}: {detail}", example=self.run.effect.task_id)
        except StrictModeError as error:
            if self.stopped is None or self._is_waiting:  # Any other stop is not the task's doing.
                self.refusal = self.refusal or error
            raise

    # The end of the run

    @property
    def _is_waiting(self) -> bool:
        """Whether the run has stopped in one of the task's own waits."""
        return isinstance(self.stopped, Suspended) and bool(self.stopped.wait.target) and self._held is None

    def finish(self, error: BaseException | None, *, is_retry: bool) -> None:
        """End the run after its body has returned or raised. Raises what must fail the task in any case."""
        self.close()
        has_returned = error is None and not is_retry and self.refusal is None
        if self.stopped is None and error is None:
            self.require_awaited(ended=True)
        if has_returned:
            with suppress(Suspension, StrictModeError):
                self.leave_path(END)
                self._fail_arguments(self._arguments.take_shortened())
        if isinstance(error, OverlapError):
            raise error
        if error is not None and self.stopped is None:
            # Without its other stored failures, the next run could not return to its open wait.
            self.forget_failures(error, self._repeatable if self.path.expected and self._is_strict else None)
        elif isinstance(error, Exception):
            self.path.note_failed_branch()
        has_succeeded = has_returned and self.stopped is None and self.refusal is None
        is_complete = has_succeeded or (self._is_waiting and self.refusal is None)
        self.run.change_path(self._held or self.path.change_at_end(is_complete=is_complete))
        if self.refusal is not None:
            raise self.refusal
        if is_complete and (left := self.path.left_behind()):
            self._report(Check.STEP_NOT_REACHED, f"has run a new step, and did not reach step {left[0].label!r}")
        if has_succeeded:
            self._report_single_uses()

    def _report_single_uses(self) -> None:
        if names := self._arguments.single_uses():
            what = f"called step {names[0]!r} with new arguments, and got the result that was stored for the old ones"
            self._report(Check.RESULT_OF_OTHER_ARGUMENTS, what)

    def _report(self, check: Check, what: str) -> None:
        name = self.task.name
        self._checks.report(check, name, f"task {name} {what}", example=self.run.effect.task_id, function=self.task.run)
