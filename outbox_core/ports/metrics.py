"""Deployment-wide metrics, and the counters and alarms that processes report."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.domain.overview import Activity, Failure, Overview, Raised


class MetricsStore(Protocol):
    """Metrics never affect behaviour. Every call may raise TransientError."""

    def add(self, counts: Mapping[tuple[str, str], float]) -> None:
        """Increment persistent counters by name and label.

        UnreachableError means that nothing was added. After any other error the write may have applied: do not retry.
        """
        ...

    def add_activity(self, done: int, failed: int, failures: Sequence[Failure]) -> None:
        """Add to the activity of the current minute. Do not retry after an error."""
        ...

    def activity(self) -> Sequence[Activity]:
        """Return the minutes of the last ACTIVITY_TTL, oldest first."""
        ...

    def raised(self, conditions: Iterable[Raised]) -> None:
        """Record that these conditions are active now. Repeating the call only refreshes their time."""
        ...

    def read(self, top: int) -> Overview:
        """Return deployment-wide metrics, with the `top` tenants of each per-tenant metric.

        Effects are counted using only indexes. Reads that grow with the number of tenants are bounded.
        """
        ...
