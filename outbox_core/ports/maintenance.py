"""Store operations that span tenants."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta


class LifecycleMaintenance(Protocol):
    """The part of `Maintenance` that every database provides."""

    def now(self) -> datetime:
        """Return the server time, used only to detect clock skew."""
        ...

    def tick_due(self, name: str, interval: timedelta) -> bool:
        """Take the tick of this name if it is due by the server's clock, and set the next one `interval` ahead.

        Only one concurrent caller gets True. A stored time more than `interval` plus OP_TIMEOUT ahead counts as due.
        """
        ...

    def due_consumers(self, consumer_ids: Sequence[str], hold: timedelta, limit: int) -> Sequence[tuple[str, str]]:
        """Return up to `limit` (tenant, consumer) pairs among `consumer_ids` that are due and have work.

        Skips retired, paused, stopped and leased consumers. Each result is postponed by `hold` so that two ticks do not
        both dispatch it. Due consumers without work are postponed with jitter, as by an idle poll, so they cost no
        message (L15). Uses two reads and two writes in total.
        """
        ...

    def dead_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants with dead letters of any kind, reading one index key per tenant.

        May include tenants whose dead letters all lack a valid timestamp.
        """
        ...

    def lifecycle_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants that have a lifecycle stream."""
        ...

    def ensure_schema(self) -> Sequence[str]:
        """Bring collections, validators and indexes up to date; return the names of the steps applied now.

        Idempotent. Raises ConfigurationError if the server is too old or is not a replica set.
        """
        ...

    def pending_schema(self) -> Sequence[str]:
        """Return the names of the steps that are not applied yet."""
        ...


class Maintenance(LifecycleMaintenance, Protocol):
    """Every call may raise TransientError. Pages of tenants are in ascending order after `after`."""

    def undrained_tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants whose undrained flag is set. Idle tenants add no cost."""
        ...

    def due_tenants(self) -> Sequence[str]:
        """Return tenants with a live effect that is due or can never become due, longest due first."""
        ...

    def tenants_to_unblock(self) -> Sequence[str]:
        """Return the tenants with an ordering key that has changed since it was last checked."""
        ...

    def due_queues(self, for_s: float = 0) -> Mapping[str, Sequence[str]]:
        """Return the tenants with an effect that has been due for `for_s` seconds, for each named queue with any."""
        ...

    def unfinished_tenants(self) -> Sequence[str]:
        """Return tenants with a pending, claimed or paused effect."""
        ...

    def remember_revoked(self, keys: Sequence[str]) -> None:
        """Store revocations for at least RUN_TTL; see `NewTask.revocation_keys`."""
        ...

    def lagging_tenants(self, after: str, limit: int) -> tuple[Sequence[str], str]:
        """Return unflagged tenants whose counter is ahead of their cursor, and the last tenant scanned.

        Scans up to `limit` counters after `after`. The second value is "" when none remain.
        """
        ...

    def tenants(self, after: str, limit: int) -> Sequence[str]:
        """Return tenants that have a log, a cursor or effects."""
        ...
