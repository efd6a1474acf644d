"""Ingest a GitHub delivery: update its card and append its event in one transaction."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from outbox_core.boards.changes import as_deleted, record_lifecycle, snapshot_after, stored_card
from outbox_core.boards.model import apply_change
from outbox_core.boards.store.boards import MongoCards
from outbox_core.engine.model.effect import Attributes, Snapshot
from outbox_core.events.model import NewEvent
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.transaction import write_with_event

if TYPE_CHECKING:
    from outbox_core.boards.model import CardChange
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.observers.cards import Card
    from outbox_core.sources.deliveries import Delivery
    from outbox_core.subscriptions.runtime import Runtime


@dataclass(frozen=True, slots=True)
class Ingested:
    """The id and sequence number of a delivery's event.

    `fresh` is False if the event already existed, after a redelivery or an attempt whose response was lost.
    """

    event_id: str
    seq: int
    fresh: bool


def ingest_delivery(store: Tenant, runtime: Runtime, delivery: Delivery) -> Ingested:
    """Apply a delivery to its card and append an event with a snapshot of the updated card.

    A redelivery returns the original sequence number and changes nothing, so consumed labels stay removed. A
    delivery that only refers to a card takes its snapshot from the stored card, or from the payload if there is none.

    Retries an unavailable store for GAP_GRACE, because GitHub does not redeliver automatically, then raises
    TransientError; the call is safe to repeat. Raises EventTooLargeError or InvalidInputError with nothing written.
    """
    change = delivery.change

    def read(transaction: Transaction) -> Card | None:
        return stored_card(store, change.card_id, transaction) if change else _referenced_card(store, delivery)

    def write(transaction: OutboxTransaction, card: Card | None) -> None:
        if change is None:
            subject = card.card_id if card else delivery.subject
            transaction.append_event(_event(delivery, subject, _unchanged_snapshot(delivery, card)))
        else:
            after = _change(store, card, change, transaction.transaction)
            record_lifecycle(store, runtime, transaction, card, after, by=delivery.actor, why=delivery.action)
            transaction.append_event(_event(delivery, after.card_id, _changed_snapshot(delivery, change, card, after)))

    once = write_with_event(store, runtime, delivery.event_id, read, write)
    if once.duplicate_seq is not None:
        return Ingested(delivery.event_id, once.duplicate_seq, fresh=False)
    appended = once.published[delivery.event_id]
    return Ingested(delivery.event_id, appended.seq, fresh=not appended.duplicate)


def _referenced_card(store: Tenant, delivery: Delivery) -> Card | None:
    return (
        store.part(MongoCards).linked(delivery.card_link)
        if delivery.card_link
        else stored_card(store, delivery.subject)
    )


def _change(store: Tenant, card: Card | None, change: CardChange, transaction: Transaction) -> Card:
    """Apply the change, writing the card only if it differs."""
    after = apply_change(store.tenant_id, card, change)
    if after.gone and card is not None and not card.gone:
        # GitHub's timestamp cannot identify a deletion: two deletions may share it.
        after = as_deleted(after, store.part(MongoEventLog).head().now)
    return after if after == card else store.part(MongoCards).put(after, transaction)


def _changed_snapshot(delivery: Delivery, change: CardChange, before: Card | None, after: Card) -> Snapshot:
    """Snapshot the updated card, preferring the delivery's `from_state` if it reports a move."""
    snapshot = snapshot_after(before, after, delivery.actor)
    from_state = change.from_state if after.state == change.state != change.from_state else None
    return replace(snapshot, from_state=from_state) if from_state else snapshot


def _unchanged_snapshot(delivery: Delivery, card: Card | None) -> Snapshot:
    if card is None:
        return delivery.seen
    return Snapshot(
        state=card.state or delivery.seen.state,
        labels=card.labels,
        repo=card.repo or delivery.seen.repo,
        author=delivery.actor,
        board=card.board,
    )


def _event(delivery: Delivery, subject: str, snapshot: Snapshot) -> NewEvent:
    return NewEvent(
        event_id=delivery.event_id,
        attributes=Attributes(
            source=delivery.source,
            type=delivery.type,
            action=delivery.action,
            subject=subject,
            snapshot=snapshot,
        ),
        data=delivery.data,
        occurred_at=delivery.occurred_at,
    )
