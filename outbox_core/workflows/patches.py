"""The answers of `patched` that a call has stored, and those that its current run has been given."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.engine.workflows.paths import Patch
from outbox_core.engine.workflows.steps import MAX_ENTRIES
from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.workflows.paths import OpenWait


class Patches:
    """A false answer is stored only once a step has followed it, so a run that is stopped leaves none behind."""

    def __init__(self, stored: Iterable[Patch]) -> None:
        self._stored = {patch.name: patch for patch in stored}
        self.asked: dict[str, bool] = {}
        self.unconfirmed: set[str] = set()
        """The names that are false only because of steps which the run has not met since, and may never meet."""

    def known_answer(self, name: str) -> bool | None:
        """Return the answer that this run or an earlier one has been given."""
        if name in self._stored:
            self.asked.setdefault(name, self._stored[name].is_new)
        return self.asked.get(name)

    def answer(self, name: str, *, has_caught_up: bool, precedes_call: bool) -> bool:
        """Give the first answer for a name. Raises InvalidInputError.

        The patch `precedes_call` if an earlier run has made a call outside the steps at this place.
        """
        if len({*self.asked, *self._stored}) >= MAX_ENTRIES:
            raise InvalidInputError(f"a task has at most {MAX_ENTRIES} patches; give `patched` a constant name")
        if not has_caught_up:
            self.unconfirmed.add(name)
        return self.asked.setdefault(name, has_caught_up and not precedes_call)

    def unasked(self, *, is_new: bool) -> list[str]:
        """Return the names that have this stored answer, and about which this run has not asked."""
        return [name for name, patch in self._stored.items() if patch.is_new is is_new and name not in self.asked]

    def ignored(self, wait: OpenWait | None) -> tuple[str, ...]:
        """Return the true answers of this run that the call has not followed, because other code has continued it."""
        stored = (patch for name, patch in self._stored.items() if self.asked.get(name))
        return tuple(one.name for one in stored if one.was_ignored or (wait and one.name not in wait.patches))

    def unstored(self) -> tuple[Patch, ...]:
        """Return the new answers that can be stored."""
        known = self._stored.keys() | self.unconfirmed
        return tuple(Patch(name, is_new) for name, is_new in self.asked.items() if name not in known)

    def after_work(self) -> tuple[Patch, ...]:
        """Return the stored true answers whose `was_ignored` changes, now that this run has continued the call."""
        changed = (one for one in self._stored.values() if one.is_new and one.was_ignored is (one.name in self.asked))
        return tuple(replace(patch, was_ignored=not patch.was_ignored) for patch in changed)
