"""Know which stored steps a run must still meet, and answer `patched`, which is true if there are none.

A correct run can leave some steps out, so these do not count:

- Steps that followed an error which ended their run, because a retry need not fail again.
- Steps that handled an error from outside the steps, unless the run is handling an error too. A step's error is stored.
- Steps of parallel branches, once the body has passed a later step. Their branch may have been cancelled.
- Steps without a result, such as a sleep, unless the false answer of a patch rests on them.
"""

from __future__ import annotations

import math
import sys
from dataclasses import replace
from datetime import timedelta
from itertools import islice
from typing import TYPE_CHECKING

from outbox_core.common.copying import replaced
from outbox_core.engine.model.outcomes import Suspended
from outbox_core.engine.workflows.paths import LONGEST_HOLD, NO_CHANGE, Exemption, OpenWait, PathChange, place_of_step
from outbox_core.engine.workflows.steps import BODY, BRANCH, Wait, Workflow, wait_target
from outbox_core.errors import InvalidInputError
from outbox_core.workflows.gate import WAITS
from outbox_core.workflows.patches import Patches

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import datetime

    from outbox_core.common.check_catalogue import Check
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.workflows.numbers import Branch

_MAX_UNRECORDED = 100
_SHORTEST_HOLD = timedelta(seconds=1)


