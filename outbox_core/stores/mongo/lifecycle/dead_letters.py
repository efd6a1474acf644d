"""Dead-lettered lifecycle deliveries, each with a copy of its event (L10, L11)."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from pymongo import ReturnDocument

from outbox_core.common.ids import join_key
from outbox_core.effects.dead_letters import LetterKind
from outbox_core.errors import ContentionError, DefinitiveError, LeaseLostError, LetterNotFoundError
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import LetterState, damaged_delivery
from outbox_core.lifecycle.events import LifecycleEvent
from outbox_core.lifecycle.states import MAX_FAILURE_CLASS_CHARS, MAX_WHY_CHARS
from outbox_core.stores.codec.base import why_invalid
from outbox_core.stores.mongo.audit import audited
from outbox_core.stores.mongo.dead_pages import dead_groups, dead_page, group_of
from outbox_core.stores.mongo.documents import decode, raw, readable
from outbox_core.stores.mongo.effects.transitions import NOW
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.lifecycle.documents import event_document, letter_of
from outbox_core.stores.mongo.lifecycle.rows import BY_ID, LETTERS, ConsumerRows, end_of
from outbox_core.stores.mongo.lifecycle.transitions import edge_update, literal, plus_one
from outbox_core.stores.mongo.transactions import session_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import datetime, timedelta

    from bson.raw_bson import RawBSONDocument
    from pymongo.collection import Collection

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterGroup, LetterPosition
    from outbox_core.lifecycle.consumers import DeliveryLetter, Lease
    from outbox_core.lifecycle.events import StreamEntry

_OPEN = [LetterState.UNRESOLVED.value, LetterState.REPLAYING.value]
_REPLAYING = [LetterState.REPLAYING.value]


class LetterRows(ConsumerRows):
    """The dead letters of one tenant."""

    def park(
        self,
        lease: Lease,
        entry: StreamEntry,
        *,
        read: int | None,
        attempts: int,
        failure_class: str,
        traceback: str = "",
    ) -> bool:
        """Reopens an existing dead letter for the event, left from before the consumer started over."""
        edge, consumer_id = delivery.PARK, lease.consumer.consumer_id
        update = edge_update(edge, number=entry.sequence)
        letter = {
            "tenant_id": self._tenant,
            "consumer_id": consumer_id,
            "event_id": entry.event_id,
            "sequence": entry.sequence,
            "event": event_document(entry) if isinstance(entry, LifecycleEvent) else None,
            "attempts": attempts,
            "failure_class": failure_class[:MAX_FAILURE_CLASS_CHARS],
            "traceback": traceback,
            "state": LetterState.UNRESOLVED.value,
            "replays": 0,
            "settled_at": None,
            "settled_by": "",
            "settled_why": "",
        }

        def write(transaction: Transaction) -> None:
            at = self._move_in(transaction, edge, consumer_id, update, lease=lease, read=read)
            if at is None:
                raise LeaseLostError(f"{consumer_id}: the lease was lost or the cursor has moved")
            with translated():
                _letters_in(transaction).update_one(
                    {"_id": self._letter_key(consumer_id, entry.event_id)},
                    {"$set": {**letter, "parked_at": at}},
                    upsert=True,
                    session=session_of(transaction),
                )
            detail: dict[str, str | int] = {
                "event_id": entry.event_id,
                "attempts": attempts,
            }
            self._audit(transaction, edge.audit, consumer_id, at, detail)

        return self._under_lease(write) or self._was_done(lease, lambda row: row.cursor == entry.sequence)

    def letters(
        self, *, consumer_id: str | None = None, state: LetterState | None = None, after: str = "", limit: int = 100
    ) -> Sequence[DeliveryLetter]:
        """Malformed documents are skipped."""
        prefix = f"{self._tenant}|" if consumer_id is None else f"{self._key(consumer_id)}|"
        place = {"$gt": max(prefix, join_key(self._tenant, after)), "$lt": end_of(prefix)}
        query: dict[str, Any] = {"tenant_id": self._tenant, "_id": place}
        if state is not None:
            query["state"] = state.value
        with translated():
            found = raw(self._letters).find(query).sort("_id", 1).limit(limit).batch_size(limit)
            documents = list(found)
        letters = []
        for document in documents:
            try:
                letters.append(letter_of(decode(document)))
            except ValueError:
                continue
        return letters

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        found = self._stored(consumer_id, event_id)
        try:
            return letter_of(decode(found))
        except ValueError:
            return damaged_delivery(self._tenant, consumer_id, event_id, readable(found))

    def ask_replay(
        self,
        consumer_id: str,
        event_id: str,
        by: str,
        why: str,
        operation: str = "",
        *,
        upto: datetime | None = None,
    ) -> bool:
        """Makes the consumer due immediately."""
        code = delivery.ASK_REPLAY.audit
        key = _audit_key(code, consumer_id, event_id, operation)

        def write(transaction: Transaction) -> bool:
            found = self._stored(consumer_id, event_id, transaction)
            if operation and audited(transaction, self._tenant, [key]):
                return True
            self._require_standing(consumer_id, transaction)
            letter = _whole(found, event_id)
            if letter.state is not LetterState.UNRESOLVED or (upto is not None and letter.parked_at > upto):
                return False
            # Also write the consumer document, so that a concurrent retirement conflicts.
            update = edge_update(delivery.ASK_REPLAY, idle_polls=0, next_poll_at=NOW)
            at = self._move_in(transaction, delivery.ASK_REPLAY, consumer_id, update)
            if at is None:
                return False
            asked = {"state": LetterState.REPLAYING.value, "replays": plus_one("replays")}
            self._settle(transaction, consumer_id, event_id, [LetterState.UNRESOLVED.value], asked)
            detail: dict[str, str | int] = {
                "event_id": event_id,
                "replays": letter.replays + 1,
                **({"operation": operation} if operation else {}),
            }
            if not self._audit(transaction, code, consumer_id, at, detail, by=by, why=why, key=key):
                raise ContentionError("the replay was requested concurrently")
            return True

        return self._transact(write)

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        """A dead letter already resolved by an operator or an earlier attempt is unchanged."""

        def write(transaction: Transaction) -> None:
            at = self._held_in(transaction, lease)
            self._settle(transaction, lease.consumer.consumer_id, event_id, _REPLAYING, _resolved(at, lease, why))

        return self._under_lease(write)

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        """If the dead letter is already settled, the observer's writes must not commit."""
        consumer_id, at = lease.consumer.consumer_id, self._held_in(transaction, lease)
        if not self._settle(transaction, consumer_id, event_id, _REPLAYING, _resolved(at, lease, why)):
            raise LeaseLostError(f"{consumer_id}: dead letter {event_id} is no longer awaiting replay")

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        back = {
            "state": LetterState.UNRESOLVED.value,
            "failure_class": literal(failure_class[:MAX_FAILURE_CLASS_CHARS]),
            "traceback": literal(traceback),
            "parked_at": NOW,
        }

        def write(transaction: Transaction) -> None:
            self._held_in(transaction, lease)
            self._settle(transaction, lease.consumer.consumer_id, event_id, _REPLAYING, back)

        return self._under_lease(write)

    def resolve(
        self,
        consumer_id: str,
        event_id: str,
        by: str,
        why: str,
        operation: str = "",
        *,
        upto: datetime | None = None,
    ) -> bool:
        key = _audit_key(delivery.AUDIT_RESOLVED, consumer_id, event_id, operation)

        def write(transaction: Transaction) -> bool:
            self._stored(consumer_id, event_id, transaction)
            if operation and audited(transaction, self._tenant, [key]):
                return True
            settled = {
                "state": LetterState.RESOLVED.value,
                "settled_at": NOW,
                "settled_by": literal(by[:MAX_WHY_CHARS]),
                "settled_why": literal(why[:MAX_WHY_CHARS]),
            }
            at = self._settle(transaction, consumer_id, event_id, _OPEN, settled, upto=upto)
            if at is None:
                return False
            detail: dict[str, str | int] = {
                "event_id": event_id,
                **({"operation": operation} if operation else {}),
            }
            if not self._audit(transaction, delivery.AUDIT_RESOLVED, consumer_id, at, detail, by=by, why=why, key=key):
                raise ContentionError("the dead letter was resolved concurrently")
            return True

        return self._transact(write)

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        ripe = {"$subtract": [NOW, int(older_than.total_seconds() * 1_000)]}
        query = {
            "tenant_id": self._tenant,
            "state": LetterState.RESOLVED.value,
            "$expr": {"$lt": ["$settled_at", ripe]},
        }
        with translated():
            found = [row["_id"] for row in self._letters.find(query, {"_id": 1}).limit(limit).batch_size(limit + 1)]
            if not found:
                return 0
            over = {"_id": {"$in": found}, "tenant_id": self._tenant, "state": LetterState.RESOLVED.value}
            return self._letters.delete_many(over, hint=BY_ID).deleted_count

    def _resolve_all(self, transaction: Transaction, consumer_id: str, at: datetime, by: str) -> None:
        """Resolve the remaining dead letters of a retired consumer."""
        query = {"tenant_id": self._tenant, "consumer_id": consumer_id, "state": {"$in": _OPEN}}
        settled = {
            "state": LetterState.RESOLVED.value,
            "settled_at": at,
            "settled_by": by[:MAX_WHY_CHARS],
            "settled_why": "its consumer was retired",
        }
        prefix = f"{self._key(consumer_id)}|"
        place = {"_id": {"$gt": prefix, "$lt": end_of(prefix)}}
        with translated():
            session = session_of(transaction)
            _letters_in(transaction).update_many({**query, **place}, {"$set": settled}, session=session)

    def _held_in(self, transaction: Transaction, lease: Lease) -> datetime:
        """Fence the transaction on the lease by writing the consumer document. Return the server time."""
        consumer_id = lease.consumer.consumer_id
        update = edge_update(delivery.RENEW, heartbeat_at=NOW)
        at = self._move_in(transaction, delivery.RENEW, consumer_id, update, lease=lease)
        if at is None:
            raise LeaseLostError(f"{consumer_id}: the lease was lost")
        return at

    def _settle(
        self,
        transaction: Transaction,
        consumer_id: str,
        event_id: str,
        states: list[str],
        fields: dict[str, Any],
        *,
        upto: datetime | None = None,
    ) -> datetime | None:
        """Update a dead letter and return the server time.

        Return None if it is not in one of the given states or was dead-lettered after `upto`.
        """
        parked_by = {} if upto is None else {"parked_at": {"$not": {"$gt": upto}}}
        with translated():
            found = _letters_in(transaction).find_one_and_update(
                {
                    "_id": self._letter_key(consumer_id, event_id),
                    "tenant_id": self._tenant,
                    "state": {"$in": states},
                    **parked_by,
                },
                [{"$set": {**fields, "updated_at": NOW}}],
                return_document=ReturnDocument.AFTER,
                hint=BY_ID,
                session=session_of(transaction),
            )
        if found is None:
            return None
        at: datetime = found["updated_at"]
        return at

    def _stored(self, consumer_id: str, event_id: str, transaction: Transaction | None = None) -> RawBSONDocument:
        letters = self._letters if transaction is None else _letters_in(transaction)
        query = {"_id": self._letter_key(consumer_id, event_id), "tenant_id": self._tenant}
        with translated():
            found = raw(letters).find_one(query, session=session_of(transaction), hint=BY_ID)
        if found is None:
            raise LetterNotFoundError(f"consumer {consumer_id!r} has no dead letter {event_id!r}")
        return found

    def _letter_key(self, consumer_id: str, event_id: str) -> str:
        return join_key(self._tenant, consumer_id, event_id)


