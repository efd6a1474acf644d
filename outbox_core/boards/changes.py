"""Change one card and append the events that tell of it, in one transaction."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.domain.errors import CardNotFoundError, InvalidInputError
from outbox_core.domain.event import BOARD, Attributes, Event, NewEvent, Snapshot
from outbox_core.domain.identity import fitting_id
from outbox_core.domain.lifecycle_event import CARD_DELETED, CARD_RESTORED, LifecycleChange, LifecycleEvent, Standing
from outbox_core.domain.observer import forbid_in_observer
from outbox_core.events.transaction import run_once

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from datetime import datetime

    from outbox_core.boards.validation import Cause
    from outbox_core.domain.board import Card
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore
    from outbox_core.ports.transactions import Transaction

CARD_TYPE = "card"
"""The type of the events that tell of a change made here."""

_EXCERPT_CHARS = 2_000

_ONE = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class CardEventDraft:
    """One event of a change: what was done, why where a machine did it, and what else a bot may want to know."""

    action: str
    reason: str = ""
    data: Mapping[str, Any] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class CardChanged:
    """A card as it is now, and the numbers of the events that told of the change; none where nothing changed."""

    card: Card
    seqs: tuple[int, ...] = ()


def change_card(
    store: TenantStore,
    runtime: Runtime,
    card_id: str,
    cause: Cause,
    decide: Callable[[Card | None, Transaction], tuple[Card, tuple[CardEventDraft, ...]]],
) -> CardChanged:
    """Let `decide` say what becomes of the card (None: there is none), store that, and append its events.

    A change without an event is none, and writes nothing. The first event has the cause's event id; where the log has
    that already, nothing changes, and its number is returned (E46). Concurrent changes of one card run one after the
    other: `decide` may run more than once. Raises what `decide` raises, InvalidInputError where the id is another
    card's event's, and TransientError where the store did not answer for GAP_GRACE.
    """
    event_id = cause.event_id or runtime.entropy.token()
    recorder = LifecycleRecorder(store, runtime)

    def write(transaction: OutboxTransaction, before: Card | None) -> tuple[Card, list[str]]:
        recorder.forget()
        after, tellings = decide(before, transaction.transaction)
        if not tellings:
            return after, []
        stored = store.cards.put(after, transaction.transaction)
        recorder.see(transaction, before, stored, cause.author, cause.reason)
        ids = [event_id, *(fitting_id(f"{event_id}.{telling.action}") for telling in tellings[1:])]
        for one, telling in zip(ids, tellings, strict=True):
            told = card_event(one, cause, telling, before, stored)
            # Left out of the log, the first one would leave a change of which nothing tells.
            transaction.append_event(told, new=one == event_id)
        return stored, ids

    once = run_once(store, runtime, event_id, lambda transaction: stored_card(store, card_id, transaction), write)
    if once.made is not None:
        recorder.tell()
        card, ids = once.made
        return CardChanged(card, tuple(once.published[one].seq for one in ids))
    # The card is read again: the transaction may have begun before the one that appended the event.
    card_now = stored_card(store, card_id)
    if card_now is None or once.known is None or not _is_of_card(store, event_id, card_id):
        raise InvalidInputError(f"the event {event_id} is in the log, and not of card {card_id!r}; use another id")
    return CardChanged(card_now, (once.known,))


def _is_of_card(store: TenantStore, event_id: str, card_id: str) -> bool:
    found = store.log.get([event_id]).get(event_id)
    return isinstance(found, Event) and found.attributes.subject == card_id


def card_event(event_id: str, cause: Cause, telling: CardEventDraft, before: Card | None, after: Card) -> NewEvent:
    """Return the event that tells of a change made here."""
    told = {"title": after.title, "assignee": after.assignee, "link": after.link}
    if before is None:
        told["body"] = after.body[:_EXCERPT_CHARS]
    return NewEvent(
        event_id=event_id,
        attributes=Attributes(
            source=BOARD,
            type=CARD_TYPE,
            action=telling.action,
            subject=after.card_id,
            snapshot=snapshot_after(before, after, cause.author),
            reason=telling.reason or cause.reason,
            run_id=cause.run_id,
        ),
        data={**{name: text for name, text in told.items() if text}, **telling.data},
    )


def snapshot_after(before: Card | None, after: Card, actor: str) -> Snapshot:
    """Return the card after a change (E17); `author` is who acted, not who opened the card."""
    return Snapshot(
        state=after.state,
        from_state=before.state if before and before.state != after.state else "",
        labels=after.labels,
        repo=after.repo,
        author=actor,
        board=after.board,
    )


def stored_card(store: TenantStore, card_id: str, transaction: Transaction | None = None) -> Card | None:
    """Return the card, a deleted one too; None where there is none."""
    try:
        return store.cards.get(card_id, transaction)
    except CardNotFoundError:
        return None


def require_standing(card: Card | None, card_id: str) -> Card:
    """Return the card; raise CardNotFoundError where there is none, or it is deleted."""
    if card is None:
        raise CardNotFoundError(f"there is no card {card_id!r}")
    if card.gone:
        raise CardNotFoundError(f"card {card_id!r} is deleted; restore it first")
    return card


class LifecycleRecorder:
    """Sees every change of a card before it commits, and tells of what was recorded after it has.

    No flow that deletes or restores can leave it out: it finds out by the card before and after. Its writes are the
    transaction's last ones, since the counter makes every other deletion of the tenant wait (L01, L04).
    """

    def __init__(self, store: TenantStore, runtime: Runtime) -> None:
        self._store = store
        self._runtime = runtime
        self._recorded: list[LifecycleEvent] = []

    def forget(self) -> None:
        """Forget what a transaction recorded that was undone; to be called first where a body begins."""
        self._recorded.clear()

    def see(self, transaction: OutboxTransaction, before: Card | None, after: Card, by: str, why: str) -> None:
        """Record what became of the card when the transaction commits; raises ObserverActedError in an observer."""
        change = self._change(before, after)
        if change is None:
            return
        forbid_in_observer(f"write {change.event_type}")

        def record(open_: Transaction) -> None:
            event = self._store.stream.append(change, open_)
            self._store.audit.record(event, by, why, open_)
            self._recorded.append(event)

        transaction.at_last(record)

    def tell(self) -> None:
        """After the commit: this process's listeners, whoever is to be notified, and the consumers (L02, L17)."""
        for event in self._recorded:
            self._runtime.outlets.committed(event)
            self._runtime.hints.wake(event.tenant_id)

    def _change(self, before: Card | None, after: Card) -> LifecycleChange | None:
        """Return what the stream is to tell; a card that was never seen standing cannot be deleted."""
        if before is None or before.gone == after.gone:
            return None
        deleted, deleted_at = (CARD_DELETED, after.deleted_at) if after.gone else (CARD_RESTORED, before.deleted_at)
        if deleted_at is None:
            return None
        return LifecycleChange(
            event_type=deleted,
            task_id=after.card_id,
            deleted_at=deleted_at,
            prior_column=before.state,
            prior_status=_standing(before),
            writer_process_id=self._runtime.writer,
        )


def _standing(card: Card) -> Standing:
    if card.gone:
        return Standing.DELETED
    return Standing.ACTIVE if card.archived_at is None else Standing.ARCHIVED


def deletion_time(card: Card, now: datetime) -> datetime:
    """Return a deletion's identity: the server's time in whole milliseconds, later than the card's last one (L03)."""
    whole = now.replace(microsecond=now.microsecond // 1_000 * 1_000)
    last = card.last_deleted_at
    return whole if last is None else max(whole, last + _ONE)
