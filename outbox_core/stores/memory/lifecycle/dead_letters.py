"""Dead-lettered lifecycle deliveries, each with a copy of its event (L10, L11)."""

from __future__ import annotations

from collections import Counter
from copy import deepcopy
from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.effects.dead_letters import LetterGroup, LetterKind, order_of
from outbox_core.errors import DefinitiveError, LetterNotFoundError
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import DeliveryLetter, Lease, LetterState, damaged_delivery
from outbox_core.lifecycle.events import LifecycleEvent
from outbox_core.lifecycle.store import letter_key
from outbox_core.stores.memory.documents import storable_document
from outbox_core.stores.memory.effects.dead_letters import is_after
from outbox_core.stores.memory.lifecycle.documents import event_document, letter_of
from outbox_core.stores.memory.lifecycle.rows import CURSORS, LETTERS, ConsumerRows
from outbox_core.stores.memory.transactions import inside

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from datetime import timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterPosition
    from outbox_core.lifecycle.events import StreamEntry
    from outbox_core.stores.memory.database import Document, MemoryTransaction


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
        with self._database.lock:
            held = self._held(lease, delivery.PARK, read=read)
            consumer_id, event_id = lease.consumer.consumer_id, entry.event_id
            if held is None:
                return self._stands_at(lease, entry.sequence)
            letter = {
                "_id": join_key(self._tenant_id, letter_key(consumer_id, event_id)),
                "tenant_id": self._tenant_id,
                "consumer_id": consumer_id,
                "event_id": event_id,
                "sequence": entry.sequence,
                "event": event_document(entry) if isinstance(entry, LifecycleEvent) else None,
                "attempts": attempts,
                "failure_class": failure_class,
                "traceback": traceback,
                "parked_at": self._now(),
                "state": LetterState.UNRESOLVED.value,
                "replays": 0,
            }
            self._database.put(LETTERS, storable_document(letter))
            self._database.put(CURSORS, {**held, **self._moved(delivery.PARK, entry.sequence)})
            self._told(delivery.PARK, held, "", "", {"event_id": event_id, "attempts": attempts})
            return True

    def letters(
        self, *, consumer_id: str | None = None, state: LetterState | None = None, after: str = "", limit: int = 100
    ) -> Sequence[DeliveryLetter]:
        with self._database.lock:
            found = [
                letter_of(letter)
                for letter in self._letters(consumer_id)
                if state in {None, LetterState(letter["state"])}
            ]
        keyed = sorted((letter_key(letter.consumer_id, letter.event_id), letter) for letter in found)
        return [letter for key, letter in keyed if key > after][:limit]

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        with self._database.lock:
            letter = self._letter(consumer_id, event_id)
        try:
            return letter_of(letter)
        except ValueError:
            return damaged_delivery(self._tenant_id, consumer_id, event_id, letter)

    def dead(
        self, asked: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100
    ) -> Sequence[Mapping[str, Any]]:
        with self._database.lock:
            found = sorted(self._dead(asked), key=lambda letter: order_of(letter["parked_at"], letter["_id"]))
        if after is not None:
            place = order_of(after.parked_at, after.key)
            found = [letter for letter in found if order_of(letter["parked_at"], letter["_id"]) > place]
        return deepcopy(found[:limit])

    def dead_counts(self, asked: DeadFilter) -> Mapping[LetterGroup, int]:
        with self._database.lock:
            return Counter(
                LetterGroup(
                    kind=LetterKind.DELIVERY, name=letter["consumer_id"], error_class=letter.get("failure_class", "")
                )
                for letter in self._dead(asked)
            )

    def _dead(self, asked: DeadFilter) -> list[Document]:
        return [
            letter
            for letter in self._letters(asked.consumer_id or None)
            if asked.asks_for(LetterKind.DELIVERY)
            and letter["state"] == LetterState.UNRESOLVED
            and isinstance(parked := letter.get("parked_at"), datetime)
            and asked.covers(parked)
            and asked.error_class in {"", letter.get("failure_class")}
        ]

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
        what = join_key(consumer_id, event_id, operation) if operation else ""
        with self._database.lock:
            letter = self._letter(consumer_id, event_id)
            if self._was_audited(delivery.AUDIT_REPLAYED, what):
                return True
            consumer = self._active(consumer_id)
            if letter["state"] != LetterState.UNRESOLVED or is_after(letter.get("parked_at"), upto):
                return False
            _whole(letter)
            replays = letter.get("replays", 0) + 1
            self._database.put(LETTERS, {**letter, "state": LetterState.REPLAYING.value, "replays": replays})
            self._database.put(CURSORS, {**consumer, "idle_polls": 0, "next_poll_at": self._now()})
            detail = {"event_id": event_id, "replays": replays, **({"operation": operation} if operation else {})}
            self._audit_once(delivery.AUDIT_REPLAYED, consumer_id, by, why, detail, what=what)
            return True

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        with self._database.lock:
            if not self._change(lease, delivery.RENEW, heartbeat_at=self._now()):
                return False
            self._settle_replayed(lease, event_id, why, None)
            return True

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        opened = inside(transaction)
        with self._database.lock:
            held = self._held(lease, delivery.RENEW, opened)
            # If the dead letter is already settled, the observer's writes must not commit.
            if not (held and self._settle_replayed(lease, event_id, why, opened)):
                raise self._lost(lease, opened)
            self._database.put(CURSORS, {**held, "heartbeat_at": self._now()}, opened)

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        with self._database.lock:
            if not self._change(lease, delivery.RENEW, heartbeat_at=self._now()):
                return False
            letter = self._database.get(LETTERS, self._letter_key(lease.consumer.consumer_id, event_id))
            if letter is not None and letter["state"] == LetterState.REPLAYING:
                state = LetterState.UNRESOLVED.value
                back = {
                    **letter,
                    "state": state,
                    "failure_class": failure_class,
                    "traceback": traceback,
                    "parked_at": self._now(),
                }
                self._database.put(LETTERS, back)
            return True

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
        what = join_key(consumer_id, event_id, operation) if operation else ""
        with self._database.lock:
            letter = self._letter(consumer_id, event_id)
            if self._was_audited(delivery.AUDIT_RESOLVED, what):
                return True
            if letter["state"] == LetterState.RESOLVED or is_after(letter.get("parked_at"), upto):
                return False
            self._settle(letter, by=by, why=why)
            detail = {"event_id": event_id, **({"operation": operation} if operation else {})}
            self._audit_once(delivery.AUDIT_RESOLVED, consumer_id, by, why, detail, what=what)
            return True

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        with self._database.lock:
            before = self._now() - older_than
            over = [
                letter["_id"]
                for letter in self._letters(None)
                if letter["state"] == LetterState.RESOLVED and letter["settled_at"] < before
            ][:limit]
            for key in over:
                self._database.delete(LETTERS, key)
        return len(over)

    def _letter(self, consumer_id: str, event_id: str, opened: MemoryTransaction | None = None) -> Document:
        letter = self._database.get(LETTERS, self._letter_key(consumer_id, event_id), opened)
        if letter is None:
            raise LetterNotFoundError(f"consumer {consumer_id!r} has no dead letter {event_id!r}")
        return letter

    def _was_audited(self, code: str, what: str) -> bool:
        """Return whether the operation already has this audit record. False if there is no operation id."""
        return bool(what) and self._database.get("run_audit", join_key(self._tenant_id, code, what)) is not None

    def _letter_key(self, consumer_id: str, event_id: str) -> str:
        return join_key(self._tenant_id, letter_key(consumer_id, event_id))

    def _settle_replayed(self, lease: Lease, event_id: str, why: str, opened: MemoryTransaction | None) -> bool:
        """Resolve a dead letter. Return False if it is missing or no longer awaiting replay."""
        letter = self._database.get(LETTERS, self._letter_key(lease.consumer.consumer_id, event_id), opened)
        if letter is None or letter["state"] != LetterState.REPLAYING:
            return False
        self._settle(letter, by=lease.consumer.consumer_id, why=why, opened=opened)
        return True


def _whole(letter: Document) -> None:
    """Raise DefinitiveError if the dead letter is malformed and cannot be replayed."""
    try:
        letter_of(letter)
    except ValueError as error:
        raise DefinitiveError(f"the dead letter {letter['event_id']!r} is malformed: {error}") from error
