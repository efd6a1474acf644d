"""The MongoDB store. All tenants share one database.

The parts that store a task's call are built at once. Each other part is imported and built on first use, without I/O,
so that a process which only sends tasks does not load it. `import_all_parts` runs when a worker starts, and before any
fork.
"""
# ruff: noqa: PLC0415 - see above

from __future__ import annotations

import os
import threading
from functools import cache, cached_property, lru_cache
from importlib import import_module
from pkgutil import walk_packages
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import ALL_TENANTS, require_id
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.limits.store.lines_mongo import MongoLines
from outbox_core.engine.limits.store.survey_mongo import MongoSurveys
from outbox_core.engine.mongo.relay_session import TransactionsWithRelays
from outbox_core.engine.mongo.sessions import CallersSessions
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.engine.store.workers import MongoWorkers
from outbox_core.errors import InvariantError
from outbox_core.tasks.output.flushing import Flusher
from outbox_core.tasks.output.polling import OutputPoller
from outbox_core.tasks.parameters import KnownParameters

if TYPE_CHECKING:
    from collections.abc import Sequence

    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.engine.store.maintenance import MongoMaintenance
    from outbox_core.events.store.feed import MongoEventFeed
    from outbox_core.events.store.pauses import MongoPauses
    from outbox_core.events.store.schedules import MongoSchedules
    from outbox_core.operations.events.store.search import MongoEventSearch
    from outbox_core.operations.health.store.future_times import MongoFutureTimes
    from outbox_core.operations.health.store.write_probe import MongoWriteProbe
    from outbox_core.operations.limits.store.changes import MongoLimitAdmin
    from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
    from outbox_core.operations.metrics.store.metrics import MongoMetricsStore
    from outbox_core.operations.tasks.store.search import MongoSearch
    from outbox_core.operations.tasks.store.workflows import MongoWorkflows
    from outbox_core.store import TenantStore
    from outbox_core.subscriptions.store.declarations import MongoDeclarations
    from outbox_core.subscriptions.store.group import MongoGroup
    from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions, SubscriptionHistory
    from outbox_core.tasks.output.store.pages import MongoOutput
    from outbox_core.tasks.periodic.store import MongoTaskSchedules
    from outbox_core.tasks.store.results import MongoResults
    from outbox_core.tasks.store.unreached import MongoUnreached

_CACHED_HANDLES = 1_024
"""Each handle builds about twenty driver objects."""