class RunPath:
    """`expected` is the open wait until the run has returned to it. The gate's lock protects this object."""

    def __init__(self, workflow: Workflow, claims: int, worker: str = "", *, allows_changes: bool = False) -> None:
        """The app `allows_changes` if it exempts the task from the check `workflow-changed`."""
        self.expected = self.resumed_from = _with_number(workflow)
        is_current = workflow.exemption.retry_arguments == workflow.retry_arguments
        self.exemption = workflow.exemption if is_current else Exemption(workflow.retry_arguments)
        self._has_new_arguments = bool(workflow.retry_arguments) and not self.exemption.has_ended
        self.is_free = workflow.changes_accepted or (self._has_new_arguments and not workflow.open_wait)
        """Whether the run may leave out finished steps, after an acceptance or a retry with new arguments."""
        self._met = set(self.exemption.met)
        self.required = {step.key: step for at, step in workflow.steps.items() if at in self._met}
        """The steps ahead that even a free run must meet, because an earlier free run has."""
        if allows_changes:
            self.required.clear()
        self.may_skip = self.is_free or allows_changes
        """Whether a step that the run has gone past may be gone for good."""
        self._workflow = workflow
        self._claims = claims
        self._worker = worker
        self._positions = {step.key: at for at, step in workflow.steps.items()}
        # A failed call is ahead too, because some of its tasks may have finished.
        set_aside = workflow.still_set_aside()
        failed = () if workflow.open_wait else (replaced(step, started_id="") for step in set_aside)
        self._restarted = {place_of_step(*step.key) for step in set_aside if step.started_id}
        """The started calls that run again, although finished steps may follow them."""
        self._unreached = {step.key: step for step in (*workflow.steps.values(), *failed)}
        self._end = max(workflow.steps, default=0) + 1
        """A position after all the stored steps."""
        self._excused = set(workflow.unreached)
        """The positions of the stored steps that this run need not meet."""
        self._unrecorded = dict.fromkeys((*workflow.unrecorded, *(self.expected.unrecorded if self.expected else ())))
        self._follows_stored_result = False
        self._last_passed = -1
        self.patches = Patches(workflow.patches.values())
        self._is_wait_stored = workflow.open_wait is not None
        self._waiting: tuple[StoredStep, Branch] | None = None
        self._has_other_branches = False
        self._first_run_at: datetime | None = None
        self.last_reached = -1
        """The highest position of an earlier run's step that this run has reached."""
        self.has_arrived = False
        """Whether the run has reached its open wait or, if it has none, a new step in the body."""
        self.has_lost_order = False
        """Whether a parallel step has begun only after one that first ended later, so a race may have a new winner."""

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

    def must_meet(self, key: StepKey) -> bool:
        """Return whether a stored step is ahead of the run, and is not one that a correct run can leave out."""
        step = self._unreached.get(key)
        position = self._positions.get(key, math.inf)
        is_skipped = self.may_skip and position < self.last_reached and key not in self.required
        if step is None or position in self._excused or is_skipped:
            return False
        is_optional = step.in_handler and not self._handles_stored_error(key)
        if position < self._last_passed and (is_optional or step.runner == BRANCH or not step.is_finished):
            return False
        return not is_optional or sys.exception() is not None

    def _handles_stored_error(self, key: StepKey) -> bool:
        """Return whether only steps of a handler lie between a step and a stored error, which every run gets again."""
        position = self._positions.get(key, 0)
        while (earlier := self._workflow.steps.get(position := position - 1)) and earlier.in_handler:
            pass
        return earlier is not None and bool(earlier.error) and (earlier.caught or not earlier.started_id)

    def _steps_ahead(self) -> Iterator[StoredStep]:
        return (step for key, step in self._unreached.items() if self.must_meet(key))

    def step_ahead(
        self, key: StepKey | None = None, *, runners: Iterable[str] = ("", BODY, BRANCH)
    ) -> StoredStep | None:
        """Return a step that the run must meet before it begins the step `key`, does other new work, or ends.

        Only the steps of these `runners` count, because those of others may still come in parallel.
        """
        steps = self.required if self.is_free else self._unreached
        ahead = (step for step in steps.values() if step.key != key and self.must_meet(step.key))
        if not self.patches.unconfirmed:
            ahead = (step for step in ahead if step.is_finished and step.runner in runners)
        return next(ahead, None)

    def has_caught_up(self) -> bool:
        """Return whether the run has met its open wait, and all the stored steps that count."""
        return self.expected is None and next(self._steps_ahead(), None) is None

    def is_at_end(self) -> bool:
        """Return whether the run has caught up, or is free to leave out the steps that remain."""
        return (self.is_free and self.expected is None and self.step_ahead() is None) or self.has_caught_up()

    def has_passed_finished_steps(self) -> bool:
        """Return whether the run has met all the steps with a result that count."""
        return not any(step.is_finished for step in self._steps_ahead())

    @property
    def is_repeating(self) -> bool:
        """Whether the run has just taken a step's stored result, and an earlier run has gone on to further steps."""
        return self._follows_stored_result and (self.expected is not None or not self.has_passed_finished_steps())

    def is_unreached(self, step: StoredStep) -> bool:
        """Return whether the run has not reached a stored step."""
        return step.key in self._unreached

    def pass_expected(self) -> None:
        """Continue as though the run had returned to its open wait."""
        if step := self.expected_step():
            self._excused.add(self._positions[step.key])
        self.expected = None
        self.has_arrived = True

    def may_repeat(self, place: str) -> bool:
        """Return whether a run has reached a place before, without leaving a record."""
        return place in self._unrecorded or place in self._restarted

    def note_unrecorded(self, place: str) -> None:
        """Note a step that was cancelled, or a write that may be rolled back."""
        self._unrecorded.pop(place, None)
        self._unrecorded[place] = None

    def is_before_passed(self, position: int) -> bool:
        """Return whether a step was stored before one that the body has passed already."""
        return position < self._last_passed

    def note_begun(self, step: StoredStep, branch: Branch, *, is_start: bool = False) -> None:
        """Note that the run has reached a step. A new one in the body leaves the steps that did not count behind.

        The start of a call does not reach the open wait, even if that is the call's `get`.
        """
        self._follows_stored_result = step.is_finished if is_start else step.has_result
        self.patches.unconfirmed.clear()
        self.required.pop(step.key, None)
        self._unreached.pop(step.key, None)
        if step.key in self._positions:
            self.last_reached = max(self.last_reached, self._positions[step.key])
        elif branch.is_body and not (self.expected or branch.has_others or self.may_repeat(place_of_step(*step.key))):
            self.has_arrived = True
            if not self.is_free:
                self._last_passed = max(self._last_passed, self._end)
        if self.is_expected(*step.key) and not is_start:
            self.expected = None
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
        if self.is_free:
            self._met.add(position)
        if branch.is_body:
            self._last_passed = max(self._last_passed, position)

    def patched(self, name: str, branch: Branch, *, precedes_call: bool) -> bool:
        """Return whether the call takes the new path of this name. Raises InvalidInputError."""
        if (answer := self.patches.known_answer(name)) is not None:
            return answer
        if not branch.is_body:
            raise InvalidInputError(
                f"patched({name!r}) cannot tell how far the other branches had got; call it before starting the branch"
            )
        return self.patches.answer(name, has_caught_up=self.has_caught_up(), precedes_call=precedes_call)

    def worker_with_patch(self) -> str:
        """Return the worker that has suspended the call, if this run has not asked for one of its true answers."""
        wait = self.expected
        if wait is None or wait.worker in {"", self._worker}:
            return ""
        return wait.worker if set(wait.patches).intersection(self.patches.unasked(is_new=True)) else ""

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

    def change_at_end(self, *, is_complete: bool, after_error: Iterable[int] = ()) -> PathChange:
        """Return what is written with the outcome. A complete run has returned, or is suspended in a wait.

        `after_error` are the positions of the steps that have followed the error which ends the run.
        """
        stored = self._workflow.unreached
        missed = {self._positions[key] for key in self._unreached if key in self._positions}
        is_interrupted = self._waiting is not None and self._has_other_branches  # A branch might have met more steps.
        if not is_complete or (is_interrupted and not self.may_skip):
            missed.intersection_update(stored)
        unreached = tuple(sorted(missed.union(after_error)))
        change = self._change()
        patches = (*change.patches, *(self.patches.after_work() if self.has_arrived else ()))
        change = replaced(change, patches=patches, unreached=None if unreached == stored else unreached)
        if self._has_new_arguments or self._workflow.changes_accepted:
            met = () if is_complete else tuple(sorted(self._met))
            has_ended = is_complete or self._workflow.open_wait is not None
            change = replaced(change, exemption=Exemption(self._workflow.retry_arguments, met, has_ended))
        if not is_complete:
            return change
        return replaced(
            change,
            open_wait=self._open_wait(),
            closes_wait=self._is_wait_stored,
            ends_acceptance=self._workflow.changes_accepted,
            skipped_wait=self.expected.label if self.expected else "",
        )

    def held(self, wait: OpenWait, place: str, now: datetime, check: Check) -> tuple[Suspended, PathChange]:
        """Return the outcome of a run that was stopped at a place, and that is tried again later in this wait."""
        since = wait.held_since or now
        delay = min(max(now - since, _SHORTEST_HOLD), LONGEST_HOLD)
        held = replace(wait, claims=self._claims, held_at=place, held_by=check.id, held_since=since)
        until = Wait(wait.target, now + delay, self._workflow.received, is_held=True)
        return Suspended(until), PathChange(open_wait=held)

    def _change(self, ended: StoredStep | None = None) -> PathChange:
        is_waiting = self._waiting is not None and not (ended and ended.key == self._waiting[0].key)
        closes_wait = self._is_wait_stored and self.expected is None and not is_waiting
        patches = self.patches.unstored() if self.patches.asked else ()
        unrecorded = self._latest_unrecorded() if self._unrecorded else ()
        if unrecorded == self._workflow.unrecorded:
            unrecorded = ()
        if not (closes_wait or patches or self._first_run_at or unrecorded):
            return NO_CHANGE
        return PathChange(
            closes_wait=closes_wait, patches=patches, first_run_at=self._first_run_at, unrecorded=unrecorded
        )

    def _latest_unrecorded(self) -> tuple[str, ...]:
        return tuple(islice(reversed(self._unrecorded), _MAX_UNRECORDED))[::-1]

    def _open_wait(self) -> OpenWait | None:
        if self._waiting is None:
            return None
        step, branch = self._waiting
        return OpenWait(
            target=wait_target(step.kind, step.name),
            number=step.number,
            since=step.began,
            claims=self._claims,
            beside_branches=self._has_other_branches,
            in_branch=not branch.is_body,
            patches=tuple(self.patches.asked),
            worker=self._worker if any(self.patches.asked.values()) else "",
            unrecorded=self._latest_unrecorded(),
            follows_no_call=True,
        )


def _with_number(workflow: Workflow) -> OpenWait | None:
    """Return the open wait with its step's number, which it may not record, or None if that step is gone."""
    wait = workflow.open_wait
    if wait is None:
        return None
    waits = [step for step in workflow.steps.values() if step.kind in WAITS]
    numbers = [step.number for step in waits if wait_target(step.kind, step.name) == wait.target]
    number = wait.number or max(numbers, default=0)
    return replace(wait, number=number) if number in numbers else None
