"""The state of concurrency and rate limits, which may span tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.domain.limiter import Limiter

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claims", "runs_alone")


class Limiters(Protocol):
    """Effects are returned with ROW_FIELDS only. Every call may raise TransientError."""

    def read(self, key: str) -> Limiter:
        """Return a limiter with the server time. One that is not stored has no revision."""
        ...

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """Return the effects that have the limiter's permits, including writes that are not on a majority yet."""
        ...

    def waiting(
        self, limiter: Limiter, queue: str, limit: int, tenant_id: str | None, paused: Collection[str]
    ) -> Sequence[Mapping[str, Any]]:
        """Return a tenant's due effects without a permit, in claim order.

        Without `tenant_id`, use the next tenant after the limiter's last one that has any and is not `paused`.
        """
        ...

    def replace(self, limiter: Limiter, revision: str) -> bool:
        """Store the limiter under a new revision, unless it has changed since it was read."""
        ...
