"""Follow a resumed run back to its open wait and its stored steps, and answer `patched`."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.check_catalogue import Check
from outbox_core.common.copying import replaced
from outbox_core.engine.model.outcomes import Suspended
from outbox_core.engine.workflows.paths import NO_CHANGE, OpenWait, Patch, PathChange
from outbox_core.engine.workflows.steps import MAX_ENTRIES, Wait, Workflow, wait_target
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.steps.gate import WAITS

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.steps.numbers import Branch

_MAX_UNRECORDED = 100
_SHORTEST_HOLD = timedelta(seconds=1)
_LONGEST_HOLD = timedelta(minutes=1)


class RunPath:
    """`expected` is the open wait until the run has returned to it. The gate's lock protects this object."""

    def __init__(self, workflow: Workflow, claims: int, worker: str) -> None:
        self.expected = _with_number(workflow)
        self._workflow = workflow
        self._claims = claims
        self._worker = worker
        self._unrecorded: dict[str, None] = {}
        self._unreached = {step.key: step for step in (*workflow.steps.values(), *workflow.set_aside)}
        self._is_out_of_order = False
        self._follows_stored_result = False
        self._last_passed = -1
        self._stored_patches = {patch.name: patch.is_new for patch in workflow.patches.values()}
        self._asked: dict[str, bool] = {}
        self._is_wait_stored = workflow.open_wait is not None
        self._waiting: tuple[StoredStep, Branch] | None = None
        self._has_other_branches = False
        self._first_run_at: datetime | None = None
        self._positions = {step.key: at for at, step in workflow.steps.items()}
        self.last_reached = -1
        """The highest position of an earlier run's step that this run has reached."""
        self.has_arrived = False
        """Whether the run has reached its open wait, or has repeated the step whose error ended an earlier run."""

    def first_run_at(self, started_at: datetime) -> datetime:
        """Return when the call first started, and have that stored with the next write. This run has `started_at`."""
        if self._workflow.first_run_at is not None:
            return self._workflow.first_run_at
        steps = (*self._workflow.steps.values(), *self._workflow.set_aside)
        self._first_run_at = min((step.began or step.at for step in steps), default=started_at)
        return self._first_run_at

    # Steps

    def is_expected(self, name: str, number: int) -> bool:
        """Return whether a step is the open wait, and the run has not returned to it."""
        wait = self.expected
        return wait is not None and (wait.target.partition(":")[2], wait.number) == (name, number)

    def may_begin_new_step(self, branch: Branch) -> bool:
        """Return whether a step that is not stored keeps the run on its path.

        A branch that was in progress at the suspension may reach its next step before the run reaches the wait.
        """
        wait = self.expected
        if wait is None:
            return True
        return wait.beside_branches and (not branch.is_body or (wait.in_branch and branch.has_others))

    def expected_step(self) -> StoredStep | None:
        """Return the step of the open wait, if the run has not returned to it."""
        if self.expected is None:
            return None
        steps = self._workflow.steps.values()
        return next((step for step in steps if step.kind in WAITS and self.is_expected(*step.key)), None)

    def has_passed_finished_steps(self) -> bool:
        """Return whether the run has reached each step with a result, except those that the last run missed too."""
        positions = set(self._unreached_positions()).difference(self._workflow.unreached)
        return not any(self._workflow.steps[at].has_result for at in positions)

    @property
    def may_be_behind(self) -> bool:
        """Whether the run is still expected to reach what earlier runs have stored."""
        return not (self.has_arrived or self._workflow.changes_accepted or self.has_moved_on)

    @property
    def has_moved_on(self) -> bool:
        """Whether the task has retried itself with new arguments, as for the next page, and left no failed step."""
        workflow = self._workflow
        return bool(workflow.retry_arguments) and not workflow.error_step and workflow.open_wait is None

    def step_ahead(self) -> StoredStep | None:
        """Return a finished step that earlier runs have reached after all the steps that this run has reached.

        A step in an exception handler does not count, because a retry that succeeds does not come to it.
        """
        if not self.may_be_behind:
            return None
        steps = self._workflow.steps
        later = (steps[at] for at in steps if at > self.last_reached and at not in self._workflow.unreached)
        return next((step for step in later if step.has_result and not step.in_handler), None)

    def step_with_work(self, work: str) -> StoredStep | None:
        """Return the finished step that earlier runs have reached next, if it has done this work."""
        position = self.last_reached + 1
        step = self._workflow.steps.get(position)
        if step is None or not self.may_be_behind or position in self._workflow.unreached:
            return None
        return step if step.work == work and step.value and not step.in_handler else None

    @property
    def is_repeating(self) -> bool:
        """Whether the run has just taken a step's stored result, and an earlier run has gone on to further steps."""
        return self._follows_stored_result and (self.expected is not None or not self.has_passed_finished_steps())

    def is_unreached(self, step: StoredStep) -> bool:
        """Return whether the run has not reached a stored step."""
        return step.key in self._unreached

    def pass_expected(self) -> None:
        """Continue as though the run had returned to its open wait."""
        self.expected = None
        self.has_arrived = True

    def may_repeat(self, place: str) -> bool:
        """Return whether the suspended run had reached a place too, without leaving a record."""
        return self.expected is not None and place in self.expected.unrecorded

    def note_unrecorded(self, place: str) -> None:
        """Note a step that was cancelled, or a write that may be rolled back."""
        self._unrecorded[place] = None

    def is_before_passed(self, position: int) -> bool:
        """Return whether a step was stored before one that the body has passed already."""
        return position < self._last_passed

    def worker_with_patch(self) -> str:
        """Return the worker that has suspended the call, if it had applied a patch that this run's code lacks."""
        wait = self.expected
        if wait is None or wait.worker == self._worker:
            return ""
        return wait.worker if self._lacks_patch else ""

    @property
    def _lacks_patch(self) -> bool:
        wait = self._workflow.open_wait
        applied = [name for name in wait.patches if self._stored_patches.get(name)] if wait else []
        return not self._asked.keys() >= set(applied)

    def note_begun(self, step: StoredStep) -> None:
        """Note that the run has reached a step."""
        self._follows_stored_result = step.has_result
        has_returned = self._workflow.open_wait is not None and self.expected is None
        if self._unreached.pop(step.key, None) is None and self._unreached and (not has_returned or self._lacks_patch):
            self._is_out_of_order = True
        self.last_reached = max(self.last_reached, self._positions.get(step.key, -1))
        if self.is_expected(*step.key):
            self.pass_expected()

    def note_ended(self, step: StoredStep) -> None:
        """Note that a step has given its value or its error to the task."""
        if step.label == self._workflow.error_step and step.key not in self._positions:
            self.has_arrived = True

    def note_waiting(self, step: StoredStep, branch: Branch, *, beside_steps: bool) -> None:
        """Note that a wait has begun. It may end at once."""
        self._waiting = (step, branch)
        self._has_other_branches = beside_steps or branch.has_others

    @property
    def is_waiting_alone(self) -> bool:
        """Whether the run has passed its open wait, and nothing runs in parallel with the wait in progress."""
        return self.expected is None and self._waiting is not None and not self._has_other_branches

    def note_branch(self, branch: Branch) -> None:
        """Note that a branch has reached a step, even if the run has stopped."""
        if self._waiting is not None and branch.runner is not self._waiting[1].runner:
            self._has_other_branches = True

    def note_failed_branch(self) -> None:
        """Note that the run has raised although it was stopped. A parallel branch has then not finished."""
        if self._waiting is not None and not self._waiting[1].is_body:
            self._has_other_branches = True

    def note_wait_ended(self) -> None:
        """Note that the wait in progress has ended."""
        self._waiting = None

    def note_finished(self, position: int, branch: Branch) -> None:
        """Note that a step has ended without an error. Only the body's steps are stored in the order of the code."""
        if branch.is_body:
            self._last_passed = max(self._last_passed, position)

    def patched(self, name: str, *, precedes_call: bool) -> bool:
        """Return whether the call takes the new path of this name. Raises InvalidInputError.

        The patch `precedes_call` if an earlier run has made a call outside the steps at this place.
        """
        if name not in self._asked:
            if name not in self._stored_patches and len({*self._asked, *self._stored_patches}) >= MAX_ENTRIES:
                raise InvalidInputError(f"a task has at most {MAX_ENTRIES} patches; give `patched` a constant name")
            stored = self._stored_patches.get(name)
            self._asked[name] = self.has_caught_up() and not precedes_call if stored is None else stored
        return self._asked[name]

    def has_caught_up(self) -> bool:
        """Return whether the run has reached all that earlier runs have stored.

        A step that handled a failure, such as a sleep before a retry, is not reached once the retry has worked.
        """
        steps = self._workflow.steps.items()
        obsolete = {step.key for at, step in steps if step.in_handler and at < self._last_passed}
        return self.expected is None and self._unreached.keys() <= obsolete

    def left_behind(self) -> list[StoredStep]:
        """Return the steps that no earlier run has missed, if a new step has run in their place, as after a rename."""
        if not (self._is_out_of_order and self._is_unreached_known):
            return []
        steps = [self._workflow.steps[at] for at in self._unreached_positions() if at not in self._workflow.unreached]
        return [step for step in steps if step.value and not step.in_handler]

    @property
    def _is_unreached_known(self) -> bool:
        """A branch that the suspension has interrupted might have reached more of its steps."""
        return self._waiting is None or not self._has_other_branches

    def _unreached_positions(self) -> tuple[int, ...]:
        return tuple(at for at, step in self._workflow.steps.items() if step.key in self._unreached)

    # Writes

    def change_with(self, step: StoredStep, now: datetime) -> PathChange:
        """Return what is written with a step. A wait is open from its first write, in case the run then crashes."""
        change = self._change(ended=step if step.has_result else None)
        is_waiting = self._waiting is not None and self._waiting[0].key == step.key
        is_over = step.has_result or (step.until is not None and step.until <= now)
        if self.expected is not None or not is_waiting or is_over:
            return change
        self._is_wait_stored = True
        return replaced(change, open_wait=self._open_wait())

    def change_at_end(self, *, is_complete: bool) -> PathChange:
        """Return what is written with the outcome. A complete run has returned, or is suspended in a wait."""
        change = self._change()
        if not is_complete:
            return change
        unreached = self._unreached_positions()
        return replaced(
            change,
            open_wait=self._open_wait(),
            closes_wait=self._is_wait_stored,
            ends_acceptance=self._workflow.changes_accepted,
            skipped_wait=self.expected.label if self.expected else "",
            unreached=unreached if self._is_unreached_known and unreached != self._workflow.unreached else None,
        )

    def held(
        self, wait: OpenWait, place: str, now: datetime, check: Check = Check.WORKFLOW_CHANGED
    ) -> tuple[Suspended, PathChange]:
        """Return the outcome of a run that was stopped at a place, because it had not returned to this wait.

        During a deploy, code without a patch may have continued a call that had taken the patch's new path. The call
        has then been on the old path, so that answer is forgotten, and the next run follows the old path too.
        """
        received = self._workflow.received
        if forgotten := tuple(name for name, is_new in self._asked.items() if is_new and name not in wait.patches):
            return Suspended(Wait(wait.target, now, received, is_held=True)), PathChange(forgotten_patches=forgotten)
        since = wait.held_since or now
        delay = min(max(now - since, _SHORTEST_HOLD), _LONGEST_HOLD)
        held = replace(wait, claims=self._claims, held_at=place, held_by=check.id, held_since=since)
        return Suspended(Wait(wait.target, now + delay, received, is_held=True)), PathChange(open_wait=held)

    def _change(self, ended: StoredStep | None = None) -> PathChange:
        is_waiting = self._waiting is not None and not (ended and ended.key == self._waiting[0].key)
        patches = [Patch(name, is_new) for name, is_new in self._asked.items() if name not in self._stored_patches]
        has_passed = self.expected is None and not is_waiting
        closes_wait = self._is_wait_stored and has_passed
        if not (closes_wait or patches or self._first_run_at):
            return NO_CHANGE
        return PathChange(closes_wait=closes_wait, patches=tuple(patches), first_run_at=self._first_run_at)

    def _open_wait(self) -> OpenWait | None:
        if self._waiting is None:
            return None
        step, branch = self._waiting
        return OpenWait(
            target=wait_target(step.kind, step.name),
            number=step.number,
            claims=self._claims,
            beside_branches=self._has_other_branches,
            in_branch=not branch.is_body,
            patches=tuple(self._asked),
            worker=self._worker if any(self._asked.values()) else "",
            unrecorded=tuple(self._unrecorded)[-_MAX_UNRECORDED:],
            follows_no_call=True,
        )


def _with_number(workflow: Workflow) -> OpenWait | None:
    """Return the open wait, unless its step is gone, as after a retry from the start by release 0.5.0."""
    wait = workflow.open_wait
    if wait is None:
        return None
    waits = [step for step in workflow.steps.values() if step.kind in WAITS]
    numbers = [step.number for step in waits if wait_target(step.kind, step.name) == wait.target]
    number = wait.number or max(numbers, default=0)
    return replace(wait, number=number) if number in numbers else None
