"""Notice that a step gets the stored result of another one with its name, because their order has shifted."""

from __future__ import annotations

from collections import defaultdict
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.common.caching import unlocked_property
from outbox_core.engine.workflows.paths import step_label
from outbox_core.tasks.values.hashing import Given, by_name, is_nested, read_arguments, short_hash, value_hashes

if TYPE_CHECKING:
    from collections.abc import Container, Mapping, Sequence

    from outbox_core.engine.workflows.steps import StepKey, StoredStep, Workflow
    from outbox_core.tasks.values.hashing import Arguments

_WHOLE_CHARS = 12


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
        self._finished = {step.key for step in steps if step.has_result}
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
        if stored is None or not stored.has_result:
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
