"""Change a card or a column, and write the board and lifecycle events in the same transaction."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from outbox_core.boards.store.boards import MongoBoards, MongoCards
from outbox_core.common.ids import fitting_id
from outbox_core.common.limits import MAX_COLUMN_CARDS, whole_milliseconds
from outbox_core.common.redaction import redact_text
from outbox_core.engine.model.effect import BOARD, Attributes, Snapshot
from outbox_core.errors import BoardNotFoundError, CardNotFoundError, InvalidInputError
from outbox_core.events.model import CARD_TYPE, Event, NewEvent
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.transaction import retry_transaction, write_with_event
from outbox_core.observers.events import CARD_DELETED, CARD_RESTORED, LifecycleChange, PriorStatus
from outbox_core.observers.observers import forbid_in_observer
from outbox_core.observers.store.stream import MongoLifecycleStream
from outbox_core.tasks.sending.joining import check_no_transaction

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.boards.model import Board
    from outbox_core.boards.validation import Cause
    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.observers.cards import Card
    from outbox_core.observers.runtime import ObserverRuntime


_T = TypeVar("_T")

_EXCERPT_CHARS = 2_000

_MILLISECOND = timedelta(milliseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class CardEventDraft:
    """One event of a card change: the action, the reason if automated, and extra data for bots."""

    action: str
    reason: str = ""
    data: Mapping[str, Any] = field(default_factory=dict)


Decision: TypeAlias = "tuple[Card, Sequence[CardEventDraft]]"
"""A card as it is to be stored, and the events that report the change."""


@dataclass(frozen=True, slots=True)
class CardChanged:
    """The current card and the sequence numbers of the change's events (empty if nothing changed)."""

    card: Card
    seqs: tuple[int, ...] = ()


def change_card(
    store: Tenant,
    runtime: ObserverRuntime,
    card_id: str,
    cause: Cause,
    decide: Callable[[Card | None, Transaction], Decision],
) -> CardChanged:
    """Call `decide` with the card (None if missing), store the result and append its events.

    Nothing is written if `decide` returns no events. The first event uses the cause's event id. If that id is already
    in the log, nothing changes and its sequence number is returned. Concurrent changes to a card are serialized,
    so `decide` may run more than once.

    Propagates errors from `decide`. Raises InvalidInputError if the event id belongs to another card, and
    TransientError if the store is unavailable for GAP_GRACE.
    """
    if cause.session is None:
        check_no_transaction(
            runtime, "boards", "to join a MongoDB transaction, pass session=", change="a card is changed"
        )
    event_id = cause.event_id or runtime.entropy.token()

    def write(transaction: OutboxTransaction, before: Card | None) -> tuple[Card, list[str]]:
        after, drafts = decide(before, transaction.transaction)
        if not drafts:
            return after, []
        stored = store.part(MongoCards).put(after, transaction.transaction)
        record_lifecycle(store, runtime, transaction, before, stored, by=cause.author, why=cause.reason)
        ids = [event_id, *(fitting_id(f"{event_id}.{draft.action}") for draft in drafts[1:])]
        for draft_id, draft in zip(ids, drafts, strict=True):
            event = _card_event(draft_id, cause, draft, before, stored)
            # The first event must be new: skipping it as a duplicate would commit a change without an event.
            transaction.append_event(event, new=draft_id == event_id)
        return stored, ids

    once = write_with_event(store, runtime, event_id, partial(stored_card, store, card_id), write, cause.session)
    if once.written is not None:
        card, ids = once.written
        return CardChanged(card, tuple(once.published[draft_id].seq for draft_id in ids))
    # The card is read again: the transaction may have begun before the one that appended the event.
    card_now = stored_card(store, card_id)
    if card_now is None or once.duplicate_seq is None or not _is_of_card(store, event_id, card_id):
        raise InvalidInputError(f"event {event_id} already exists but is not for card {card_id!r}; use another id")
    return CardChanged(card_now, (once.duplicate_seq,))


def _is_of_card(store: Tenant, event_id: str, card_id: str) -> bool:
    found = store.part(MongoEventLog).get([event_id]).get(event_id)
    return isinstance(found, Event) and found.attributes.subject == card_id


def _card_event(event_id: str, cause: Cause, draft: CardEventDraft, before: Card | None, after: Card) -> NewEvent:
    """Build the event for a card change."""
    fields = {"title": after.title, "assignee": after.assignee, "link": after.link}
    if before is None:
        fields["body"] = after.body[:_EXCERPT_CHARS]
    return NewEvent(
        event_id=event_id,
        attributes=Attributes(
            source=BOARD,
            type=CARD_TYPE,
            action=draft.action,
            subject=after.card_id,
            snapshot=snapshot_after(before, after, cause.author),
            reason=draft.reason or cause.reason,
            run_id=cause.run_id,
        ),
        data={**{name: text for name, text in fields.items() if text}, **draft.data},
    )


def snapshot_after(before: Card | None, after: Card, actor: str) -> Snapshot:
    """Return the card after a change; `author` is who acted, not who opened the card."""
    return Snapshot(
        state=after.state,
        from_state=before.state if before and before.state != after.state else "",
        labels=after.labels,
        repo=after.repo,
        author=actor,
        board=after.board,
    )


def stored_card(store: Tenant, card_id: str, transaction: Transaction | None = None) -> Card | None:
    """Return a card, even if it is deleted, or None if it does not exist."""
    try:
        return store.part(MongoCards).get(card_id, transaction)
    except CardNotFoundError:
        return None


