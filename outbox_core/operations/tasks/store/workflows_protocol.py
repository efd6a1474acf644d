"""The reads with which operators find the tasks and chords of a workflow."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Protocol

from outbox_core.common.payload import stored_text

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect


def member_ids(chord: Mapping[str, Any]) -> list[str]:
    """Return the task ids in the `shape` of a stored chord, which may be malformed."""
    return re.findall(r'"([^"]+)"', stored_text(chord, "shape"))


class WorkflowReads(Protocol):
    """Reads of tasks and chords for a view of their workflow. A `tenant_id` of None stands for every tenant."""

    def tasks(self, tenant_id: str | None, task_ids: Sequence[str], fields: Sequence[str]) -> Sequence[StoredEffect]:
        """Return fields of the tasks with these ids."""

    def progress(self, tenant_id: str | None, task_ids: Sequence[str], fields: Sequence[str]) -> Sequence[StoredEffect]:
        """Like `tasks`. The field `awaited_groups` has the chord of a group that the task waits for."""

    def count_members(self, chords: Sequence[tuple[str, str]]) -> Sequence[tuple[int, int]]:
        """Return how many members have ended, and how many there are, for each pair of a tenant and a chord's id."""

    def unsuccessful_canvases(self, tenant_id: str | None, root_ids: Sequence[str]) -> set[tuple[str, str]]:
        """Return the tenant and the root's id of each of these canvases that has a task which has not succeeded."""

    def has_failure(self, tenant_id: str, key: str) -> bool:
        """Return whether a task or a chord that has this key in `related` is failed."""

    def related_tasks(
        self, tenant_id: str | None, keys: Sequence[str], fields: Sequence[str], limit: int
    ) -> Sequence[StoredEffect]:
        """Return fields of tasks that have one of these keys in `related`. For a few keys, the newest come first."""

    def chords(self, tenant_id: str, chord_ids: Sequence[str], fields: Sequence[str]) -> Sequence[Mapping[str, Any]]:
        """Return fields of the chords with these ids."""

    def related_chords(
        self, tenant_id: str | None, keys: Sequence[str], fields: Sequence[str], limit: int
    ) -> Sequence[Mapping[str, Any]]:
        """Return fields of chords that have one of these keys in `related`."""

    def open_members(self, tenant_id: str, chord_ids: Sequence[str], limit: int) -> Sequence[Mapping[str, Any]]:
        """Return `task_id` and `waiting` of the chords' members that have not succeeded."""
