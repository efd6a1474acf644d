"""Fail a run in which a step gets the stored result of another one with its name, because their order has shifted."""

from __future__ import annotations

from collections import defaultdict
from datetime import timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.common.caching import unlocked_property
from outbox_core.common.check_catalogue import Check
from outbox_core.common.copying import replaced
from outbox_core.engine.model.outcomes import Postponed, Suspended
from outbox_core.engine.workflows.paths import step_label
from outbox_core.engine.workflows.steps import MAX_STEPS
from outbox_core.tasks.values.hashing import (
    Arguments,
    Given,
    GrowingArguments,
    LoopArguments,
    by_name,
    is_nested,
    read_arguments,
    short_hash,
    value_hashes,
)

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StepKey, StoredStep, Workflow
    from outbox_core.workflows.findings import Findings
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.table import StepTable

_SECOND_LOOK = timedelta(seconds=2)
_FIRST_PASSES = 3
"""A loop's later passes are searched for a growing argument only if an argument has changed."""
_MISPLACED = "misplaced"
"""In place of an argument's name in `fresh_arguments`, for misplaced arguments that an operator has accepted."""

_WHOLE_CHARS = 12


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


def _differences(arguments: str, stored: str) -> dict[str, str]:
    """Return the present hash of each argument that has another stored one."""
    if not stored or arguments == stored:
        return {}
    earlier = by_name(stored)
    return {name: value for name, value in by_name(arguments).items() if earlier.get(name, value) != value}


def _stored_item(item: str) -> str:
    return sha256(item.encode()).hexdigest()[:16]


class _Uses:
    """The steps of one name in this run. `changed` has the hash of each argument that differs from a stored one."""

    def __init__(self) -> None:
        self.count = 0
        self.values: dict[str, set[str]] = defaultdict(set)
        self.changed: dict[str, str] = {}
        self.unread: set[str] = set()
        """The hashes of steps that are not in `values` yet. Most runs find no change, and never need them."""


class ArgumentChanges:
    """Other arguments alone are no fault, because a release may change them, and each run may pass a new token."""

    def __init__(self, workflow: Workflow) -> None:
        self._workflow = workflow
        self._uses: dict[str, _Uses] = defaultdict(_Uses)
        self._changed: dict[str, _Uses] = {}

    def note_same(self, name: str, arguments: str) -> None:
        """Note a step that has the arguments which it had."""
        uses = self._uses[name]
        uses.count += 1
        uses.unread.add(arguments)

    def has_changed(self, name: str) -> bool:
        """Return whether a step of this name has had other arguments."""
        return name in self._changed

    def shifted(self, name: str, arguments: str, stored: str, *, is_moved: bool) -> dict[str, str]:
        """Note a step's present and `stored` hashes, and return those of the arguments that seem to be another item's.

        The step `is_moved` if it was stored before one that now precedes it.
        """
        self.note_same(name, arguments)
        uses = self._uses[name]
        differences = _differences(arguments, stored).items()
        uses.changed.update(one for one in differences if (name, one[0]) not in self._workflow.fresh_arguments)
        if not uses.changed:
            return {}
        self._changed[name] = uses
        while uses.unread:
            for argument, value in by_name(uses.unread.pop()).items():
                uses.values[argument].add(value)
        of_item = [argument for argument in uses.changed if is_moved or len(uses.values[argument]) > 1]
        return {argument: uses.changed.pop(argument) for argument in of_item}

    def take_shortened(self) -> tuple[str, dict[str, str]]:
        """Return the name and the changed arguments of a loop that has ended sooner than in an earlier run."""
        for name, uses in self._changed.items():
            # The outcome that asks for a second look replaces the error, and with it the label of the failed step.
            is_second_look = any(one[0] == name for one in self._workflow.changed_arguments)
            if uses.changed and (is_second_look or step_label(name, uses.count + 1) in self._begun):
                changed, uses.changed = uses.changed, {}
                return name, changed
        return "", {}

    @unlocked_property
    def _begun(self) -> set[str]:
        return {step.label for step in self._workflow.steps.values()} | {self._workflow.error_step}

    def single_uses(self) -> list[str]:
        """Return the names that were used once, with other arguments. Each may be a loop with one item left.

        What is nested in a model does not count, because libraries keep the ids of each run there.
        """
        return [
            name for name, uses in self._changed.items() if uses.count == 1 and not all(map(is_nested, uses.changed))
        ]


