"""The checks of a claimed run's steps. A run that leaves its path is stopped and tried again later."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import dropwhile
from typing import TYPE_CHECKING, Any

from celery.exceptions import Ignore

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.outcomes import Postponed, Suspended
from outbox_core.engine.model.stored_queues import broker_queue
from outbox_core.engine.workflows.paths import END, REPLACEMENT, PathChange, place_of_step, split_label
from outbox_core.engine.workflows.steps import MAX_STEPS, StepKind
from outbox_core.errors import AccessDeniedError, InvalidInputError, RetryLater, StrictModeError
from outbox_core.tasks.current import current_step
from outbox_core.tasks.steps.argument_changes import ArgumentChanges, MisplacedArguments, SecondLook
from outbox_core.tasks.steps.log import WAITS, Suspension, is_same_kind
from outbox_core.tasks.steps.retrying import RetryingStepLog
from outbox_core.tasks.steps.sending import OutsideCalls

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.workflows.steps import SentRecord, StepKey, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.arguments import Arguments, Given

_SECOND_LOOK = timedelta(seconds=2)


class CheckedStepLog(RetryingStepLog):
    """A failed check fails the task even if the task catches its error, which is kept in `refusal`."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self.refusal: InvalidInputError | None = None
        self._checks = run.runtime.checks
        self._held: PathChange | None = None
        self._is_replaced = False
        self._values = ArgumentChanges(self._workflow)
        self._keys = ArgumentChanges(self._workflow)
        self._misplaced = MisplacedArguments(self._workflow, task.request.args or (), task.request.kwargs or {})
        self._second_look = SecondLook(self._workflow)
        self.outside = OutsideCalls(self, self._workflow.sent)
        self._earlier_handlers: list[str] = []
        """The names of the steps that have handled an earlier failure of a step that this run has repeated."""
        self._repeatable: set[StepKey] = set()
        """The steps that could run again before the open wait, because they are in a parallel branch."""
        self._refused: dict[StepKey, InvalidInputError] = {}

    # The path

    @property
    def _holds_changes(self) -> bool:
        return self._checks.refuses(Check.WORKFLOW_CHANGED, self.task.name)

    def _check_step(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> None:
        if self.refusal is not None:
            raise self.refusal
        stored = self._steps.get((name, number))
        if self.outside.sent.has_new_calls and (stored or not self.outside.sent.has_assumed):
            self.outside.sent.note_followed(self._positions.get((name, number), self._next_position))
        self._check_late_undo(name)
        place = place_of_step(name, number)
        # Another sleep may be the open one under a new name.
        if stored is None and kind is not StepKind.SLEEP and not self.path.may_repeat(place):
            self._pass_sleep_if_over()
        if stored is None and self._workflow.sent and self._takes_over_call((name, number)):
            self._leave_to_patched_worker()
        elif self.path.expected and self._leaves_path(stored, kind) and not self.path.may_repeat(place):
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
        return self._holds_changes and self.stopped is None

    def _is_sleep_over(self, step: StoredStep) -> bool:
        return step.kind is StepKind.SLEEP and step.until is not None and step.until <= self.now()

    def _pass_sleep_if_over(self) -> None:
        """Let the run go past its open wait if that is a sleep which is over, and it has passed each finished step."""
        if not self._may_omit_wait or self._may_begin_new_step():
            return
        step = self.path.expected_step()
        if step is None or self.outside.sent.has_assumed or self.outside.sent.has_calls_after(self.path.last_reached):
            return
        if self._is_sleep_over(step) and self.path.has_passed_finished_steps():
            self._leave_to_patched_worker()
            self._report(Check.STEP_NOT_REACHED, f"went on without its sleep {step.label!r}, which was over")
            self.path.pass_expected()

    def _end_path(self) -> None:
        """Check that the task has returned only after its open wait, and after the work that earlier runs have done."""
        if self.stopped is not None:
            return
        if not self._checks.allows(Check.STEP_NOT_REACHED, self.task.name):
            self._pass_sleep_if_over()
            self.leave_path(END, Check.STEP_NOT_REACHED)
            self._require_caught_up(Check.STEP_NOT_REACHED, "it returned")
            return
        step = self.path.expected_step()
        if step is None:
            return
        request = self.task.request
        has_followers = bool(request.callbacks or request.chain or request.chord or self.run.call.members)
        has_unfinished_calls = step.kind is StepKind.CALL and not step.has_result
        is_abandoning = has_unfinished_calls or (has_followers and not self._is_sleep_over(step))
        if is_abandoning or self.outside.sent.has_assumed or not self._may_omit_wait:
            self.leave_path(END)
        self._leave_to_patched_worker()

    def _require_caught_up(self, check: Check, what: str) -> None:
        """Fail a retried run that ends before a finished step or a recorded call. It has no wait to be held in."""
        if self._workflow.open_wait is not None:
            return
        if step := self.path.step_ahead():
            self._fail(check, f"{what} before step {step.label!r}, which an earlier run has finished")
        has_calls_ahead = self.outside.sent.has_calls_after(self.path.last_reached)
        if has_calls_ahead and self.path.may_be_behind and not self.has_progressed:
            self._fail(check, f"{what} before a call that an earlier run has made")

    def leave_path(self, place: str, check: Check = Check.WORKFLOW_CHANGED) -> None:
        """Hold a run that cannot return to its open wait after this place, unless the app allows that.

        Raises Suspension if the run is held. `check` is the one whose message names the fix.
        """
        wait = self.path.expected
        if wait is None or self.stopped is not None:
            return
        self._leave_to_patched_worker()
        if not self._holds_changes:
            return
        outcome, self._held = self.path.held(wait, place, self.run.now(), check)
        if not self._held.forgotten_patches:
            self._report_departure(check, place, wait.label)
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
        self._require_caught_up(Check.WORKFLOW_CHANGED, "it called replace")
        self._check_shortened_loops()
        self._report_single_uses()
        self._check_late_undo("")
        self.pass_on_undos(replacement)
        self._is_replaced = True

    def _report_departure(self, check: Check, place: str, wait: str) -> None:
        """Every held call is also counted as a changed workflow, which is how operators' tools find its task."""
        self._report(check, f"is held: it reached {place} before its wait {wait!r}")
        if check is not Check.WORKFLOW_CHANGED:
            self._checks.on_failure(Finding(Check.WORKFLOW_CHANGED, self.task.name, place, self.run.effect.task_id))

    def suspend(self, step: StoredStep) -> None:
        """Also check that this is the open wait, or follows it."""
        self.leave_path(place_of_step(*step.key))
        super().suspend(step)

    # Steps

    def refuse(self, error: InvalidInputError) -> InvalidInputError:
        """Let no further step begin, and keep the running one from storing a value, because it may be wrong."""
        self.refusal = self.refusal or error
        if running := current_step.get():
            self._refused[running[1].key] = error
        return error

    def with_value(self, step: StoredStep, value: object) -> StoredStep:
        """Also raise a refusal that the step's function has caught."""
        if refusal := self._refused.get(step.key):
            raise refusal
        return super().with_value(step, value)

    def _check_arguments(self, key: StepKey, arguments: Arguments, stored: StoredStep | None) -> None:
        name, _number = key
        is_moved = stored is not None and self.path.is_before_passed(self._positions.get(key, MAX_STEPS))
        stored_values, stored_keys = (stored.arguments, stored.argument_keys) if stored else ("", "")
        changed = self._values.shifted(name, arguments.values, stored_values, is_moved=is_moved)
        changed |= self._keys.shifted(name, arguments.keys, stored_keys, is_moved=is_moved)
        if self._misplaced.is_misplaced(key, arguments, stored):
            self._fail_arguments(name)
        elif changed:
            self._look_twice(name, changed)

    def _check_shortened_loops(self) -> None:
        for name, changed in (self._values.take_shortened(), self._keys.take_shortened()):
            if changed:
                self._look_twice(name, changed)

    def _look_twice(self, name: str, changed: Mapping[str, str]) -> None:
        """Fail the task if the last run had the same changed arguments, and otherwise run it again to find out."""
        if self._checks.allows(Check.STEP_ARGUMENTS_CHANGED, self.task.name):
            return
        if self._second_look.confirms(name, changed):
            self._fail_arguments(name)
        if self._second_look.wanted:
            self._stop(Postponed(_SECOND_LOOK, f"step {name!r} has new arguments, so the task runs once more"))

    def _fail_arguments(self, name: str) -> None:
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
        if self.refusal is not None:
            raise self.refusal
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

    def check_new_call(self, what: str, digest: str, *, is_repeated: bool) -> None:
        """Hold or fail the task if a call without a record may repeat work, or may come from beyond the open wait.

        The call `is_repeated` if an earlier run has made one of its kind at this place.
        """
        check = Check.CALL_OUTSIDE_STEP
        if self._checks.allows(check, self.task.name) or self.path.has_moved_on or self._workflow.changes_accepted:
            return
        with self._lock:
            if is_repeated:
                self.outside.sent.note_refused(what, digest)
                self.leave_path(f"{what} outside a step", check)
                self._fail(check, f"an earlier run made {what} outside a step with other arguments or in a transaction")
            self._pass_sleep_if_over()
            if not self._may_begin_new_step():
                self.leave_path(f"{what} outside a step", check)
            branch = self._numbers.branch(with_others=False)
            if branch.is_body and not branch.has_others and (step := self.path.step_ahead()):
                self._fail(check, f"{what} is made outside a step, before the finished step {step.label!r}")

    def arguments(self, key: StepKey, given: Given) -> Arguments:
        """Also note the step's function."""
        self.outside.note_function(key, given.function)
        return super().arguments(key, given)

    def patched(self, name: str) -> bool:
        """Return the stored answer, or else whether the run has passed all that earlier runs have stored."""
        super().patched(name)
        with self._lock:
            return self.path.patched(name, precedes_call=self.outside.sent.expects_call())

    def note_handled_timeout(self) -> None:
        """Fail the steps whose timeout the task is handling, so that later runs come to the same handler."""
        with self._lock:
            if self._cancelled:
                self._note_timeout(sys.exception())

    def _takes_over_call(self, key: StepKey) -> bool:
        wait = self.path.expected_step()
        return self.outside.takes_over_call(key, is_sleep_over=wait is not None and self._is_sleep_over(wait))

    def _note_passed(self, step: StoredStep) -> None:
        super()._note_passed(step)
        self.outside.sent.note_passed(step.label)

    def record_caught(self) -> None:
        """Also record the calls outside steps that a step has followed."""
        super().record_caught()
        self.outside.store()

    def store_sent(self, records: Mapping[int, SentRecord], chunks: Sequence[Chunk]) -> None:
        """Write records of calls outside steps, after the chunks that they refer to."""
        if chunks:
            self._store_chunks(chunks)
        self._patiently(partial(self.run.store.effects.record_sent, self.run.claim, records))

    def check_write(self, what: str) -> None:
        """Check a write that no earlier run has made, as a step that is not stored is checked."""
        if self.stopped is not None:
            raise Suspension
        self._pass_sleep_if_over()
        if not (self.path.may_repeat(what) or self._may_begin_new_step()):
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
        elif isinstance(error, Ignore) and not (is_retry or self.refusal or self._is_replaced):
            with suppress(Suspension, StrictModeError):
                self._end_path()
        if not has_returned or self.stopped is not None or self.refusal is not None:
            if (self.is_interrupted or self.refusal) and not self.outside.sent.has_assumed:
                self.outside.sent.note_followed(self._next_position)  # Otherwise each further try would repeat them.
            with suppress(Suspension):
                self.outside.store()
            with suppress(Suspension):
                self._store_kept_errors(error)
                self.store_undos()
        if isinstance(error, RetryLater) and self.stopped is None:
            with suppress(InvalidInputError):
                self.check_retry(error)
        if error is not None and self.stopped is None:
            # Without its other stored failures, the next run could not return to its open wait.
            self.forget_failures(error, self._repeatable if self.path.expected and self._holds_changes else None)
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
        wanted = tuple(self._second_look.wanted)
        fresh = self._second_look.fresh
        return replace(
            change,
            unfinished_items=unfinished,
            retry_arguments=self._misplaced.retry_arguments,
            changed_arguments=None if wanted == self._workflow.changed_arguments else wanted,
            fresh_arguments=() if fresh == set(self._workflow.fresh_arguments) else tuple(sorted(fresh)),
        )

    def _calls_at_end(self) -> list[StepKey]:
        """Return the step that is stored with the run's outcome, if there is one."""
        new_step = self.stopped.wait.new_step if isinstance(self.stopped, Suspended) else None
        return [new_step[1].key] if new_step else []

    def done_after(self, error: BaseException) -> tuple[str, ...]:
        """Also name the steps for which the run was refused."""
        return tuple(dict.fromkeys([*self._earlier_handlers, *super().done_after(error)]))

    def _report_single_uses(self) -> None:
        if names := self._values.single_uses() or self._keys.single_uses():
            what = f"called step {names[0]!r} with new arguments, and got the result that was stored for the old ones"
            self._report(Check.RESULT_OF_OTHER_ARGUMENTS, what)

    def _report(self, check: Check, what: str) -> None:
        name = self.task.name
        self._checks.report(check, name, f"task {name} {what}", example=self.run.effect.task_id, function=self.task.run)
