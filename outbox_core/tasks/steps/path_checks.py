"""Hold or fail a resumed run that does not come back to its open wait, or to the work of earlier runs."""

from __future__ import annotations

import math
import re
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.checks import Finding
from outbox_core.common.system import retry_transient
from outbox_core.engine.workflows.paths import END, REPLACEMENT, place_of_step
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import AccessDeniedError
from outbox_core.tasks.steps.gate import WAITS, Suspension
from outbox_core.tasks.steps.table import is_same_kind

if TYPE_CHECKING:
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.findings import Findings
    from outbox_core.tasks.steps.gate import RunGate
    from outbox_core.tasks.steps.sent import SentCalls
    from outbox_core.tasks.steps.table import StepTable
    from outbox_core.tasks.steps.writer import StepWriter

_DIGITS = re.compile(r"\d+")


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
        path = self._path
        place = place_of_step(*key)
        # Another sleep may be the open one under a new name.
        if stored is None and kind is not StepKind.SLEEP and not path.may_repeat(place):
            self.pass_sleep_if_over()
        if stored is None and self._sent.has_records and self._takes_over_call(key):
            self._leave_to_patched_worker()
        elif path.expected and self._leaves_path(stored, kind) and not path.may_repeat(place):
            self.leave_path(place if stored is None or stored.kind is kind else f"{place} as a {kind} step")
        elif path.is_expected(*key):
            self._leave_to_patched_worker()
        if path.expected and self.may_begin_new_step():
            self._repeatable.add(key)

    def check_renamed(self, key: StepKey, work: str) -> None:
        """Fail a retried run if a new step would repeat the work of the finished step that was in its place.

        Names that differ only in their numbers, as in "reserve:2", are meant for different steps.
        """
        step = self._path.step_with_work(work)
        if step is None or self._path.expected or sys.exception() or _DIGITS.split(step.name) == _DIGITS.split(key[0]):
            return
        branch = self._table.numbers.branch(with_others=False)
        if branch.is_body and not branch.has_others:
            what = f"step {key[0]!r} would repeat the finished step {step.label!r} under a new name"
            self._findings.fail(Check.STEP_NOT_REACHED, what)

    def check_write(self, what: str) -> None:
        """Check a write that no earlier run has made, as a step that is not stored is checked."""
        if self._gate.stopped is not None:
            raise Suspension
        self.pass_sleep_if_over()
        if not (self._path.may_repeat(what) or self.may_begin_new_step()):
            self.leave_path(what)
        self._path.note_unrecorded(what)

    def check_replacement(self) -> None:
        """Check that the task is replaced only after its open wait, and after the work that earlier runs have done."""
        self.pass_sleep_if_over()
        self.leave_path(REPLACEMENT)
        self._require_caught_up(Check.WORKFLOW_CHANGED, "it called replace")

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
        has_unfinished_calls = step.kind is StepKind.CALL and not step.has_result
        is_abandoning = has_unfinished_calls or (has_followers and not self._is_sleep_over(step))
        if is_abandoning or self._sent.has_assumed or not self._may_omit_wait:
            self.leave_path(END)
        self._leave_to_patched_worker()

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
        if self._is_sleep_over(step) and path.has_passed_finished_steps():
            self._leave_to_patched_worker()
            self._findings.report(Check.STEP_NOT_REACHED, f"went on without its sleep {step.label!r}, which was over")
            path.pass_expected()

    # Failing and holding

    def _require_caught_up(self, check: Check, what: str) -> None:
        """Fail a retried run that ends before a finished step or a recorded call. It has no wait to be held in."""
        if self._table.workflow.open_wait is not None:
            return
        if step := self._path.step_ahead():
            self._findings.fail(check, f"{what} before step {step.label!r}, which an earlier run has finished")
        has_calls_ahead = self._sent.has_calls_after(self._path.last_reached)
        if has_calls_ahead and self._path.may_be_behind and not self._writer.has_progressed:
            self._findings.fail(check, f"{what} before a call that an earlier run has made")

    def leave_path(self, place: str, check: Check = Check.WORKFLOW_CHANGED) -> None:
        """Hold a run that cannot return to its open wait after this place, unless the app allows that.

        Raises Suspension if the run is held. `check` is the one whose message names the fix.
        """
        gate = self._gate
        wait = self._path.expected
        if wait is None or gate.stopped is not None:
            return
        self._leave_to_patched_worker()
        if not self._holds_changes:
            return
        outcome, change = self._path.held(wait, place, self._run.now(), check)
        if not change.forgotten_patches:
            self._report_departure(check, place, wait.label)
        gate.hold(outcome, change)

    def _leave_to_patched_worker(self) -> None:
        """During a rolling deploy, code without a patch would take a call that is on its new path along the old one."""
        wait = self._path.expected
        worker_id = self._path.worker_with_patch()
        if wait is None or not worker_id:
            return
        run = self._run
        queue = run.effect.queue.name
        with suppress(AccessDeniedError):
            workers = retry_transient(run.runtime.clock, math.inf, self._task.app.outbox.store.workers.all)
            if any(one.worker_id == worker_id and one.alive and one.consumes(queue) for one in workers):
                self._gate.hold(*self._path.held(wait, "", run.now()))

    def _report_departure(self, check: Check, place: str, wait: str) -> None:
        """Every held call is also counted as a changed workflow, which is how operators' tools find its task."""
        self._findings.report(check, f"is held: it reached {place} before its wait {wait!r}")
        if check is not Check.WORKFLOW_CHANGED:
            finding = Finding(Check.WORKFLOW_CHANGED, self._task.name, place, self._run.effect.task_id)
            self._run.runtime.checks.on_failure(finding)