class SecondLook:
    """Tells a shifted item from a fresh value, such as a token. Only the item is the same in the next run."""

    def __init__(self, workflow: Workflow) -> None:
        self._earlier = {(name, argument): value for name, argument, value in workflow.changed_arguments}
        self.fresh = set(workflow.fresh_arguments)
        """The new value of `Workflow.fresh_arguments`."""
        self.wanted: list[tuple[str, str, str]] = []
        """The new value of `Workflow.changed_arguments`. If it is not empty, the task must run again."""

    def confirms(self, name: str, changed: Mapping[str, str]) -> bool:
        """Return whether the last run had the same hash for one of a step's changed arguments."""
        changed = {argument: value for argument, value in changed.items() if (name, argument) not in self.fresh}
        if any(self._earlier.get((name, argument)) == value for argument, value in changed.items()):
            self.wanted += [(name, *one) for one in changed.items()]  # A retry without a fix then fails again.
            return True
        self.fresh.update((name, argument) for argument in changed if (name, argument) in self._earlier)
        self.wanted += [(name, *one) for one in changed.items() if (name, one[0]) not in self.fresh]
        return False


class MisplacedArguments:
    """Notices that a finished step gets arguments which an earlier run has left for work that is still to be done."""

    def __init__(self, workflow: Workflow, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        self._workflow = workflow
        self._given = Given(None, args, kwargs)
        self._own = value_hashes(args, kwargs)
        self._unfinished = dict(workflow.unfinished_items)
        self.expects_misplaced = bool(workflow.unfinished_items or workflow.retry_arguments)
        steps = workflow.steps.values() if self._unfinished else ()
        self._finished = {step.key for step in steps if step.is_finished}
        self._unread: set[str] = set()
        self._first_uses: dict[str, StepKey] = {}
        """The first step of this run with each name and content."""
        self.retry_arguments: tuple[str, ...] = ()
        """The new value of `Workflow.retry_arguments`, if this run has asked for a retry with other arguments."""

    def note_step(self, key: StepKey, arguments: Arguments) -> None:
        """Note which step is the first of its name to get these arguments."""
        self._first_uses.setdefault(f"{arguments.content}{key[0]}", key)

    def is_misplaced(self, name: str, arguments: Arguments, stored: StoredStep | None) -> bool:
        """Return whether a step has finished, but gets the arguments of an unfinished step or of a retry."""
        if stored is None or not stored.is_finished:
            return False
        unfinished = self._unfinished.get(_stored_item(f"{arguments.content}{name}"))
        if unfinished is not None and (name, unfinished) not in self._finished:
            return True
        changed = _differences(arguments.values, stored.arguments).values()
        return not self._own.intersection(self._workflow.retry_arguments).isdisjoint(changed)

    def note_unread(self, name: str) -> None:
        """Note a finished step whose content was not read. An unfinished one of its name may rightly have the same."""
        self._unread.add(name)

    def unfinished_items(self, finished: Container[StepKey]) -> tuple[tuple[str, int], ...]:
        """Return the new value of `Workflow.unfinished_items`, or nothing if this run has left no loop in a step."""
        unfinished = ((item, key) for item, key in self._first_uses.items() if key not in finished)
        return tuple(
            (_stored_item(item), number)
            for item, (name, number) in unfinished
            if number > 1 and name not in self._unread
        )

    def note_retry(self, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
        """Note the arguments with which the task is retried."""
        values = value_hashes(args, kwargs)
        changed = values - self._own
        whole = read_arguments(Given(None, args, kwargs))  # One argument may get the value that another one had.
        if changed or whole != read_arguments(self._given):
            earlier = values.intersection(self._workflow.retry_arguments)
            self.retry_arguments = (*sorted(changed | earlier), short_hash(whole, _WHOLE_CHARS))
