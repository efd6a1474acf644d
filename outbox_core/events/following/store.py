"""The reads across tenants that followers need."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.events.model import Horizon, LogEntry


class LogCounter(NamedTuple):
    """The state of a tenant's sequence numbers."""

    last_seq: int
    """The highest number that has been allocated. Its event may not have committed."""

    numbered_at: datetime | None
    """The server time of that allocation."""


class SizedEntry(NamedTuple):
    """An entry of a log, with the number of bytes that were read for it."""

    entry: LogEntry
    size: int


class EventFeed(Protocol):
    """Where `tenant_ids` is None, a call reads all tenants. Every call may raise TransientError, and none writes."""

    def counters(self, tenant_ids: Collection[str] | None, since: datetime | None = None) -> Mapping[str, LogCounter]:
        """Return the counters by tenant. With `since`, return only those that have allocated a number since then."""

    def horizons(self, heads: Mapping[str, int]) -> Mapping[str, Horizon]:
        """Return the recent numbers that each tenant's log lacks, up to the given head."""

    def entries(self, seqs: Mapping[str, range], types: Collection[str] | None) -> Mapping[str, Sequence[SizedEntry]]:
        """Return each tenant's majority-committed entries with these numbers, in order.

        If `types` are given, events of other types have no data.
        """

    def staged(self, tenant_ids: Collection[str] | None, limit: int) -> Mapping[str, str]:
        """Return the tenants of up to `limit` committed events that wait for a worker, by the ids of their effects."""
