"""The store and its per-tenant handles, which scope data access to one tenant (L21)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

from outbox_core.ports.lifecycle import CardEntities

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.ports.audit import AuditLog
    from outbox_core.ports.boards import Boards
    from outbox_core.ports.cards import Cards
    from outbox_core.ports.consumers import Consumers
    from outbox_core.ports.drain_progress import DrainProgress
    from outbox_core.ports.effect_outbox import EffectOutbox
    from outbox_core.ports.event_log import EventLog
    from outbox_core.ports.group import TenantGroup
    from outbox_core.ports.lifecycle_stream import LifecycleStream
    from outbox_core.ports.limiters import Limiters
    from outbox_core.ports.maintenance import Maintenance
    from outbox_core.ports.metrics import MetricsStore
    from outbox_core.ports.pauses import Pauses
    from outbox_core.ports.schedules import Schedules
    from outbox_core.ports.search import Search
    from outbox_core.ports.subscriptions import Subscriptions
    from outbox_core.ports.transactions import Transactions


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantStore:
    """The ports bound to one tenant. They never read or change another tenant's data."""

    tenant_id: str
    log: EventLog
    progress: DrainProgress
    effects: EffectOutbox
    subscriptions: Subscriptions
    boards: Boards
    cards: Cards
    stream: LifecycleStream
    consumers: Consumers
    audit: AuditLog
    transactions: Transactions

    @property
    def entities(self) -> CardEntities:
        """The cards as consumers see them. With this, the handle is a LifecycleStore."""
        return CardEntities(self.cards)


class Store(Protocol):
    """All tenants of one database."""

    @property
    def maintenance(self) -> Maintenance:
        """Operations that span tenants."""
        ...

    @property
    def figures(self) -> MetricsStore:
        """Deployment-wide metrics."""
        ...

    @property
    def pauses(self) -> Pauses:
        """The pauses of all tenants."""
        ...

    @property
    def search(self) -> Search:
        """Lookups across tenants."""
        ...

    @property
    def limiters(self) -> Limiters:
        """Concurrency and rate limits."""
        ...

    @property
    def schedules(self) -> Schedules:
        """The cron schedules of all tenants."""
        ...

    def tenant(self, tenant_id: str) -> TenantStore:
        """Return a tenant's handle. Raises InvalidInputError for an invalid id. No I/O."""
        ...

    def group(self, tenant_ids: Sequence[str]) -> TenantGroup:
        """Return a handle for several tenants. Raises InvalidInputError for an invalid id. No I/O."""
        ...
