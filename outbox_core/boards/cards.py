"""Create, move, label, archive, restore and delete cards."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.boards.changes import CardChanged, CardEventDraft, change_card, deletion_time, require_live_card
from outbox_core.boards.model import Card, with_labels
from outbox_core.boards.structure import enter_column, require_column_of
from outbox_core.boards.validation import require_column, require_labels
from outbox_core.common.ids import fitting_id
from outbox_core.effects.model import WATCHDOG
from outbox_core.errors import BoardNotFoundError, CardNotFoundError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from outbox_core.boards.validation import CardDraft, Cause
    from outbox_core.common.transactions import Transaction
    from outbox_core.runtime import Runtime
    from outbox_core.store import TenantStore


def create_card(store: TenantStore, runtime: Runtime, draft: CardDraft, cause: Cause) -> CardChanged:
    """Create a card and append `created`.

    Idempotent per event id, even if the draft has no card id. Raises InvalidInputError if the card exists, deleted or
    not, and BoardNotFoundError if the board or column does not exist.
    """
    cause_with_id = replace(cause, event_id=cause.event_id or runtime.entropy.token())
    card_id = draft.card_id or fitting_id(cause_with_id.event_id)

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        if card is not None:
            raise InvalidInputError(f"card {card_id!r} already exists{'; it is deleted' if card.gone else ''}")
        board = store.boards.get(draft.board_id, transaction)
        created = Card(
            tenant_id=store.tenant_id,
            card_id=card_id,
            board=draft.board_id,
            state=enter_column(store, board, draft.column, transaction),
            title=draft.title,
            body=draft.body,
            labels=with_labels((), draft.labels, ()),
            assignee=draft.assignee,
            link=draft.link,
            author=cause.author,
        )
        return created, (CardEventDraft(action="created"),)

    return change_card(store, runtime, card_id, cause_with_id, decide)


def move_card(
    store: TenantStore, runtime: Runtime, card_id: str, column: str, cause: Cause, *, watchdog: bool = False
) -> CardChanged:
    """Move a card and append `moved`. Does nothing if the card is already in the column.

    `watchdog` marks an automated move, which launches no bots but is still projected (E18). Raises CardNotFoundError,
    BoardNotFoundError for an unknown column, and InvalidInputError for an archived card.
    """
    require_column(column)
    if watchdog and cause.reason:
        raise InvalidInputError("a watchdog move sets its own reason; omit reason")

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        current = require_live_card(card, card_id)
        if current.archived_at is not None:
            raise InvalidInputError(f"card {card_id!r} is archived; restore it first")
        if not current.board:
            raise InvalidInputError(f"card {card_id!r} is not on a board, so it cannot be moved")
        board = store.boards.get(current.board, transaction)
        if current.state == column:
            require_column_of(board, column)
            return current, ()
        entered = enter_column(store, board, column, transaction)
        return replace(current, state=entered), (CardEventDraft(action="moved", reason=WATCHDOG if watchdog else ""),)

    return change_card(store, runtime, card_id, cause, decide)


def label_card(
    store: TenantStore,
    runtime: Runtime,
    card_id: str,
    cause: Cause,
    *,
    add: Iterable[str] = (),
    remove: Iterable[str] = (),
) -> CardChanged:
    """Apply only the given label additions and removals, so that concurrent edits converge.

    Appends one `labeled` event for the additions and one `unlabeled` for the removals, both with the final labels. An
    existing label (ignoring case) is not added again. Raises CardNotFoundError, or InvalidInputError if a label is both
    added and removed or the card would have too many.
    """
    added, removed = require_labels(add), require_labels(remove)
    require_labels((*added, *removed), needed=True)
    both = _folded(added) & _folded(removed)
    if both:
        raise InvalidInputError(f"label {min(both)!r} is both added and removed; choose one")

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        del transaction
        current = require_live_card(card, card_id)
        labels = with_labels(current.labels, added, removed)
        require_labels(labels)
        new = [label for label in labels if label not in current.labels]
        old = [label for label in current.labels if label not in labels]
        drafts = (
            *([CardEventDraft(action="labeled", data={"labels_added": new})] if new else []),
            *([CardEventDraft(action="unlabeled", data={"labels_removed": old})] if old else []),
        )
        return replace(current, labels=labels), drafts

    return change_card(store, runtime, card_id, cause, decide)


def _folded(labels: Iterable[str]) -> frozenset[str]:
    return frozenset(label.casefold() for label in labels)


def archive_card(store: TenantStore, runtime: Runtime, card_id: str, cause: Cause) -> CardChanged:
    """Archive a card and append `archived`. Idempotent. Raises CardNotFoundError."""

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        del transaction
        current = require_live_card(card, card_id)
        if current.archived_at is not None:
            return current, ()
        return replace(current, archived_at=store.log.head().now), (CardEventDraft(action="archived"),)

    return change_card(store, runtime, card_id, cause, decide)


def restore_card(store: TenantStore, runtime: Runtime, card_id: str, cause: Cause) -> CardChanged:
    """Restore a deleted or archived card and append `restored`. Undoing a deletion also writes a lifecycle event.

    An active card is unchanged. A card whose column no longer exists returns to the board's first column. Raises
    CardNotFoundError if the card never existed, and ObserverActedError inside an observer.
    """

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        if card is None:
            raise CardNotFoundError(f"there is no card {card_id!r}")
        if not card.gone and card.archived_at is None:
            return card, ()
        state = _column_of(store, card, transaction) if card.gone else card.state
        restored = replace(card, state=state, archived_at=None, deleted_at=None, last_deleted_at=_last_deletion(card))
        return restored, (CardEventDraft(action="restored"),)

    return change_card(store, runtime, card_id, cause, decide)


def _column_of(store: TenantStore, card: Card, transaction: Transaction) -> str:
    """Return the column to restore a card to. Renaming or removing a column does not move deleted cards."""
    try:
        board = store.boards.get(card.board, transaction)
    except BoardNotFoundError:
        return card.state
    if not board.columns:
        return card.state
    return enter_column(store, board, card.state if card.state in board.columns else "", transaction)


def _last_deletion(card: Card) -> datetime | None:
    """Return the latest deletion time. External deletions do not set `last_deleted_at`."""
    times = [instant for instant in (card.deleted_at, card.last_deleted_at) if instant is not None]
    return max(times, default=None)


def delete_card(store: TenantStore, runtime: Runtime, card_id: str, cause: Cause) -> CardChanged:
    """Atomically mark a card deleted and write its `deleted` event, audit record and lifecycle event (L01).

    The event carries the card's last state. Archived cards can be deleted too. `deleted_at` is server time and strictly
    increases across deletions of a card. Repeated calls write nothing and return the same `deleted_at`. Raises
    CardNotFoundError if the card never existed, and ObserverActedError inside an observer (L08).
    """

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        del transaction
        if card is None:
            raise CardNotFoundError(f"there is no card {card_id!r}")
        if card.gone:
            return card, ()
        deleted_at = deletion_time(card, store.log.head().now)
        return replace(card, deleted_at=deleted_at, last_deleted_at=deleted_at), (CardEventDraft(action="deleted"),)

    return change_card(store, runtime, card_id, cause, decide)
