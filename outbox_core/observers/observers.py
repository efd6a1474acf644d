"""Observers, the callables that receive a consumer's events, and their arguments."""

from __future__ import annotations

import os
import socket
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Literal

from outbox_core.common.handlers import Function, Registry, Wording, require_callable, time_limit_of
from outbox_core.common.ids import require_id
from outbox_core.common.user_code import require_synchronous
from outbox_core.errors import ConfigurationError, ObserverActedError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from datetime import datetime

    from outbox_core.common.limits import Duration, Limits
    from outbox_core.common.transactions import BotTransaction
    from outbox_core.observers.cards import Card
    from outbox_core.observers.consumers import Start
    from outbox_core.observers.events import LifecycleEvent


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

    @property
    def _wording(self) -> Wording:
        return Wording(self.consumer_id, "observer", "the observation", "two observers are registered for consumer")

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


observers = Registry[Observer]()


def observer(
    consumer_id: str,
    *,
    start: str,
    reconcile: Callable[[Reconciliation], Any] | None = None,
    transactional: bool = False,
    idempotent: bool = False,
    time_limit: Duration | None = None,
    all_tenants: bool = False,
) -> Callable[[Function], Function]:
    """Register a function that receives an `Observation` whenever a record is deleted or restored.

    ```python
    @observer("deletion-log", start="beginning", all_tenants=True)
    def log_deletion(observation):
        print(observation.tenant, observation.event.event_type)
    ```

    `consumer_id` names the consumer, which stores how far the function has got in the stream of these changes.

    `start` is where a new consumer begins: "beginning", or "latest", which requires `reconcile`. `reconcile` is called
    with a `Reconciliation` when the stream cannot supply the full history. With `all_tenants`, workers register the
    consumer for each tenant that has an event.

    A transactional observer writes only through `observation.transaction`, and processes each event exactly once. Other
    observers may receive one event twice, or a whole batch if `idempotent` is set. Raises ConfigurationError if the id
    is taken or looks unstable across restarts, or if the function is unsuitable.
    """
    from outbox_core.observers.consumers import Start, require_consumer_id  # noqa: PLC0415 - senders do not need it

    def register(function: Function) -> Function:
        if start not in set(Start):
            raise ConfigurationError(f"observer {consumer_id!r}: start must be one of {', '.join(Start)}")
        handler = Observer(
            consumer_id=require_consumer_id(consumer_id, host=socket.gethostname(), process_id=os.getpid()),
            function=function,
            start=Start(start),
            reconcile=reconcile,
            transactional=transactional,
            idempotent=idempotent,
            all_tenants=all_tenants,
            time_limit=time_limit_of(f"observer {consumer_id!r}", time_limit),
        )
        if handler.start is Start.LATEST and reconcile is None:
            raise ConfigurationError(
                f'observer {consumer_id!r}: start="latest" needs reconcile= to load the initial state'
            )
        require_callable(handler)
        if reconcile is not None:
            require_synchronous(reconcile, f"observer {consumer_id!r}: reconcile", ConfigurationError)
        observers.add(handler)
        return function

    return register


def longest_limit(registered: Registry[Observer], limits: Limits) -> timedelta:
    """Return the longest time limit of any observer. Reconciliation uses MAX_TIME_LIMIT."""
    time_limits = (one.limit(limits) if one.reconcile is None else limits.max_time_limit for one in registered)
    return max(time_limits, default=timedelta(0))
