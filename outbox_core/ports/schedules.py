"""Stored cron schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


class Schedules(Protocol):
    """Documents are as in docs/reference/data.md, and may be damaged. Every call may raise TransientError."""

    def find(self, tenant_id: str, schedule_id: str | None = None) -> Sequence[Mapping[str, Any]]:
        """Return a tenant's schedules by id, or only the named one."""
        ...

    def due(self, limit: int) -> Sequence[Mapping[str, Any]]:
        """Return the schedules whose `check_at` has passed, oldest first, with the server time as `now`."""
        ...

    def add(self, document: Mapping[str, Any]) -> bool:
        """Insert a schedule. Returns False if its id is taken."""
        ...

    def update(self, read: Mapping[str, Any], changes: Mapping[str, Any]) -> bool:
        """Set fields of a schedule. Returns False if it no longer has the `revision` that was read."""
        ...

    def remove(self, tenant_id: str, schedule_id: str) -> bool:
        """Delete a schedule, and return whether it existed."""
        ...
