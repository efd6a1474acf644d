"""The store, its handles for one tenant or several, and its operations across tenants."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

from outbox_core.engine.model.states import State
from outbox_core.observers.store.protocols import CardEntities

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.boards.store.boards import MongoBoards, MongoCards
    from outbox_core.common.transactions import Transactions
    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.audit import MongoAuditLog
    from outbox_core.events.model import Event, LogEntry, Undecodable
    from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
    from outbox_core.events.store.model import Cursor
    from outbox_core.events.store.staged import MongoStagedEvents
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.observers.store.protocols import ConsumerStore, LifecycleStream
    from outbox_core.operations.erasing.store.mongo import MongoTenantData
    from outbox_core.operations.events.store.erasing import MongoEventData
    from outbox_core.operations.tasks.store.moving import MongoTenantTasks
    from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
    from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

    IdsByTenant = Mapping[str, Collection[str]]


MAX_SUBSCRIPTIONS = 50
"""A tenant with more enabled subscriptions would delay the others, so a group does not read it."""

FINISHED_AT = {State.FAILED: "updated_at", State.DONE: "done_at"}
"""Finished effects are listed by these fields, newest first. The others are listed by `not_before`, oldest first."""

OWNED = {"subscriptions": "trigger_subscriptions", "consumers": "lifecycle_consumer_cursors", "schedules": "schedules"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TenantStore:
    """An `EngineTenant` with the features' stores. They never read or change another tenant's data."""

    tenant_id: str
    log: MongoEventLog
    staged: MongoStagedEvents
    progress: MongoDrainProgress
    effects: MongoAdministeredEffects
    subscriptions: MongoSubscriptions
    boards: MongoBoards
    cards: MongoCards
    stream: LifecycleStream
    consumers: ConsumerStore
    audit: MongoAuditLog
    event_data: MongoEventData
    task_data: MongoTenantTasks
    tenant_data: MongoTenantData
    transactions: Transactions

    @property
    def entities(self) -> CardEntities:
        """The cards as consumers see them. With this, the handle is a LifecycleStore."""
        return CardEntities(self.cards)

    def pauses(self) -> frozenset[Scope]:
        """Read the active pauses that apply to the tenant's work."""
        return self.subscriptions.pauses()


Stores: TypeAlias = "Callable[[str], TenantStore]"
"""Returns a tenant's store. A run calls it only if it needs a transaction."""


@dataclass(frozen=True, slots=True)
class Undrained:
    """A tenant's cursor, the log entries after it and its enabled subscriptions, read in that order."""

    cursor: Cursor
    entries: Sequence[LogEntry]
    subscriptions: Sequence[Subscription]


class LaunchData(NamedTuple):
    """Some of a tenant's events and subscriptions, by id."""

    events: dict[str, Event | Undecodable]
    subscriptions: dict[str, Subscription | str]


class QueueDemand(NamedTuple):
    """One tenant's running and due effects in one stored queue."""

    queue: str
    tenant_id: str
    running: int
    """The number of busy processes."""
    due: int
    since: datetime
    """When the first effect became due."""
    charges: Charges = ()
    """The keys and costs of each of the effects, if they were read."""


class DueLine(NamedTuple):
    """The first call of a line that has been due `since` then; see `engine/limits/lines.py`."""

    call: StoredEffect
    since: datetime


class FirstEffect(NamedTuple):
    """The time of the first effect in a tenant's listing. Paused effects have a listing per subscription."""

    at: datetime
    tenant_id: str
    sub_id: str


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditRecord:
    """What was done, to what, by whom and why. `subject` is a card, or a consumer; `detail` holds ids and counts."""

    tenant_id: str
    audit_id: str
    code: str
    subject: str
    at: datetime
    by: str = ""
    why: str = ""
    detail: Mapping[str, str | int]
