"""The run records of subscribed tasks and webhooks, as retention sees them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import split_key

if TYPE_CHECKING:
    from datetime import datetime


class StoredRun(NamedTuple):
    """A run record. `task_id` is the task that its launch has called or was merged into, or ""."""

    launch_id: str
    tenant_id: str
    task_id: str
    finished_at: datetime
    has_succeeded: bool

    @property
    def event_id(self) -> str:
        """The event of its launch."""
        return split_key(self.launch_id)[1]
