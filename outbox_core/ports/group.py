"""Reads and writes that several tenants share, so that a turn over all of them needs few commands."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.domain.effect import Claim, NewEffect, Settlement
    from outbox_core.domain.event import Event, LogEntry, Undecodable
    from outbox_core.domain.pause import Scope
    from outbox_core.domain.subscription import Subscription
    from outbox_core.domain.task import NewTask, Revoked
    from outbox_core.ports.drain_progress import Cursor, JournalEntry
    from outbox_core.ports.effect_outbox import Settled
    from outbox_core.ports.transactions import Transaction

MAX_SUBSCRIPTIONS = 50
"""A tenant with more enabled subscriptions would delay the others, so a group does not read it."""


@dataclass(frozen=True, slots=True)
class Undrained:
    """A tenant's cursor, the log entries after it and its enabled subscriptions, read in that order."""

    cursor: Cursor
    entries: Sequence[LogEntry]
    subscriptions: Sequence[Subscription]


class EffectWriter(Protocol):
    """The methods of `EffectOutbox` that also work across a group."""

    def materialize(self, effects: Sequence[NewEffect], now: datetime) -> frozenset[str]:
        """Insert effects and return the new ids."""
        ...

    def enqueue(self, tasks: Sequence[NewTask], transaction: Transaction | None = None) -> datetime:
        """Insert tasks and return their creation time."""
        ...

    def revoke(self, task_ids: Sequence[str]) -> Sequence[Revoked]:
        """Mark unfinished tasks as revoked."""
        ...

    def claim_due(
        self,
        limit: int,
        *,
        worker: str,
        lease: timedelta,
        crowded: bool = False,
        queue: str = "",
        suspects: bool = True,
    ) -> Claim:
        """Claim up to `limit` due effects of a queue."""
        ...

    def renew(self, claim: Claim, effect_ids: Iterable[str], lease: timedelta) -> int:
        """Extend leases and return how many were still held."""
        ...

    def release(self, claim: Claim, effect_ids: Iterable[str]) -> int:
        """Release unstarted effects and return how many were still held."""
        ...

    def settle_claims(self, claims: Sequence[tuple[Claim, Mapping[str, Settlement]]]) -> Settled:
        """Write the run records, then the effects."""
        ...


class TenantGroup(Protocol):
    """A handle for the named tenants only (L21). Every call may raise TransientError, even if partly applied."""

    @property
    def effects(self) -> EffectWriter:
        """The effects of these tenants."""
        ...

    def read(self, limit: int) -> Mapping[str, Undrained]:
        """Read up to `limit` entries per tenant from a majority.

        Omits a tenant that is paused, has no readable cursor, or has unreadable or more than
        MAX_SUBSCRIPTIONS subscriptions.
        """
        ...

    def commit(self, batches: Mapping[str, tuple[Cursor, JournalEntry]]) -> frozenset[str]:
        """Move each unchanged cursor to the end of its entry, as `DrainProgress.commit` does. Return who moved."""
        ...

    def clear_undrained(self, reached: Mapping[str, int]) -> frozenset[str]:
        """Clear the flag of each tenant whose counter equals its number. Return the tenants that have more to drain."""
        ...

    def events(self, wanted: Mapping[str, Collection[str]]) -> Mapping[str, Mapping[str, Event | Undecodable]]:
        """Return `EventLog.get` of each tenant's event ids."""
        ...

    def subscriptions(self, wanted: Mapping[str, Collection[str]]) -> Mapping[str, Mapping[str, Subscription | str]]:
        """Return `Subscriptions.get` of each tenant's subscription ids."""
        ...

    def pauses(self) -> Mapping[str, frozenset[Scope]]:
        """Return each tenant's active pauses: its own, and those of its subscriptions and bots."""
        ...
