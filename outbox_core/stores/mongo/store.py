"""The MongoDB store. All tenants share one database."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS, require_id
from outbox_core.engine.limits.limiters_mongo import MongoLimiters
from outbox_core.engine.store.workers import MongoWorkers
from outbox_core.errors import InvariantError
from outbox_core.store import TenantStore
from outbox_core.stores.mongo.audit import MongoAuditLog
from outbox_core.stores.mongo.boards import MongoBoards, MongoCards
from outbox_core.stores.mongo.declarations import MongoDeclarations
from outbox_core.stores.mongo.effects.administered import MongoAdministeredEffects
from outbox_core.stores.mongo.event_data import MongoEventData
from outbox_core.stores.mongo.event_feed import MongoEventFeed
from outbox_core.stores.mongo.event_search import MongoEventSearch
from outbox_core.stores.mongo.events import MongoDrainProgress, MongoEventLog
from outbox_core.stores.mongo.future_times import MongoFutureTimes
from outbox_core.stores.mongo.group import MongoGroup
from outbox_core.stores.mongo.lifecycle.consumers import MongoConsumers
from outbox_core.stores.mongo.lifecycle.stream import MongoLifecycleStream
from outbox_core.stores.mongo.maintenance import MongoMaintenance
from outbox_core.stores.mongo.metrics import MongoMetricsStore
from outbox_core.stores.mongo.pause_changes import MongoPauses
from outbox_core.stores.mongo.relay_session import TransactionsWithRelays
from outbox_core.stores.mongo.results import MongoResults
from outbox_core.stores.mongo.schedules import MongoSchedules
from outbox_core.stores.mongo.search import MongoSearch
from outbox_core.stores.mongo.sessions import CallersSessions
from outbox_core.stores.mongo.staged_events import MongoStagedEvents
from outbox_core.stores.mongo.subscriptions import MongoSubscriptions, SubscriptionHistory
from outbox_core.stores.mongo.task_data.store import MongoTenantTasks
from outbox_core.stores.mongo.task_schedules import MongoTaskSchedules
from outbox_core.stores.mongo.tenant_data import MongoTenantData
from outbox_core.stores.mongo.workflows import MongoWorkflows
from outbox_core.stores.mongo.write_probe import MongoWriteProbe
from outbox_core.tasks.parameters import KnownParameters

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.store import Store

_CACHED_HANDLES = 1_024
"""Each handle builds about twenty driver objects."""


class MongoStore:
    """The Store over a database handle from `client.connect`."""

    def __init__(
        self,
        database: Database[dict[str, Any]],
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        callers: CallersSessions | None = None,
    ) -> None:
        self.database = database
        self._limits = limits
        self._clock = clock
        self._entropy = entropy
        self._transactions = TransactionsWithRelays(database, limits, callers or CallersSessions(database, clock))
        self._history = SubscriptionHistory(database, clock)
        self.workers = MongoWorkers(database, clock)
        self.parameters = KnownParameters(self.workers, clock)
        self.search = MongoSearch(database, self.parameters)
        self.events = MongoEventSearch(database)
        self.results = MongoResults(database)
        self.event_feed = MongoEventFeed(database)
        self.workflows = MongoWorkflows(database)
        self.limiters = MongoLimiters(database)
        self.schedules = MongoSchedules(database)
        self.task_schedules = MongoTaskSchedules(database)
        self.declarations = MongoDeclarations(database)
        self.maintenance = MongoMaintenance(database, limits)
        self.future_times = MongoFutureTimes(database)
        self.write_probe = MongoWriteProbe(database, limits, clock)
        self.metrics = MongoMetricsStore(database)
        self.pauses = MongoPauses(database, limits, clock, entropy, self._transactions)
        self.all_tenants = MongoSubscriptions(database, ALL_TENANTS, self._history, self.pauses)
        self._handle = lru_cache(maxsize=_CACHED_HANDLES)(self._new_handle)

    def tenant(self, tenant_id: str) -> TenantStore:
        return self._handle(require_id(tenant_id, "tenant"))

    def _new_handle(self, tenant_id: str) -> TenantStore:
        database = self.database
        return TenantStore(
            tenant_id=tenant_id,
            log=MongoEventLog(database, tenant_id),
            staged=MongoStagedEvents(database, [tenant_id], self._entropy),
            progress=MongoDrainProgress(database, tenant_id),
            effects=MongoAdministeredEffects(
                database, tenant_id, self._limits, self._clock, self._entropy, self.parameters
            ),
            subscriptions=MongoSubscriptions(database, tenant_id, self._history, self.pauses),
            boards=MongoBoards(database, tenant_id),
            cards=MongoCards(database, tenant_id),
            stream=MongoLifecycleStream(database, tenant_id),
            consumers=MongoConsumers(database, tenant_id, self._limits, self._clock, self._entropy, self._transactions),
            audit=MongoAuditLog(database, tenant_id),
            event_data=MongoEventData(database, tenant_id),
            task_data=MongoTenantTasks(database, tenant_id),
            tenant_data=MongoTenantData(database, tenant_id),
            transactions=self._transactions,
        )

    def group(self, tenant_ids: Sequence[str]) -> MongoGroup:
        valid = [require_id(tenant_id, "tenant") for tenant_id in tenant_ids]
        return MongoGroup(self.database, valid, self._limits, self._clock, self._entropy, self.pauses)


def driver_database(store: Store) -> Database[dict[str, Any]]:
    """Return the driver's database, for the commands that administer or check MongoDB itself."""
    if not isinstance(store, MongoStore):
        raise InvariantError(f"{type(store).__name__} has no MongoDB database")
    return store.database
