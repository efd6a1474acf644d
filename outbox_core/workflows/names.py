"""Mask a call's secret arguments in the names of its steps before they are stored, so that nothing can show them."""

from __future__ import annotations

from hashlib import sha256
from itertools import count
from typing import TYPE_CHECKING

from outbox_core.common.caching import unlocked_property
from outbox_core.common.redaction import without_values
from outbox_core.engine.workflows.paths import place_of_step

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.engine.workflows.steps import StoredStep, Undo, Workflow


class StepNames:
    """Names that differ only in their secrets are stored as `charge ***`, `charge *** (2)` and so on.

    A masked step or undo has the hash of its given name. A later run therefore finds it in any order, and even if a
    retry has changed the secrets. A name that is already stored unmasked is kept. The gate's lock protects this object.
    """

    def __init__(
        self, workflow: Workflow, read_secrets: Callable[[], Sequence[str]] = tuple, may_mask: Callable[[], bool] = bool
    ) -> None:
        self._workflow = workflow
        self._read_secrets = read_secrets
        self._may_mask = may_mask
        self._named: list[StoredStep | Undo] = [*workflow.steps.values(), *workflow.set_aside, *workflow.undos.values()]
        self._by_hash = {one.name_hash: one.name for one in self._named if one.name_hash}
        self._given: dict[str, str] = {}
        self.hashes: dict[str, str] = {}
        """The hash to store with each masked name that this run has used."""

    @unlocked_property
    def secrets(self) -> Sequence[str]:
        """The values of the call's secret arguments."""
        return self._read_secrets()

    @unlocked_property
    def _masks_new_names(self) -> bool:
        return self._may_mask()

    def stored(self, name: str) -> str:
        """Return the name under which a step or an undo is stored."""
        if not (self.secrets or self._by_hash):
            return name
        name_hash = sha256(name.encode()).hexdigest()[:16]
        if name_hash not in self._by_hash:
            masked = without_values(name, self.secrets)
            if masked == name or self._is_stored_unmasked(name) or not self._masks_new_names:
                return name
            taken = set(self._by_hash.values())
            forms = (f"{masked} ({number})" if number > 1 else masked for number in count(1))
            self._by_hash[name_hash] = next(form for form in forms if form not in taken)
        stored = self._by_hash[name_hash]
        self._given[stored], self.hashes[stored] = name, name_hash
        return stored

    def given(self, name: str) -> str:
        """Return the name that the task has given to a step of this run."""
        return self._given.get(name, name)

    def _is_stored_unmasked(self, name: str) -> bool:
        wait = self._workflow.open_wait
        places = (*self._workflow.unrecorded, *(wait.unrecorded if wait else ()))
        return name in self._earlier_names or place_of_step(name, 1) in places

    @unlocked_property
    def _earlier_names(self) -> set[str]:
        return {*(one.name for one in self._named), *(name for name, _number, _retries in self._workflow.step_retries)}
