"""Stop a run that does something new, or ends, before it has met its call's finished steps and then its open wait."""

from __future__ import annotations

import math
from contextlib import suppress
from threading import Thread
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.outcomes import Suspended
from outbox_core.engine.workflows.paths import END, REPLACEMENT, PathChange, place_of_step
from outbox_core.engine.workflows.steps import BODY, StepKind, Undo, Wait
from outbox_core.errors import AccessDeniedError, StrictModeError
from outbox_core.workflows.gate import WAITS, Suspension
from outbox_core.workflows.table import is_same_kind

if TYPE_CHECKING:
    from outbox_core.engine.workflows.paths import OpenWait
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.findings import Findings
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.sent import SentCalls
    from outbox_core.workflows.table import StepTable
    from outbox_core.workflows.writer import StepWriter


class PathChecks:
    """Decides what follows from the facts in `RunPath`. A held run is suspended again, and tried again later."""

    def __init__(
        self,
        task: Any,
        run: ClaimedTask,
        gate: RunGate,
        findings: Findings,
        table: StepTable,
        sent: SentCalls,
        writer: StepWriter,
    ) -> None:
        self._task = task
        self._run = run
        self._gate = gate
        self._findings = findings
        self._table = table
        self._path = table.path
        self._sent = sent
        self._writer = writer
        self._repeatable: set[StepKey] = set()
        """The steps that could run again before the open wait, because they are in a parallel branch."""
        self.refusal: StrictModeError | None = None
        """The error that fails a run which has left its path, and has no wait to be held in."""

    @property
    def _holds_changes(self) -> bool:
        return self._run.runtime.checks.refuses(Check.WORKFLOW_CHANGED, self._task.name)

    @property
    def _may_omit_wait(self) -> bool:
        """Whether a run that does not return to its open wait may go on, where that cannot skip an answer."""
        return self._holds_changes and self._gate.stopped is None

    # What the task is about to do

    def check_step(self, key: StepKey, kind: StepKind, stored: StoredStep | None) -> None:
        """Hold the run if a step leaves its path."""
        if self._run.call.workflow is None:  # No earlier run has left a path.
            return
        path = self._path
        place = place_of_step(*key)
        if kind is StepKind.BEGIN and stored is not None and stored.kind is StepKind.CALL:
            return
        # Another sleep may be the open one under a new name.
        if stored is None and kind is not StepKind.SLEEP and not path.may_repeat(place):
            self.pass_sleep_if_over()
        is_moved_call = stored is None and self._sent.has_records and self._takes_over_call(key)
        if not (is_moved_call or (path.may_repeat(place) and key not in self._table.calls)):
            if path.expected and self._leaves_path(stored, kind):
                self.leave_path(place if stored is None or stored.kind is kind else f"{place} as a {kind} step")
            elif path.is_expected(*key) or (stored is None and not path.expected):
                self.require_finished_steps(f"it reached {place}", key)
        if stored is None or not stored.is_finished or path.is_expected(*key):
            self._require_undos(f"it reached {place}")
            self._writer.undos.drop_replaced(key)
        if path.is_expected(*key):
            self._leave_to_patched_worker()
        if path.expected and self.may_begin_new_step():
            self._repeatable.add(key)

    def check_write(self, what: str) -> None:
        """Check a write that no earlier run has made, as a step that is not stored is checked."""
        if self._gate.stopped is not None:
            raise Suspension
        with self._gate.lock:
            if not self._path.may_repeat(what):
                self.check_new(what, Check.WORKFLOW_CHANGED)
            self._path.note_unrecorded(what)
        self._writer.store_taken()

    def check_new(self, place: str, check: Check) -> None:
        """Stop the run if new work outside the steps comes before a finished step or the open wait."""
        self.pass_sleep_if_over()
        if not self.may_begin_new_step():
            self.leave_path(place, check)
        self.require_finished_steps(f"it reached {place}", check=check)

    def require_finished_steps(
        self, what: str, key: StepKey | None = None, check: Check = Check.WORKFLOW_CHANGED
    ) -> None:
        """Stop the body if a finished step is ahead. A parallel branch goes on, because others may meet that step."""
        branch = self._table.numbers.branch(with_others=False)
        if not branch.is_body or (self._sent.was_refused and key in self._sent.taking_over):
            return
        wait = self._path.expected
        if branch.has_others or (wait and wait.beside_branches):
            step = self._path.step_ahead(key, runners=[BODY])
        elif wait or isinstance(branch.runner, Thread):  # The threads that a run has started are not known.
            step = self._path.step_ahead(key, runners=[BODY, ""])
        else:
            step = self._path.step_ahead(key)
        if step is not None:
            self.stop(check, what, step)

    def _require_undos(self, what: str) -> None:
        """Stop the body if it has renamed an undo. A parallel branch may still meet the stored one."""
        if undo := self._writer.undos.renamed():
            branch = self._table.numbers.branch(with_others=True)
            if branch.is_body and not branch.has_others:
                self.stop(Check.WORKFLOW_CHANGED, what, undo)

    def check_replacement(self) -> None:
        """Check that the task is replaced only after its open wait, and after the work that earlier runs have done."""
        self.pass_sleep_if_over()
        self.leave_path(REPLACEMENT)
        self._require_caught_up(Check.WORKFLOW_CHANGED, "it called replace")
        self._require_undos("it called replace")

    def check_end(self) -> None:
        """Check that the task has returned only after its open wait, and after the work that earlier runs have done."""
        if self._gate.stopped is not None:
            return
        if not self._findings.allows(Check.STEP_NOT_REACHED):
            self.pass_sleep_if_over()
            self.leave_path(END, Check.STEP_NOT_REACHED)
            self._require_caught_up(Check.STEP_NOT_REACHED, "it returned")
            return
        step = self._path.expected_step()
        if step is None:
            return
        request = self._task.request
        has_followers = bool(request.callbacks or request.chain or request.chord or self._run.call.members)
        steps = (step, *(one for one in self._table.in_document.values() if one.started_id))
        has_unfinished_calls = any(one.kind is StepKind.CALL and not one.has_result for one in steps)
        is_abandoning = has_unfinished_calls or (has_followers and not self._is_sleep_over(step))
        if is_abandoning or self._sent.has_assumed or not self._may_omit_wait:
            self.leave_path(END)

    def repeatable_steps(self) -> set[StepKey] | None:
        """Return the only steps that the next run could repeat and still return to its open wait, or None for all."""
        return self._repeatable if self._path.expected and self._holds_changes else None

    # Whether that leaves the path

    def may_begin_new_step(self, *, is_wait: bool = False) -> bool:
        """Return whether a step that is not stored keeps the current branch on its path."""
        return self._path.may_begin_new_step(self._table.numbers.branch(with_others=is_wait))

    def _leaves_path(self, stored: StoredStep | None, kind: StepKind) -> bool:
        if stored is not None and not is_same_kind(stored.kind, kind):
            return True
        if stored is not None and (self._path.is_expected(*stored.key) or stored.has_result or kind is StepKind.SLEEP):
            return False
        return not self.may_begin_new_step(is_wait=kind in WAITS)

    def _takes_over_call(self, key: StepKey) -> bool:
        wait = self._path.expected_step()
        return self._sent.takes_over_call(key, is_sleep_over=wait is not None and self._is_sleep_over(wait))

    def _is_sleep_over(self, step: StoredStep) -> bool:
        return step.kind is StepKind.SLEEP and step.until is not None and step.until <= self._run.now()

    def pass_sleep_if_over(self) -> None:
        """Let the run go past its open wait if that is a sleep which is over, and it has passed each finished step."""
        path = self._path
        if path.expected is None or not self._may_omit_wait or self.may_begin_new_step():
            return
        step = path.expected_step()
        if step is None or self._sent.has_assumed or self._sent.has_calls_after(path.last_reached):
            return
        if self._is_sleep_over(step) and path.step_ahead() is None:
            self._findings.report(Check.STEP_NOT_REACHED, f"went on without its sleep {step.label!r}, which was over")
            path.pass_expected()

    # Failing and holding

    def _require_caught_up(self, check: Check, what: str) -> None:
        """Stop a run that ends before a finished step. Fail a retried one that ends before a recorded call."""
        path = self._path
        if step := path.step_ahead():
            self.stop(check, what, step)
        is_behind = not (path.resumed_from or path.is_free or path.has_arrived or self._writer.has_progressed)
        if is_behind and self._sent.has_calls_after(path.last_reached):
            self._fail(check, f"{what} before a call that an earlier run has made")

    def stop(self, check: Check, what: str, missed: StoredStep | Undo) -> None:
        """Hold a run that has missed a step or an undo. One that is retried has no wait to be held in, so it fails."""
        if wait := self._path.resumed_from:
            self._hold(wait, path_without(missed), check)
        elif isinstance(missed, Undo):
            self._fail(check, f"{what} with another undo in place of {missed.name!r}, which an earlier run has added")
        else:
            self._fail(check, f"{what} before step {missed.label!r}, which an earlier run has finished")
        self._path.is_free = True  # The app allows it.
        self._path.required.clear()

    def _fail(self, check: Check, detail: str) -> None:
        if not self._findings.allows(check):
            self._forget_ignored_patches("")
        try:
            self._findings.fail(check, detail)
        except StrictModeError as error:
            error.__context__ = None  # The error that the task was handling has not ended the run.
            self.refusal = error
            raise

    def leave_path(self, place: str, check: Check = Check.WORKFLOW_CHANGED) -> None:
        """Hold a run that cannot return to its open wait after this place, unless the app allows that.

        Raises Suspension if the run is held. `check` is the one whose message names the fix.
        """
        if wait := self._path.expected:
            self._hold(wait, place, check)

    def _hold(self, wait: OpenWait, place: str, check: Check) -> None:
        if self._gate.stopped is None and self._holds_changes:
            self._forget_ignored_patches(wait.target)
            self._report_departure(check, place, wait.label)
            self._gate.hold(*self._path.held(wait, place, self._run.now(), check))

    def _leave_to_patched_worker(self) -> None:
        """Leave a call to the new workers of a rolling deploy, if its patch has changed a value but no step.

        Code without a patch looks the same before the patch's release and after its removal, so no rule can stop it.
        """
        run, wait = self._run, self._path.expected
        if wait and (worker_id := self._path.worker_with_patch()):
            with suppress(AccessDeniedError):
                workers = retry_transient(run.runtime.clock, math.inf, self._task.app.outbox.store.workers.all)
                queue = run.effect.queue.name
                if any(one.worker_id == worker_id and one.alive and one.consumes(queue) for one in workers):
                    self._gate.hold(*self._path.held(wait, "", run.now(), Check.WORKFLOW_CHANGED))

    def _forget_ignored_patches(self, target: str) -> None:
        """Run the task again at once on the old path of a patch, if code without that patch has continued the call."""
        if self._gate.stopped is None and (names := self._path.patches.ignored(self._path.resumed_from)):
            wait = Wait(target, self._run.now(), self._table.workflow.received, is_held=bool(target))
            self._gate.hold(Suspended(wait), PathChange(forgotten_patches=names))

    def _report_departure(self, check: Check, place: str, wait: str) -> None:
        """Every held call is also counted as a changed workflow, which is how operators' tools find its task."""
        self._findings.report(check, f"is held: it reached {place} before its wait {wait!r}", is_hold=True)
        if check is not Check.WORKFLOW_CHANGED:
            finding = Finding(Check.WORKFLOW_CHANGED, self._task.name, place, self._run.effect.task_id, is_hold=True)
            self._run.runtime.checks.on_failure(finding)


def path_without(missed: StoredStep | Undo) -> str:
    """Return the place that is shown for a run which has missed a step or an undo."""
    what = f"undo {missed.name!r}" if isinstance(missed, Undo) else f"step {missed.label!r}"
    return f"a path without {what}"