def require_card(card: Card | None, tenant_id: str, card_id: str, *, deleted_too: bool = False) -> Card:
    """Return the card. Raises CardNotFoundError if it is missing, or deleted without `deleted_too`."""
    if card is None:
        raise CardNotFoundError(f"tenant {tenant_id} has no card {card_id!r}")
    if card.gone and not deleted_too:
        raise CardNotFoundError(f"card {card_id!r} is deleted; restore it first")
    return card


def record_lifecycle(
    store: Tenant,
    runtime: ObserverRuntime,
    transaction: OutboxTransaction,
    before: Card | None,
    after: Card,
    *,
    by: str,
    why: str,
) -> None:
    """Record any deletion or restore in the transaction. After the commit, notify listeners and wake consumers.

    It compares the card before and after every change, so no code path can bypass it. A card first seen as deleted has
    no such event. The writes come last in the transaction, because the stream counter blocks the tenant's other
    deletions. Raises ObserverActedError inside an observer.
    """
    if before is None or before.gone == after.gone:
        return
    deleted_at = after.deleted_at or before.deleted_at
    if deleted_at is None:
        return
    change = LifecycleChange(
        event_type=CARD_DELETED if after.gone else CARD_RESTORED,
        task_id=after.card_id,
        deleted_at=deleted_at,
        prior_column=before.state,
        prior_status=_status(before),
        writer_process_id=runtime.writer,
    )
    forbid_in_observer(f"write {change.event_type}")

    def write(opened: Transaction) -> None:
        event = store.part(MongoLifecycleStream).append(change, opened)
        store.part(MongoLifecycleStream).audit(event, by, redact_text(why), opened)
        transaction.on_commit(partial(runtime.listeners.committed, event))
        transaction.on_commit(partial(runtime.hints.wake, event.tenant_id))

    transaction.at_last(write)


def _status(card: Card) -> PriorStatus:
    if card.gone:
        return PriorStatus.DELETED
    return PriorStatus.ACTIVE if card.archived_at is None else PriorStatus.ARCHIVED


def as_deleted(card: Card, now: datetime) -> Card:
    """Mark a card deleted. The time identifies the deletion, so it is later than the card's previous one."""
    deleted_at = whole_milliseconds(now)
    if card.last_deleted_at is not None:
        deleted_at = max(deleted_at, card.last_deleted_at + _MILLISECOND)
    return replace(card, deleted_at=deleted_at, last_deleted_at=deleted_at)


@dataclass(frozen=True, slots=True)
class ColumnChanged:
    """The updated board and the count of cards moved."""

    board: Board
    cards: int


def change_columns(  # noqa: PLR0913 - the column, where its cards go, and why
    store: Tenant,
    runtime: ObserverRuntime,
    board_id: str,
    column: str,
    cause: Cause,
    decide: Callable[[Board], tuple[str, ...]],
    *,
    into: str,
    reason: str,
) -> ColumnChanged:
    """Give the board the columns that `decide` returns, and move the cards in `column` to `into`.

    Archived cards move too. Deleted cards stay until `restore_card` assigns them a column. Propagates errors from
    `decide`. Raises TransientError if the store is unavailable for GAP_GRACE.
    """
    attempts: list[ColumnChanged] = []

    def body(transaction: OutboxTransaction) -> ColumnChanged:
        board = store.part(MongoBoards).get(board_id, transaction.transaction)
        if attempts and attempts[-1].board.columns == board.columns:
            # An earlier attempt committed, but its response was lost.
            return ColumnChanged(board, attempts[-1].cards)
        require_column_of(board, column)
        changed = replace(board, columns=decide(board))
        if changed == board:
            return ColumnChanged(board, 0)
        cards = store.part(MongoCards).in_column(board_id, column, transaction.transaction, MAX_COLUMN_CARDS + 1)
        if len(cards) > MAX_COLUMN_CARDS:
            raise InvalidInputError(
                f"column {column!r} of board {board_id!r} holds more than {MAX_COLUMN_CARDS:,} cards, the most that "
                "can move in one transaction; move or delete some first"
            )
        if cards and not into:
            raise InvalidInputError(
                f"column {column!r} of board {board_id!r} holds {len(cards)} cards; specify a column to move them into"
            )
        # Use new ids per attempt, or one that committed and was since reverted would make these events duplicates.
        operation = runtime.entropy.token()
        attempts.append(ColumnChanged(store.part(MongoBoards).put(changed, transaction.transaction), len(cards)))
        for card in cards:
            moved = store.part(MongoCards).put(replace(card, state=into), transaction.transaction)
            event_id = fitting_id(f"{operation}.{card.card_id}")
            transaction.append_event(
                _card_event(event_id, cause, CardEventDraft(action="moved", reason=reason), card, moved)
            )
        return attempts[-1]

    return change_board(store, runtime, body)


def change_board(store: Tenant, runtime: ObserverRuntime, body: Callable[[OutboxTransaction], _T]) -> _T:
    """Run the change of a board in a transaction of its own."""
    check_no_transaction(runtime, "boards", change="a board is changed")
    return retry_transaction(store, runtime, body)


def enter_column(store: Tenant, board: Board, column: str, transaction: Transaction) -> str:
    """Return the column, or the board's first column for "". Raises BoardNotFoundError if it does not exist.

    Rewrites the unchanged board to force a conflict with a concurrent column rename, which would otherwise miss the
    arriving card. As a result, card arrivals on one board are serialized.
    """
    entered = column or next(iter(board.columns), "")
    require_column_of(board, entered)
    store.part(MongoBoards).put(board, transaction)
    return entered


def require_column_of(board: Board, column: str) -> None:
    """Raise BoardNotFoundError if the board has no such column."""
    if column not in board.columns:
        columns = ", ".join(board.columns) or "none"
        raise BoardNotFoundError(f"board {board.board_id!r} has no column {column!r}; it has {columns}")
