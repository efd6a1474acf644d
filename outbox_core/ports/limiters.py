"""The state of concurrency and rate limits, which may span tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.domain.limiter import Limiter, Request

ROW_FIELDS = ("_id", "tenant_id", "state", "not_before", "claim_id", "runs_alone", "attempts")


class Limiters(Protocol):
    """Effects are returned with ROW_FIELDS only. Every call may raise TransientError."""

    def read(self, key: str) -> Limiter:
        """Return a limiter with the server time. One that is not stored is empty."""
        ...

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        """Return the effects that have the limiter's permits, including writes that are not on a majority yet."""
        ...

    def waiting(
        self, limiter: Limiter, queue: str, limit: int, tenant_id: str | None, paused: Collection[str]
    ) -> Sequence[Mapping[str, Any]]:
        """Return a tenant's due pending effects without a permit, in claim order.

        Without `tenant_id`, use the next tenant after the limiter's last one that has any and is not `paused`.
        """
        ...

    def grant(self, key: str, request: Request) -> Limiter:
        """Atomically grant as much of a request as `Limiter.available` allows, and return the new state."""
        ...
