"""The checks of a claimed run's steps. Under `strict`, a run that leaves its path is stopped and tried again later."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from dataclasses import replace
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.outcomes import Suspended
from outbox_core.engine.model.stored_queues import broker_queue
from outbox_core.engine.workflows.paths import END, REPLACEMENT, PathChange, place_of_step, split_label
from outbox_core.engine.workflows.steps import MAX_STEPS, StepKind
from outbox_core.errors import AccessDeniedError, InvalidInputError, RetryLater, StrictModeError
from outbox_core.tasks.current import current_step
from outbox_core.tasks.steps.argument_changes import ArgumentChanges, MisplacedArguments
from outbox_core.tasks.steps.log import WAITS, Suspension, is_same_kind
from outbox_core.tasks.steps.numbers import OverlapError
from outbox_core.tasks.steps.retrying import RetryingStepLog

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.arguments import Arguments


class CheckedStepLog(RetryingStepLog):
    """A failed check fails the task even if the task catches its error, which is kept in `refusal`."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self.refusal: InvalidInputError | None = None
        self._checks = run.runtime.checks
        self._held: PathChange | None = None
        self._values = ArgumentChanges(self._workflow)
        self._keys = ArgumentChanges(self._workflow)
        self._misplaced = MisplacedArguments(self._workflow, task.request.args or (), task.request.kwargs or {})
        self._loose_call = ""
        """The first call, event or signal that the run has made outside its steps, until that has failed a check."""
        self._has_failed_for_call = False
        self._earlier_handlers: list[str] = []
        """The names of the steps that have handled an earlier failure of a step that this run has repeated."""
        self.path.follows_no_call = True
        self._repeatable: set[StepKey] = set()
        """The steps that could run again before the open wait, because they are in a parallel branch."""
        self._refused: dict[StepKey, InvalidInputError] = {}

    # The path

    @property
    def _is_strict(self) -> bool:
        return self._checks.refuses(Check.WORKFLOW_CHANGED, self.task.name)

    def _check_step(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> None:
        if self.refusal is not None:
            raise self.refusal
        if self._loose_call:
            self._check_loose_call(name, kind)
        self._check_late_undo(name)
        stored = self._steps.get((name, number))
        place = place_of_step(name, number)
        if stored is None and kind is not StepKind.SLEEP:  # Another sleep may be the open one under a new name.
            self._pass_sleep_if_over()
        if self.path.expected and self._leaves_path(stored, kind) and not self.path.may_repeat(place):
            self._leave_to_patched_worker()
            if self._is_strict:
                self.leave_path(place if stored is None or stored.kind is kind else f"{place} as a {kind} step")
        elif self.path.is_expected(name, number):
            self._leave_to_patched_worker()
        if self.path.expected and self._may_begin_new_step():
            self._repeatable.add((name, number))
        self._check_arguments((name, number), arguments, stored)
        if stored is None:
            self._check_shortened_loops()
            self._check_handled(name, number)
            self._check_skipped_handler()

    def _leaves_path(self, stored: StoredStep | None, kind: StepKind) -> bool:
        if stored is not None and not is_same_kind(stored.kind, kind):
            return True
        if stored is not None and (self.path.is_expected(*stored.key) or stored.has_result or kind is StepKind.SLEEP):
            return False
        return not self._may_begin_new_step(is_wait=kind in WAITS)

    def _may_begin_new_step(self, *, is_wait: bool = False) -> bool:
        return self.path.may_begin_new_step(self._numbers.branch(with_others=is_wait))

    @property
    def _may_omit_wait(self) -> bool:
        """Whether a run that does not return to its open wait may go on, where that cannot skip an answer."""
        return self._is_strict and self.stopped is None

    def _is_sleep_over(self, step: StoredStep) -> bool:
        return step.kind is StepKind.SLEEP and step.until is not None and step.until <= self.now()

    def _pass_sleep_if_over(self) -> None:
        """Let the run go past its open wait if that is a sleep which is over, and it has passed each finished step."""
        if not self._may_omit_wait or self._may_begin_new_step():
            return
        step = self.path.expected_step()
        if step is not None and self._is_sleep_over(step) and self.path.has_passed_finished_steps():
            self._leave_to_patched_worker()
            self._report(Check.STEP_NOT_REACHED, f"went on without its sleep {step.label!r}, which was over")
            self.path.pass_expected()

    def _end_path(self) -> None:
        """Note that the task has returned. It may do so before its open wait, if that starts and abandons nothing."""
        step = self.path.expected_step()
        if step is None or not self._may_omit_wait:
            self.leave_path(END)
            return
        request = self.task.request
        has_followers = bool(request.callbacks or request.chain or request.chord or self.run.call.members)
        has_unfinished_calls = step.kind is StepKind.CALL and not step.has_result
        if has_unfinished_calls or (has_followers and not self._is_sleep_over(step)):
            self.leave_path(END)
            return
        self._leave_to_patched_worker()
        self._report(Check.STEP_NOT_REACHED, f"returned before its wait {step.label!r}")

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

    def before_replacing(self, replacement: Any) -> None:
        """Raise if the task must not be replaced."""
        if self.refusal is not None:
            raise self.refusal
        if self.stopped is not None:
            raise Suspension
        self._pass_sleep_if_over()
        self.leave_path(REPLACEMENT)
        self._check_shortened_loops()
        self._report_single_uses()
        self._check_late_undo("")
        self.pass_on_undos(replacement)

    def _report_departure(self, place: str, wait: str) -> None:
        self._report(Check.WORKFLOW_CHANGED, f"reached {place} before its wait {wait!r}")

    def suspend(self, step: StoredStep) -> None:
        """Also check that this is the open wait, or follows it."""
        self.leave_path(place_of_step(*step.key))
        super().suspend(step)

    # Steps

    def refuse(self, error: InvalidInputError) -> None:
        """Let no further step begin, and keep the running one from storing a value, because it may be wrong."""
        self.refusal = self.refusal or error
        if running := current_step.get():
            self._refused[running[1].key] = error

    def with_value(self, step: StoredStep, value: object) -> StoredStep:
        """Also raise a refusal that the step's function has caught."""
        if refusal := self._refused.get(step.key):
            raise refusal
        return super().with_value(step, value)

    def _check_arguments(self, key: StepKey, arguments: Arguments, stored: StoredStep | None) -> None:
        name, _number = key
        is_moved = stored is not None and self.path.is_before_passed(self._positions.get(key, MAX_STEPS))
        stored_values, stored_keys = (stored.arguments, stored.argument_keys) if stored else ("", "")
        has_other_value = self._values.is_shifted(name, arguments.values, stored_values, is_moved=is_moved)
        has_other_key = self._keys.is_shifted(name, arguments.keys, stored_keys, is_moved=is_moved)
        is_misplaced = self._misplaced.is_misplaced(key, arguments, stored)
        if has_other_value or has_other_key or is_misplaced:
            self._fail_arguments(name)

    def _check_shortened_loops(self) -> None:
        self._fail_arguments(self._values.take_shortened())
        self._fail_arguments(self._keys.take_shortened())

    def _fail_arguments(self, name: str) -> None:
        if name:
            detail = f"step {name!r} has a stored result, but is now called with different arguments"
            self._fail(Check.STEP_ARGUMENTS_CHANGED, detail)

    def note_retry(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        """Note the arguments with which the task is retried."""
        self._misplaced.note_retry(args, kwargs)

    def _check_handled(self, name: str, number: int) -> None:
        failed = self._set_aside.get((name, number))
        if failed is None or not failed.handled_by:
            return
        stored = [step for _at, step in sorted(self._workflow.steps.items())]
        later = dropwhile(lambda step: step.label != failed.handled_by, stored)
        handlers = [step.label for step in later if step.in_handler and step.value] or [failed.handled_by]
        if harmful := [label for label in handlers if not self._is_harmless(split_label(label)[0])]:
            self._earlier_handlers += [split_label(label)[0] for label in harmful]
            detail = f"step {failed.label!r} is retried, although step {harmful[0]!r} has handled its failure"
            self._fail(Check.HANDLED_STEP_RETRIED, detail)

    def check_retry(self, error: BaseException | None) -> None:
        """Check a retry that the task asks for. `_check_handled` covers the error of a step that it is handling."""
        if error is None or any(map(self._handler_of, self._causes(error))):
            return
        if names := self.done_after(error):
            self._fail_retry(names, "it is retried")

    def _check_skipped_handler(self) -> None:
        """After a crash in a handler, an error from outside the steps may not recur, and the handler is skipped."""
        steps = self._workflow.steps
        if not self.run.effect.attempts or not steps or not self._numbers.branch(with_others=False).is_body:
            return
        last = steps[max(steps)]
        if last.blocks_retry and last.value and self.path.is_unreached(last) and not self._is_harmless(last.name):
            self._fail_retry([last.name], "it takes another path after a crash")

    def _fail_retry(self, names: Sequence[str], what: str) -> None:
        self._earlier_handlers += names
        self._fail(Check.HANDLED_STEP_RETRIED, f"{what}, although step {names[0]!r} has handled an error")

    def _check_late_undo(self, next_step: str) -> None:
        """An undo that follows a step of its name must be for the very next step."""
        name, self._late_undo = self._late_undo, ""
        if name and name != next_step:
            self._fail(Check.UNDO_AFTER_STEP, f"add_undo({name!r}) follows its step")

    # Calls and writes outside steps

    def check_call(self, what: str, *, has_id: bool) -> None:
        """Check a call, event or signal that the task makes outside its steps. One with an id is not repeated."""
        if self.stopped is not None:
            self._fail(Check.CALL_WHILE_SUSPENDING, f"{what} is made while the run ends in order to wait")
        elif not has_id:
            if self.path.expected and self.path.expected.follows_no_call:  # So this one came after the wait.
                self._pass_sleep_if_over()
            if not self._may_begin_new_step():
                self._fail_for_call(f"{what} is made outside a step, before the wait from which it resumes")

    def note_loose_call(self, what: str) -> None:
        """Note a call, event or signal outside the steps. If a step follows it, a later run could repeat it."""
        self.path.follows_no_call = False
        if not self._has_failed_for_call:
            self._loose_call = self._loose_call or what

    def _check_loose_call(self, name: str, kind: StepKind) -> None:
        """Work in an exception handler is not refused, because it may be a refund."""
        detail = f"{self._loose_call} is made outside a step, before step {name!r}"
        if sys.exception() is not None and kind not in {StepKind.SLEEP, StepKind.WAIT_FOR}:
            self._report(Check.CALL_OUTSIDE_STEP, f"has a mistake: {detail}")
        else:
            self._fail_for_call(detail)

    def _fail_for_call(self, detail: str) -> None:
        self._loose_call = ""
        self._has_failed_for_call = True
        self._fail(Check.CALL_OUTSIDE_STEP, detail)

    def check_write(self, what: str) -> None:
        """Check a write that no earlier run has made, as a step that is not stored is checked."""
        self.check_call(what, has_id=True)
        self._pass_sleep_if_over()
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
                self._end_path()
                self._check_late_undo("")
                self._check_shortened_loops()
        if not has_returned or self.stopped is not None or self.refusal is not None:
            with suppress(Suspension):
                self._store_kept_errors(error)
                self.store_undos()
        if isinstance(error, RetryLater) and self.stopped is None:
            with suppress(StrictModeError):
                self.check_retry(error)
        if isinstance(error, OverlapError):
            raise error
        if error is not None and self.stopped is None:
            # Without its other stored failures, the next run could not return to its open wait.
            self.forget_failures(error, self._repeatable if self.path.expected and self._is_strict else None)
        elif isinstance(error, Exception):
            self.path.note_failed_branch()
        has_succeeded = has_returned and self.stopped is None and self.refusal is None
        is_complete = has_succeeded or (self._is_waiting and self.refusal is None)
        change = self._held or self._with_loops(self.path.change_at_end(is_complete=is_complete))
        change = replace(change, progress=self._new_progress(is_complete=is_complete))
        self.run.change_path(self._with_retries(change, is_retry=is_retry))
        if self.refusal is not None:
            raise self.refusal
        if is_complete and (left := self.path.left_behind()):
            self._report(Check.STEP_NOT_REACHED, f"has run a new step, and did not reach step {left[0].label!r}")
        if has_succeeded:
            self._report_single_uses()

    def _with_loops(self, change: PathChange) -> PathChange:
        """Add what the next run needs in order to notice misplaced arguments."""
        unfinished = self._misplaced.unfinished_items({*self._steps, *self._calls_at_end()})
        return replace(change, unfinished_items=unfinished, retry_arguments=self._misplaced.retry_arguments)

    def _calls_at_end(self) -> list[StepKey]:
        """Return the step that is stored with the run's outcome, if there is one."""
        new_step = self.stopped.wait.new_step if isinstance(self.stopped, Suspended) else None
        return [new_step[1].key] if new_step else []

    def done_after(self, error: BaseException) -> tuple[str, ...]:
        """Also name the steps for which the run was refused, and the check that has refused a call outside a step."""
        check = Check.CALL_OUTSIDE_STEP
        is_refused = self._has_failed_for_call and self._checks.refuses(check, self.task.name)
        steps = tuple(dict.fromkeys([*self._earlier_handlers, *super().done_after(error)]))
        return (check.id, *steps) if is_refused else steps

    def _report_single_uses(self) -> None:
        if names := self._values.single_uses() or self._keys.single_uses():
            what = f"called step {names[0]!r} with new arguments, and got the result that was stored for the old ones"
            self._report(Check.RESULT_OF_OTHER_ARGUMENTS, what)

    def _report(self, check: Check, what: str) -> None:
        name = self.task.name
        self._checks.report(check, name, f"task {name} {what}", example=self.run.effect.task_id, function=self.task.run)