class MongoStore:
    """All tenants of one database.

    The Store over a database handle from `client.connect`.
    """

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
        self.transactions = TransactionsWithRelays(database, limits, callers or CallersSessions(database, clock))
        self.workers = MongoWorkers(database, clock)
        self.parameters = KnownParameters(self.workers, clock)
        self.limiters = MongoLimiters(database)
        self.surveys = MongoSurveys(database)
        self.lines = MongoLines(database)
        self._handle = lru_cache(maxsize=_CACHED_HANDLES)(self._new_handle)
        self._writer = lru_cache(maxsize=_CACHED_HANDLES)(self._new_writer)

    def writer(self, tenant_ids: Sequence[str]) -> MongoEffectStore:
        """Return what stores these tenants' calls. Raises InvalidInputError for an invalid id. No I/O.

        Unlike `tenant` and `group`, it loads no feature's store, which a process that only sends tasks does not need.
        """
        valid = [require_id(tenant_id, "tenant") for tenant_id in tenant_ids]
        return self._writer(*valid) if len(valid) == 1 else self._new_writer(*valid)

    def _new_writer(self, tenant_id: str, *others: str) -> MongoEffectStore:
        return MongoEffectStore(self.database, tenant_id, self._limits, self._clock, self._entropy, others)

    def tenant(self, tenant_id: str) -> TenantStore:
        """Return a tenant's handle. Raises InvalidInputError for an invalid id. No I/O."""
        return self._handle(require_id(tenant_id, "tenant"))

    def _new_handle(self, tenant_id: str) -> TenantStore:
        from outbox_core.boards.store.boards import MongoBoards, MongoCards
        from outbox_core.engine.store.audit import MongoAuditLog
        from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
        from outbox_core.events.store.staged import MongoStagedEvents
        from outbox_core.observers.store.consumers import MongoConsumers
        from outbox_core.observers.store.stream import MongoLifecycleStream
        from outbox_core.operations.erasing.store.mongo import MongoTenantData
        from outbox_core.operations.events.store.erasing import MongoEventData
        from outbox_core.operations.tasks.store.moving import MongoTenantTasks
        from outbox_core.store import TenantStore
        from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
        from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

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
            consumers=MongoConsumers(database, tenant_id, self._limits, self._clock, self._entropy, self.transactions),
            audit=MongoAuditLog(database, tenant_id),
            event_data=MongoEventData(database, tenant_id),
            task_data=MongoTenantTasks(database, tenant_id),
            tenant_data=MongoTenantData(database, tenant_id),
            transactions=self.transactions,
        )

    def group(self, tenant_ids: Sequence[str]) -> MongoGroup:
        """Return a handle for several tenants. Raises InvalidInputError for an invalid id. No I/O."""
        from outbox_core.subscriptions.store.group import MongoGroup

        valid = [require_id(tenant_id, "tenant") for tenant_id in tenant_ids]
        return MongoGroup(self.database, valid, self._limits, self._clock, self._entropy, self.pauses)

    @cached_property
    def _history(self) -> SubscriptionHistory:
        from outbox_core.subscriptions.store.subscriptions import SubscriptionHistory

        return SubscriptionHistory(self.database, self._clock)

    @cached_property
    def search(self) -> MongoSearch:
        """Lookups across tenants."""
        from outbox_core.operations.tasks.store.search import MongoSearch

        return MongoSearch(self.database, self.parameters)

    @cached_property
    def events(self) -> MongoEventSearch:
        """Reads of the events of all tenants, and of their work."""
        from outbox_core.operations.events.store.search import MongoEventSearch

        return MongoEventSearch(self.database)

    @cached_property
    def results(self) -> MongoResults:
        """The storage of the result backend."""
        from outbox_core.tasks.store.results import MongoResults

        return MongoResults(self.database)

    @cached_property
    def unreached(self) -> MongoUnreached:
        """The tasks that canvases will call later, and their revocations."""
        from outbox_core.tasks.store.unreached import MongoUnreached

        return MongoUnreached(self.database)

    @cached_property
    def output(self) -> MongoOutput:
        """The output of all tenants' tasks."""
        from outbox_core.tasks.output.store.pages import MongoOutput

        return MongoOutput(self.database)

    @cached_property
    def output_flusher(self) -> Flusher:
        """Stores the output that this process writes."""
        return Flusher(self.output)

    @cached_property
    def output_poller(self) -> OutputPoller:
        """Reads the output that this process waits for."""
        return OutputPoller(self.output)

    @cached_property
    def event_feed(self) -> MongoEventFeed:
        """The reads of the processes that follow events."""
        from outbox_core.events.store.feed import MongoEventFeed

        return MongoEventFeed(self.database)

    @cached_property
    def workflows(self) -> MongoWorkflows:
        """Reads of related tasks and chords."""
        from outbox_core.operations.tasks.store.workflows import MongoWorkflows

        return MongoWorkflows(self.database)

    @cached_property
    def schedules(self) -> MongoSchedules:
        """The cron schedules of all tenants."""
        from outbox_core.events.store.schedules import MongoSchedules

        return MongoSchedules(self.database)

    @cached_property
    def task_schedules(self) -> MongoTaskSchedules:
        """The schedules of tasks, of all tenants."""
        from outbox_core.tasks.periodic.store import MongoTaskSchedules

        return MongoTaskSchedules(self.database)

    @cached_property
    def declarations(self) -> MongoDeclarations:
        """The subscriptions that tasks declare for all tenants."""
        from outbox_core.subscriptions.store.declarations import MongoDeclarations

        return MongoDeclarations(self.database)

    @cached_property
    def maintenance(self) -> MongoMaintenance:
        """Operations that span tenants."""
        from outbox_core.engine.store.maintenance import MongoMaintenance

        return MongoMaintenance(self.database, self._limits)

    @cached_property
    def limit_admin(self) -> MongoLimitAdmin:
        """The reads and writes of the operators of limits."""
        from outbox_core.operations.limits.store.changes import MongoLimitAdmin

        return MongoLimitAdmin(self.database)

    @cached_property
    def limited_calls(self) -> MongoLimitedCalls:
        """The calls that wait for limits, as operators see them."""
        from outbox_core.operations.limits.store.waiting import MongoLimitedCalls

        return MongoLimitedCalls(self.database)

    @cached_property
    def future_times(self) -> MongoFutureTimes:
        """The times that were stored before the server's clock went back."""
        from outbox_core.operations.health.store.future_times import MongoFutureTimes

        return MongoFutureTimes(self.database)

    @cached_property
    def write_probe(self) -> MongoWriteProbe:
        """Tells operators whether the database takes writes."""
        from outbox_core.operations.health.store.write_probe import MongoWriteProbe

        return MongoWriteProbe(self.database, self._limits, self._clock)

    @cached_property
    def metrics(self) -> MongoMetricsStore:
        """Deployment-wide metrics."""
        from outbox_core.operations.metrics.store.metrics import MongoMetricsStore

        return MongoMetricsStore(self.database)

    @cached_property
    def pauses(self) -> MongoPauses:
        """The pauses of all tenants."""
        from outbox_core.events.store.pauses import MongoPauses

        return MongoPauses(self.database, self._limits, self._clock, self._entropy, self.transactions)

    @cached_property
    def all_tenants(self) -> MongoSubscriptions:
        """The subscriptions under the tenant ALL_TENANTS. Change the declared ones only through `declarations`."""
        from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

        return MongoSubscriptions(self.database, ALL_TENANTS, self._history, self.pauses)


@cache
def import_all_parts() -> None:
    """Import every module of the MongoDB store.

    A later import could be interrupted by a time limit, or load the code of a newer release. Forked processes inherit
    the cache, so they do not list the folder again.
    """
    for package in map(import_module, (__package__, "outbox_core.engine.mongo")):
        for module in walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)


def _free_locks() -> None:
    """Replace the locks that `cached_property` has in Python 3.11, because a thread of the parent may have held one."""
    for member in vars(MongoStore).values():
        if isinstance(member, cached_property) and hasattr(member, "lock"):
            member.lock = threading.RLock()


# A child that is forked while another thread imports a part would wait for that thread for ever.
os.register_at_fork(before=import_all_parts, after_in_child=_free_locks)


def driver_database(store: MongoStore) -> Database[dict[str, Any]]:
    """Return the driver's database, for the commands that administer or check MongoDB itself."""
    if not isinstance(store, MongoStore):
        raise InvariantError(f"{type(store).__name__} has no MongoDB database")
    return store.database
