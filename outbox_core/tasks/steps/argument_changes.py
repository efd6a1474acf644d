"""Notice that a step gets the stored result of another one with its name, because their order has shifted."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from outbox_core.engine.workflows.paths import step_label
from outbox_core.tasks.steps.arguments import by_name

if TYPE_CHECKING:
    from outbox_core.engine.workflows.steps import StoredStep, Workflow


class _Uses:
    """The steps of one name in this run. `changed` are the arguments that differ from those of a stored step."""

    def __init__(self) -> None:
        self.count = 0
        self.values: dict[str, set[str]] = defaultdict(set)
        self.changed: set[str] = set()


class ArgumentChanges:
    """Other arguments alone are no fault, because a release may change them, and each run may pass a new token."""

    def __init__(self, workflow: Workflow) -> None:
        self._begun = {step.label for step in workflow.steps.values()} | {workflow.error_step}
        self._uses: dict[str, _Uses] = defaultdict(_Uses)
        self._changed: dict[str, _Uses] = {}

    def is_shifted(self, name: str, arguments: str, stored: StoredStep | None, *, is_moved: bool) -> bool:
        """Note a step. It `is_moved` if it was stored before a step that now precedes it."""
        uses = self._uses[name]
        uses.count += 1
        earlier = by_name(stored.arguments) if stored else {}
        for argument, value in by_name(arguments).items():
            uses.values[argument].add(value)
            if earlier.get(argument, value) != value:
                uses.changed.add(argument)
                self._changed[name] = uses
        identifies_item = any(len(uses.values[argument]) > 1 for argument in uses.changed)
        if not (identifies_item or (is_moved and uses.changed)):
            return False
        uses.changed.clear()
        return True

    def take_shortened(self) -> str:
        """Return the name of a loop that has had other arguments, and has ended sooner than in an earlier run."""
        for name, uses in self._changed.items():
            if uses.changed and step_label(name, uses.count + 1) in self._begun:
                uses.changed.clear()
                return name
        return ""

    def single_uses(self) -> list[str]:
        """Return the names that were used once, with other arguments. Each may be a loop with one item left."""
        return [name for name, uses in self._changed.items() if uses.changed and uses.count == 1]
