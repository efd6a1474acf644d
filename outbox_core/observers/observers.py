"""Observers, the callables that receive a consumer's events, and their arguments."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Literal

from outbox_core.common.ids import require_id
from outbox_core.errors import ObserverActedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime, timedelta

    from outbox_core.boards.model import Card
    from outbox_core.common.limits import Limits
    from outbox_core.observers.consumers import Start
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.subscriptions.bots import BotTransaction


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """One delivery of an event. The change has already happened, and the observer must not repeat it.

    A plain observer may receive an event twice; deduplicate by `event.event_id` and `event.deleted_at`. `own` is
    true if this process wrote the event. `attempt` counts from 1. `replayed` is true for an operator's retry.
    `transaction` is set only for a transactional observer: writes through it commit with the cursor, so they happen
    exactly once.
    """

    event: LifecycleEvent
    consumer_id: str
    own: bool
    attempt: int
    replayed: bool = False
    observed: Literal[True] = True
    transaction: BotTransaction | None = None

    @property
    def tenant(self) -> str:
        """The tenant."""
        return self.event.tenant_id

    @property
    def event_id(self) -> str:
        """The event's id."""
        return self.event.event_id

    @property
    def deleted_at(self) -> datetime:
        """The deletion time, which together with the record's id identifies the deletion."""
        return self.event.deleted_at

    @property
    def writer_process_id(self) -> str:
        """The process that made the change."""
        return self.event.writer_process_id


@dataclass(frozen=True, slots=True, kw_only=True)
class Reconciliation:
    """The data from which an observer rebuilds its state if the stream cannot supply missed events.

    `cards` yields all of the tenant's live records in id order, including archived ones; any other cached record has
    been deleted. Events committed meanwhile are delivered afterwards. `why` describes what was missed.
    """

    tenant: str
    consumer_id: str
    why: str
    cards: Iterator[Card]

    @property
    def ids(self) -> Iterator[str]:
        """The ids of the records that are not deleted. Reading them consumes `cards`."""
        return (card.card_id for card in self.cards)


@dataclass(frozen=True, slots=True, kw_only=True)
class Observer:
    """A consumer's registered observer. It returns nothing, and any exception fails the attempt.

    A `transactional` observer writes only through `observation.transaction` and processes each event exactly once. An
    `idempotent` one tolerates redelivery, so events are acknowledged in batches. Without `reconcile`, a consumer that
    must reconcile stops and waits for an operator. A `time_limit` of None uses the deployment's default.
    """

    consumer_id: str
    function: Callable[[Observation], Any]
    start: Start
    reconcile: Callable[[Reconciliation], Any] | None = None
    transactional: bool = False
    idempotent: bool = False
    time_limit: timedelta | None = None
    all_tenants: bool = False

    def __post_init__(self) -> None:
        require_id(self.consumer_id, "consumer id")

    def limit(self, limits: Limits) -> timedelta:
        """Return how long one call may take."""
        ceiling = limits.transactional_time_limit if self.transactional else limits.max_time_limit
        return min(self.time_limit or limits.effect_time_limit, ceiling)


_observing: ContextVar[str] = ContextVar("outbox_observing", default="")


@contextmanager
def observing(consumer_id: str) -> Iterator[None]:
    """Mark the block as observer code, in which writer-only operations raise."""
    token = _observing.set(consumer_id)
    try:
        yield
    finally:
        _observing.reset(token)


def forbid_in_observer(what: str) -> None:
    """Raise ObserverActedError inside an observer: only the writer may delete, restore, audit or notify (L08).

    The check covers the observer's thread, but not threads that it starts.
    """
    if consumer_id := _observing.get():
        raise ObserverActedError(
            f"observer {consumer_id!r} may not {what}: only the process that made the change does that"
        )
