"""The handles through which all code reaches MongoDB: for all tenants, for one tenant and for several.

All tenants share one database. A handle has the engine's queries as attributes. A feature asks it for the class that
has its own, as in `tenant.part(MongoCards)`, so the engine names no feature. A module that a sender loads imports that
class inside the function, because a process that only sends tasks must not pay for the features that it does not use.
"""

from __future__ import annotations

import os
from functools import cache, lru_cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypeAlias, TypeVar, cast

from outbox_core.common.ids import require_id
from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
from outbox_core.engine.limits.store.lines_mongo import MongoLines
from outbox_core.engine.limits.store.survey_mongo import MongoSurveys
from outbox_core.engine.mongo.relay_session import TransactionsWithRelays
from outbox_core.engine.mongo.sessions import CallersSessions
from outbox_core.engine.pauses.store.pauses_mongo import MongoPauseReads
from outbox_core.engine.store.effects import MongoEffectStore
from outbox_core.engine.store.maintenance import MongoMaintenance
from outbox_core.engine.store.workers import MongoWorkers
from outbox_core.engine.telemetry.meters import Meters

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from pymongo.database import Database

    from outbox_core.common.limits import Limits
    from outbox_core.common.system import Clock, Entropy
    from outbox_core.engine.pauses.scopes import Scope

_T = TypeVar("_T")

_CACHED_HANDLES = 1_024
"""The parts of one tenant's handle build up to about twenty driver objects."""
_CACHED_GROUPS = 16
"""A busy worker asks for the same few groups in every claim and every write of outcomes."""


class Handle:
    """Keeps one instance of each class of queries. Creating a handle or a part causes no I/O."""

    def __init__(self, database: Database[dict[str, Any]]) -> None:
        self.database = database
        self._parts: dict[object, object] = {}

    def part(self, kind: Callable[[Self], _T]) -> _T:
        """Return the result of `kind(self)`, which is kept from the first use."""
        return cast("_T", self._parts.get(kind) or self._parts.setdefault(kind, kind(self)))


class Store(Handle):
    """All tenants of a database from `client.connect`. An invalid tenant id raises InvalidInputError."""

    def __init__(
        self,
        database: Database[dict[str, Any]],
        limits: Limits,
        clock: Clock,
        entropy: Entropy,
        callers: CallersSessions | None = None,
    ) -> None:
        super().__init__(database)
        self.limits = limits
        self.clock = clock
        self.entropy = entropy
        self.meters = Meters()
        """Counts the calls that end without a claim. A process sets it before it takes a tenant's handle."""
        self.transactions = TransactionsWithRelays(database, limits, callers or CallersSessions(database, clock))
        self.maintenance = MongoMaintenance(database, limits)
        self.pauses = MongoPauseReads(database)
        self.workers = MongoWorkers(database, clock)
        self.limiters = MongoLimiters(database)
        self.surveys = MongoSurveys(database)
        self.lines = MongoLines(database)
        self._tenant = lru_cache(maxsize=_CACHED_HANDLES)(lambda tenant_id: Tenant(self, tenant_id))
        self._group = lru_cache(maxsize=_CACHED_GROUPS)(lambda *tenant_ids: Group(self, list(tenant_ids)))

    def tenant(self, tenant_id: str) -> Tenant:
        """Return a tenant's handle."""
        return self._tenant(require_id(tenant_id, "tenant"))

    def group(self, tenant_ids: Sequence[str]) -> Group:
        """Return a handle for several tenants."""
        return self._group(*(require_id(tenant_id, "tenant") for tenant_id in tenant_ids))

    def writer(self, tenant_ids: Sequence[str]) -> MongoEffectStore:
        """Return the effects of these tenants. For a single tenant, it builds nothing new."""
        return self.tenant(tenant_ids[0]).effects if len(tenant_ids) == 1 else self.group(tenant_ids).effects


class Tenant(Handle):
    """A handle for one tenant. Its parts never read or change another tenant's data."""

    def __init__(self, store: Store, tenant_id: str) -> None:
        super().__init__(store.database)
        self.store = store
        self.tenant_id = tenant_id
        self.tenant_ids: Sequence[str] = [tenant_id]
        self.transactions = store.transactions
        self.effects = MongoEffectStore(
            store.database, tenant_id, store.limits, store.clock, store.entropy, store.meters
        )

    def pauses(self) -> frozenset[Scope]:
        """Read the active pauses that apply to the tenant's work. May raise TransientError."""
        return self.store.pauses.of_tenant(self.tenant_id)


Stores: TypeAlias = "Callable[[str], Tenant]"
"""Returns a tenant's handle. A run calls it only if it needs a transaction."""


class Group(Handle):
    """A handle for the named tenants only, so that their work shares commands."""

    def __init__(self, store: Store, tenant_ids: Sequence[str]) -> None:
        super().__init__(store.database)
        self.store = store
        self.tenant_ids = tenant_ids
        first, *others = tenant_ids
        self.effects = MongoEffectStore(
            store.database, first, store.limits, store.clock, store.entropy, store.meters, others
        )

    def pauses(self) -> Mapping[str, frozenset[Scope]]:
        """Read each tenant's active pauses, with one command. May raise TransientError."""
        return self.store.pauses.by_tenant(self.tenant_ids)


@cache
def import_all_parts() -> None:
    """Import the schema, and every module in or named `store` that uses MongoDB. A worker calls this when it starts.

    A later import could be interrupted by a time limit, or load the code of a newer release. Forked processes inherit
    the cache, so they do not list the folders again.
    """
    root = Path(__file__).parents[2]
    left_out = {"cli", "django", "local", "postgres", "sql", "worker"}
    for path in sorted(root.rglob("*.py")):
        names = path.relative_to(root).with_suffix("").parts
        if {"store", "mongo", "schema"} & set(names) and not left_out & set(names):
            import_module(".".join((root.name, *names)).removesuffix(".__init__"))


# A child that is forked while another thread imports a part would wait for that thread for ever.
os.register_at_fork(before=import_all_parts)
