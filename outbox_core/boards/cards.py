"""Put a new card on a board."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.boards.changes import CardChanged, CardEventDraft, change_card, deletion_time, require_standing
from outbox_core.boards.structure import enter_column, require_column_of
from outbox_core.boards.validation import require_column, require_labels
from outbox_core.domain.board import Card, with_labels
from outbox_core.domain.errors import BoardNotFoundError, CardNotFoundError, InvalidInputError
from outbox_core.domain.event import WATCHDOG
from outbox_core.domain.identity import fitting_id

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from outbox_core.boards.validation import CardDraft, Cause
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore
    from outbox_core.ports.transactions import Transaction


def create_card(store: TenantStore, runtime: Runtime, draft: CardDraft, cause: Cause) -> CardChanged:
    """Make the card, and append `created`.

    The same event id again makes no second card, also where the draft names no card id. Raises InvalidInputError where
    the card exists, deleted or not, and BoardNotFoundError where there is no such board or column.
    """
    named = replace(cause, event_id=cause.event_id or runtime.entropy.token())
    card_id = draft.card_id or fitting_id(named.event_id)

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        if card is not None:
            raise InvalidInputError(f"there is a card {card_id!r} already{'; it is deleted' if card.gone else ''}")
        board = store.boards.get(draft.board_id, transaction)
        made = Card(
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
        return made, (CardEventDraft(action="created"),)

    return change_card(store, runtime, card_id, named, decide)


def move_card(
    store: TenantStore, runtime: Runtime, card_id: str, column: str, cause: Cause, *, watchdog: bool = False
) -> CardChanged:
    """Move the card, and append `moved`; a card that stands there already is left, and nothing is appended.

    `watchdog` says that an automation moves it, by its own clock or rule: that launches nothing, and a bound board is
    still told (E18). Raises CardNotFoundError, BoardNotFoundError where the board has no such column, and
    InvalidInputError for an archived card.
    """
    require_column(column)
    if watchdog and cause.reason:
        raise InvalidInputError("a watchdog gives no reason of its own")

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        standing = require_standing(card, card_id)
        if standing.archived_at is not None:
            raise InvalidInputError(f"card {card_id!r} is archived; restore it first")
        if not standing.board:
            raise InvalidInputError(f"card {card_id!r} stands on no board, so it cannot be moved on one")
        board = store.boards.get(standing.board, transaction)
        if standing.state == column:
            require_column_of(board, column)
            return standing, ()
        entered = enter_column(store, board, column, transaction)
        return replace(standing, state=entered), (CardEventDraft(action="moved", reason=WATCHDOG if watchdog else ""),)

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
    """Change the labels by what is added and removed alone, so that concurrent edits converge.

    Appends one `labeled` with all that was added and one `unlabeled` with all that was removed, each with the labels as
    they are after both; a label that the card carries, compared with its case folded, is not added again. Raises
    CardNotFoundError, and InvalidInputError where a label is both added and removed, or the card would carry too many.
    """
    added, removed = require_labels(add), require_labels(remove)
    require_labels((*added, *removed), needed=True)
    both = _folded(added) & _folded(removed)
    if both:
        raise InvalidInputError(f"label {min(both)!r} is both added and removed; choose one")

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        del transaction
        standing = require_standing(card, card_id)
        labels = with_labels(standing.labels, added, removed)
        require_labels(labels)
        new = [label for label in labels if label not in standing.labels]
        old = [label for label in standing.labels if label not in labels]
        tellings = (
            *([CardEventDraft(action="labeled", data={"labels_added": new})] if new else []),
            *([CardEventDraft(action="unlabeled", data={"labels_removed": old})] if old else []),
        )
        return replace(standing, labels=labels), tellings

    return change_card(store, runtime, card_id, cause, decide)


def _folded(labels: Iterable[str]) -> frozenset[str]:
    return frozenset(label.casefold() for label in labels)


def archive_card(store: TenantStore, runtime: Runtime, card_id: str, cause: Cause) -> CardChanged:
    """Archive the card, and append `archived`; an archived one is left as it is. Raises CardNotFoundError."""

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        del transaction
        standing = require_standing(card, card_id)
        if standing.archived_at is not None:
            return standing, ()
        return replace(standing, archived_at=store.log.head().now), (CardEventDraft(action="archived"),)

    return change_card(store, runtime, card_id, cause, decide)


def restore_card(store: TenantStore, runtime: Runtime, card_id: str, cause: Cause) -> CardChanged:
    """Undo deletion and archiving alike, and append `restored`; the lifecycle stream is told of an undone deletion.

    A card that is neither is left as it is; one whose column has gone meanwhile comes back in its board's first one.
    Raises CardNotFoundError where there never was such a card, and ObserverActedError inside an observer.
    """

    def decide(card: Card | None, transaction: Transaction) -> tuple[Card, tuple[CardEventDraft, ...]]:
        if card is None:
            raise CardNotFoundError(f"there is no card {card_id!r}")
        if not card.gone and card.archived_at is None:
            return card, ()
        state = _column_of(store, card, transaction) if card.gone else card.state
        back = replace(card, state=state, archived_at=None, deleted_at=None, last_deleted_at=_last_deletion(card))
        return back, (CardEventDraft(action="restored"),)

    return change_card(store, runtime, card_id, cause, decide)


def _column_of(store: TenantStore, card: Card, transaction: Transaction) -> str:
    """Return where the card comes back to. Columns do not take deleted cards along when they are renamed or removed."""
    try:
        board = store.boards.get(card.board, transaction)
    except BoardNotFoundError:
        return card.state
    if not board.columns:
        return card.state
    return enter_column(store, board, card.state if card.state in board.columns else "", transaction)


def _last_deletion(card: Card) -> datetime | None:
    """A deletion that came from outside has left no `last_deleted_at`."""
    known = [instant for instant in (card.deleted_at, card.last_deleted_at) if instant is not None]
    return max(known, default=None)


def delete_card(store: TenantStore, runtime: Runtime, card_id: str, cause: Cause) -> CardChanged:
    """Mark the card deleted, append `deleted` with the card as it was, audit it, and tell the lifecycle stream (L01).

    All of it commits together, or nothing does. An archived card may be deleted too. `deleted_at` is the server's
    time, and always later than the card's last one, so that two deletions of a card never share it. A repeat writes
    nothing, and returns the card with the same `deleted_at`. Raises CardNotFoundError where there never was such a
    card, and ObserverActedError inside an observer (L08).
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
