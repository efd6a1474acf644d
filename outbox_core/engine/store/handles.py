"""The protocols through which the engine reaches a database: for all tenants, for one tenant or for several."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import OwnTransactions
    from outbox_core.engine.limits.store.limiters_mongo import MongoLimiters
    from outbox_core.engine.limits.store.lines_mongo import MongoLines
    from outbox_core.engine.limits.store.survey_mongo import MongoSurveys
    from outbox_core.engine.pauses.scopes import PauseReads, Scope
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.leases import MongoLeases
    from outbox_core.engine.store.workers import MongoWorkers


class EngineTenant(Protocol):
    """A handle for one tenant. It never reads or changes another tenant's data."""

    @property
    def tenant_id(self) -> str:
        """The tenant's id."""

    @property
    def effects(self) -> MongoEffectStore:
        """The tenant's effects."""

    @property
    def transactions(self) -> OwnTransactions:
        """The object that begins transactions in the tenant's database."""

    def pauses(self) -> frozenset[Scope]:
        """Read the active pauses that apply to the tenant's work. May raise TransientError."""


EngineTenants: TypeAlias = "Callable[[str], EngineTenant]"
"""A function that returns the handle for a tenant id."""


class EngineGroup(Protocol):
    """A handle for several tenants, so that their work shares commands."""

    @property
    def effects(self) -> MongoEffectStore:
        """The effects of these tenants."""

    def pauses(self) -> Mapping[str, frozenset[Scope]]:
        """Read each tenant's active pauses, with one command. May raise TransientError."""


class EngineMaintenance(Protocol):
    """The operations that span tenants."""

    @property
    def leases(self) -> MongoLeases:
        """The leases of all tenants' effects."""

    def estimated_now(self) -> datetime:
        """Return the server time, up to one round trip early. It usually needs no command."""


class EngineStore(Protocol):
    """A handle for all tenants of one database."""

    @property
    def maintenance(self) -> EngineMaintenance:
        """The operations that span tenants."""

    @property
    def pauses(self) -> PauseReads:
        """The pauses of all tenants."""

    @property
    def limiters(self) -> MongoLimiters:
        """The stored state of concurrency and rate limits."""

    @property
    def surveys(self) -> MongoSurveys:
        """The reads of claims under limits."""

    @property
    def lines(self) -> MongoLines:
        """The lines of the calls that wait for full keys."""

    @property
    def workers(self) -> MongoWorkers:
        """The reports that workers store about themselves."""

    def tenant(self, tenant_id: str) -> EngineTenant:
        """Return a tenant's handle. Raises InvalidInputError for an invalid id. No I/O."""

    def group(self, tenant_ids: Sequence[str]) -> EngineGroup:
        """Return a handle for several tenants. Raises InvalidInputError for an invalid id. No I/O."""