def _whole(found: RawBSONDocument, event_id: str) -> DeliveryLetter:
    """Decode a dead letter. Raises DefinitiveError if it is malformed and cannot be replayed."""
    try:
        return letter_of(decode(found))
    except ValueError as error:
        raise DefinitiveError(f"the dead letter {event_id!r} is malformed: {why_invalid(error)}") from error


def _audit_key(code: str, consumer_id: str, event_id: str, operation: str) -> str:
    """Return the audit key for an operation on a dead letter, or "" if there is no operation id."""
    return join_key(code, consumer_id, event_id, operation) if operation else ""


def _letters_in(transaction: Transaction) -> Collection[dict[str, Any]]:
    letters: Collection[dict[str, Any]] = transaction.database[LETTERS]
    return letters


def _resolved(at: datetime, lease: Lease, why: str) -> dict[str, Any]:
    """Return the fields to set after a completed replay."""
    return {
        "state": LetterState.RESOLVED.value,
        "settled_at": at,
        "settled_by": literal(lease.consumer.consumer_id),
        "settled_why": literal(why[:MAX_WHY_CHARS]),
    }


class DeadLetterRows(ConsumerRows):
    """Lists and counts a tenant's dead-lettered deliveries."""

    def dead(
        self, asked: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        if not asked.asks_for(LetterKind.DELIVERY):
            return []
        query = self._asked(asked)
        return dead_page(self._letters, query, "parked_at", asked=asked, after=after, limit=limit)

    def dead_counts(self, asked: DeadFilter) -> Mapping[LetterGroup, int]:
        if not asked.asks_for(LetterKind.DELIVERY):
            return {}
        group = {"name": "$consumer_id", "error_class": "$failure_class"}
        counted: Counter[LetterGroup] = Counter()
        for said, letters in dead_groups(self._letters, self._asked(asked), "parked_at", asked, group):
            counted[group_of(LetterKind.DELIVERY, said)] += letters
        return counted

    def _asked(self, asked: DeadFilter) -> dict[str, Any]:
        terms = (("consumer_id", asked.consumer_id), ("failure_class", asked.error_class))
        return {
            "tenant_id": self._tenant,
            "state": LetterState.UNRESOLVED.value,
            **{name: value for name, value in terms if value},
        }
