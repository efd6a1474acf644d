"""MongoDB as a `LifecycleDatabase`, in which consumers observe the deletions of cards."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.boards.store.boards import MongoCards
from outbox_core.observers.events import superseded
from outbox_core.observers.store.consumers import MongoConsumers
from outbox_core.observers.store.maintenance import MongoLifecycleMaintenance
from outbox_core.observers.store.protocols import MongoLifecycle
from outbox_core.observers.store.stream import MongoLifecycleStream

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.observers.cards import Card
    from outbox_core.observers.events import LifecycleEvent


@dataclass(frozen=True, slots=True)
class CardEntities:
    """Implements `Entities` for cards."""

    cards: MongoCards

    def superseded(self, events: Sequence[LifecycleEvent], transaction: Transaction | None = None) -> set[int]:
        """Return the sequence numbers of the deletions that are no longer in effect."""
        deletions = self.cards.deletions({event.task_id for event in events}, transaction)
        return {event.sequence for event in events if superseded(event, deletions.get(event.task_id))}

    def is_live(self, entity_id: str) -> bool:
        """Return whether a card exists and is not deleted."""
        return entity_id in self.cards.standing({entity_id})

    def live(self) -> Iterator[Card]:
        """Yield the cards that are not deleted, in id order."""
        after = ""
        while page := self.cards.live(after=after):
            yield from page
            after = page[-1].card_id


def observed_cards(tenant: Tenant) -> MongoLifecycle:
    """Return a tenant's handle as its consumers see it."""
    entities = CardEntities(tenant.part(MongoCards))
    stream, consumers = tenant.part(MongoLifecycleStream), tenant.part(MongoConsumers)
    return MongoLifecycle(tenant, tenant.tenant_id, stream, consumers, entities, tenant.transactions)


class ObservedCards:
    """Implements `LifecycleDatabase`."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.maintenance = store.part(MongoLifecycleMaintenance)

    def tenant(self, tenant_id: str) -> MongoLifecycle:
        """Return a tenant's handle."""
        return observed_cards(self.store.tenant(tenant_id))
