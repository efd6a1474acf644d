"""Fail a run whose steps get the stored results of other items. `argument_changes.py` finds the changes."""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.check_catalogue import Check
from outbox_core.common.copying import replaced
from outbox_core.engine.model.outcomes import Postponed, Suspended
from outbox_core.engine.workflows.steps import MAX_STEPS
from outbox_core.tasks.values.hashing import Arguments, GrowingArguments, LoopArguments, read_arguments
from outbox_core.workflows.argument_changes import ArgumentChanges, MisplacedArguments, SecondLook

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.values.hashing import Given
    from outbox_core.workflows.findings import Findings
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable

_SECOND_LOOK = timedelta(seconds=2)
_FIRST_PASSES = 3
"""A loop's later passes are searched for a growing argument only if an argument has changed."""
_MISPLACED = "misplaced"
"""In place of an argument's name in `fresh_arguments`, for misplaced arguments that an operator has accepted."""


class ArgumentChecks:
    """The checks `step-arguments-changed` and `result-of-other-arguments`."""

    def __init__(self, request: Any, gate: RunGate, findings: Findings, table: StepTable) -> None:
        self._gate = gate
        self._findings = findings
        self._table = table
        self.values = ArgumentChanges(table.workflow)
        self._keys = ArgumentChanges(table.workflow)
        self.misplaced = MisplacedArguments(table.workflow, request.args or (), request.kwargs or {})
        self._second_look = SecondLook(table.workflow)
        self._loops: dict[str, LoopArguments] = defaultdict(LoopArguments)
        self._growing = GrowingArguments()
        self._met_since_acceptance = {name for name, _number in table.path.required}

    def read(self, key: StepKey, given: Given) -> Arguments:
        """Return the hashes of what a step is called with. A paged step has its own if its simple arguments match."""
        name, number = key
        if self._table.workflow.steps and (
            number <= _FIRST_PASSES or self.values.has_changed(name) or self._keys.has_changed(name)
        ):
            with self._gate.lock:
                self._second_look.fresh.update((name, argument) for argument in self._growing.find(name, given))
        step = self._table.paged(key)
        if step is None or step.argument_keys or self.misplaced.expects_misplaced:
            return read_arguments(given)
        if not self._loops[step.name].match(step.arguments, given):
            return read_arguments(given)
        self.misplaced.note_unread(step.name)
        return Arguments(step.arguments)

    def note_same(self, step: StoredStep) -> None:
        """Note a paged step that has the arguments which it had, in place of `check_step`."""
        self.values.note_same(step.name, step.arguments)
        self._keys.note_same(step.name, "")

    def check_step(self, key: StepKey, arguments: Arguments, stored: StoredStep | None) -> None:
        """Compare a step's arguments with the stored ones. A new step also ends the loops before it."""
        name, _number = key
        table = self._table
        self.misplaced.note_step(key, arguments)
        if stored is None and not table.workflow.steps and not table.workflow.set_aside:  # Nothing can have changed.
            return
        is_moved = stored is not None and table.path.is_before_passed(table.positions.get(key, MAX_STEPS))
        stored_values, stored_keys = (stored.arguments, stored.argument_keys) if stored else ("", "")
        changed = self.values.shifted(name, arguments.values, stored_values, is_moved=is_moved)
        changed |= self._keys.shifted(name, arguments.keys, stored_keys, is_moved=is_moved)
        has_new_winner = table.path.has_lost_order and not self._findings.allows(Check.RESULT_OF_OTHER_ARGUMENTS)
        has_new_winner = has_new_winner and name in self.values.single_uses()
        if has_new_winner or self.misplaced.is_misplaced(name, arguments, stored):
            if not self._is_ignored(name, [_MISPLACED]):
                self._fail(name)
        elif changed:
            self._look_twice(name, changed)
        if stored is None:
            self.check_shortened_loops()

    def check_shortened_loops(self) -> None:
        """Check the loops that have changed arguments, and have ended sooner than in an earlier run."""
        for name, changed in (self.values.take_shortened(), self._keys.take_shortened()):
            if changed:
                self._look_twice(name, changed)

    def _look_twice(self, name: str, changed: Mapping[str, str]) -> None:
        """Fail the task if the last run had the same changed arguments, and otherwise run it again to find out."""
        if self._findings.allows(Check.STEP_ARGUMENTS_CHANGED) or self._is_ignored(name, changed):
            return
        if self._second_look.confirms(name, changed):
            self._fail(name)
        if self._second_look.wanted:
            self._gate.stop(Postponed(_SECOND_LOOK, f"step {name!r} has new arguments, so the task runs once more"))

    def _is_ignored(self, name: str, arguments: Iterable[str]) -> bool:
        """Return whether the call ignores these arguments of a step, as it does once an operator has accepted them."""
        named = {(name, argument) for argument in arguments}
        if self._table.workflow.changes_accepted and name not in self._met_since_acceptance:
            self._second_look.fresh |= named
        return named <= self._second_look.fresh

    def _fail(self, name: str) -> None:
        detail = f"step {name!r} has a stored result, but is now called with different arguments"
        self._findings.fail(Check.STEP_ARGUMENTS_CHANGED, detail)

    def report_single_uses(self) -> None:
        """Report a step that was used once, with other arguments. It may be a loop with one item left."""
        if names := self.values.single_uses() or self._keys.single_uses():
            what = f"called step {names[0]!r} with new arguments, and got the result that was stored for the old ones"
            self._findings.report(Check.RESULT_OF_OTHER_ARGUMENTS, what)

    def with_loops(self, change: PathChange) -> PathChange:
        """Add what the next run needs in order to notice misplaced arguments."""
        workflow = self._table.workflow
        stored = set(self._table.steps)
        stopped = self._gate.stopped
        if isinstance(stopped, Suspended) and stopped.wait.new_step:  # That step is stored with the outcome.
            stored.add(stopped.wait.new_step[1].key)
        wanted = tuple(self._second_look.wanted)
        fresh = self._second_look.fresh
        return replaced(
            change,
            unfinished_items=self.misplaced.unfinished_items(stored),
            retry_arguments=self.misplaced.retry_arguments,
            changed_arguments=None if wanted == workflow.changed_arguments else wanted,
            fresh_arguments=() if fresh == set(workflow.fresh_arguments) else tuple(sorted(fresh)),
        )
