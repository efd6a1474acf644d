"""The in-memory store."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import require_id
from outbox_core.store import TenantStore
from outbox_core.stores.memory.audit import MemoryAuditLog
from outbox_core.stores.memory.boards import MemoryBoards, MemoryCards
from outbox_core.stores.memory.database import MemoryDatabase, MemoryTransactions
from outbox_core.stores.memory.effects import MemoryEffectStore
from outbox_core.stores.memory.events import MemoryDrainProgress, MemoryEventLog, MemorySubscriptions
from outbox_core.stores.memory.group import MemoryGroup
from outbox_core.stores.memory.lifecycle.consumers import MemoryConsumers
from outbox_core.stores.memory.lifecycle.stream import MemoryLifecycleStream
from outbox_core.stores.memory.limiters import MemoryLimiters
from outbox_core.stores.memory.maintenance import MemoryMaintenance
from outbox_core.stores.memory.metrics import MemoryMetricsStore
from outbox_core.stores.memory.pauses import MemoryPauses
from outbox_core.stores.memory.results import MemoryResults
from outbox_core.stores.memory.schedules import MemorySchedules
from outbox_core.stores.memory.search import MemorySearch
from outbox_core.stores.memory.workers import MemoryWorkers
from outbox_core.stores.memory.workflows import MemoryWorkflows

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.stores.memory.database import MemoryClock


class MemoryStore:
    """The Store within one process.

    Args:
        limits: the deployment's limits.
        clock: the server's clock, also used for the process if `local` is not given.
        entropy: the source of claim ids.
        local: the process's own clock.
        database: another store's database, shared to simulate a second process.
    """

    def __init__(
        self,
        limits: Limits,
        *,
        clock: MemoryClock,
        entropy: Entropy,
        local: Clock | None = None,
        database: MemoryDatabase | None = None,
    ) -> None:
        self.database = database or MemoryDatabase(clock)
        self._limits = limits
        self._clock = local or clock
        self._entropy = entropy
        self.search = MemorySearch(self.database)
        self.results = MemoryResults(self.database)
        self.workflows = MemoryWorkflows(self.database)
        self.limiters = MemoryLimiters(self.database)
        self.schedules = MemorySchedules(self.database)
        self.workers = MemoryWorkers(self.database)
        self.maintenance = MemoryMaintenance(self.database, limits, entropy)
        self.metrics = MemoryMetricsStore(self.database)
        self.pauses = MemoryPauses(self.database)

    def tenant(self, tenant_id: str) -> TenantStore:
        require_id(tenant_id, "tenant")
        return TenantStore(
            tenant_id=tenant_id,
            log=MemoryEventLog(self.database, tenant_id),
            progress=MemoryDrainProgress(self.database, tenant_id),
            effects=MemoryEffectStore(self.database, tenant_id, self._limits, self._clock, self._entropy),
            subscriptions=MemorySubscriptions(self.database, tenant_id),
            boards=MemoryBoards(self.database, tenant_id),
            cards=MemoryCards(self.database, tenant_id),
            stream=MemoryLifecycleStream(self.database, tenant_id),
            consumers=MemoryConsumers(self.database, tenant_id, self._limits),
            audit=MemoryAuditLog(self.database, tenant_id),
            transactions=MemoryTransactions(self.database),
        )

    def group(self, tenant_ids: Sequence[str]) -> MemoryGroup:
        return MemoryGroup(self.database, map(self.tenant, tenant_ids))
