"""Where dead letters are stored: those of effects and events in MongoDB, those of deliveries with their consumers."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, TypeAlias

from outbox_core.ports.lifecycle import LifecycleDatabase

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.ports.store import Store, TenantStore


@dataclass(frozen=True, slots=True)
class BothDatabases:
    """Presents the dead letters of two databases as those of one."""

    effects: Store
    lifecycle: LifecycleDatabase

    @property
    def maintenance(self) -> BothDatabases:
        """The operations that span tenants."""
        return self

    def now(self) -> datetime:
        """Return the later of the servers' times."""
        return max(self.effects.maintenance.now(), self.lifecycle.maintenance.now())

    def dead_tenants(self, after: str, limit: int) -> list[str]:
        """Return a page of the tenants with dead letters in either database."""
        first, second = self.effects.maintenance, self.lifecycle.maintenance
        return sorted({*first.dead_tenants(after, limit), *second.dead_tenants(after, limit)})[:limit]

    def tenant(self, tenant_id: str) -> TenantStore:
        """Return a tenant's effects together with its consumers."""
        return replace(self.effects.tenant(tenant_id), consumers=self.lifecycle.tenant(tenant_id).consumers)


LetterSource: TypeAlias = LifecycleDatabase | BothDatabases
