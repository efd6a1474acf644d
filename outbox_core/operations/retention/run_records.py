"""The run records of subscribed tasks and webhooks, as retention sees them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.common.ids import split_key

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta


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


class RunRecords(Protocol):
    """All tenants' run records. Every call can be repeated, and may raise TransientError."""

    def to_review(self, retentions: Mapping[str, timedelta], now: datetime, limit: int) -> Sequence[StoredRun]:
        """Return records that are older than the retention of their name, unless their review has been postponed."""

    def expire_launches(self, runs: Sequence[StoredRun]) -> None:
        """Expire the launches that have called their tasks. Their run records keep them from running again."""

    def postpone(self, times: Mapping[StoredRun, datetime]) -> int:
        """Set each record's next review, and return how many changed. That of a task keeps little more than its ids."""

    def mark_in_events(self, runs: Sequence[StoredRun]) -> None:
        """Record the successes in their events, where `finished_runs` also finds them."""

    def expire(self, runs: Sequence[StoredRun]) -> int:
        """Expire the records, delete the receipts of their merged calls, and return how many records changed."""
