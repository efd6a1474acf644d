"""What an erasure has not removed."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from outbox_core.common.ids import TASKS, effect_label
from outbox_core.engine.model.effect import DEFAULT_TENANT

if TYPE_CHECKING:
    from collections.abc import Mapping

MAX_LISTED = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class Remains:
    """What may still hold the erased data. It is false if there is nothing. Each mapping gives a reason for each id."""

    tasks: Mapping[str, str] = field(default_factory=dict)
    """The related tasks that were not erased, by effect id."""
    events: Mapping[str, str] = field(default_factory=dict)
    """The related events that were not erased, by "TENANT|ID"."""
    results: Mapping[str, str] = field(default_factory=dict)
    """The results that are still in another backend, such as Redis, by task id. The first 1,000 are listed."""
    unsearchable: int = 0
    """The number of tasks or events that the search could not read in full."""
    unsearchable_ids: Mapping[str, str] = field(default_factory=dict)
    """The first 1,000 of those."""
    notes: tuple[str, ...] = ()
    """Any other data that remains, or that could not be checked."""

    def __bool__(self) -> bool:
        return bool(self.tasks or self.events or self.results or self.unsearchable or self.notes)

    def sections(self, limit: int) -> dict[str, list[str]]:
        """Return a heading for each kind that remains, with a line for each of its first `limit` items."""
        results = f"{len(self.results):,}" if len(self.results) < MAX_LISTED else f"at least {MAX_LISTED:,}"
        kinds = {
            f"related tasks that are not erased: {len(self.tasks):,}": self.tasks,
            f"related events that are not erased: {len(self.events):,}": self.events,
            f"results that are still in a result backend: {results}": self.results,
            f"tasks or events that could not be searched in full: {self.unsearchable:,}": self.unsearchable_ids,
        }
        sections = {heading: _lines(reasons, limit) for heading, reasons in kinds.items() if reasons}
        return {note: [] for note in self.notes} | sections


def _lines(reasons: Mapping[str, str], limit: int) -> list[str]:
    lines = [f"{_label(key)}: {reason}" for key, reason in list(reasons.items())[:limit]]
    return [*lines, "…"] if len(reasons) > limit else lines


def _label(key: str) -> str:
    match key.split("|"):
        case [task_id]:
            return f"task {task_id}"
        case [tenant_id, event_id]:
            return f"event {event_id} of tenant {tenant_id}"
        case [tenant_id, kind, task_id] if kind == TASKS and tenant_id != DEFAULT_TENANT:
            return f"task {task_id} of tenant {tenant_id}"
        case _:
            return effect_label(key)
