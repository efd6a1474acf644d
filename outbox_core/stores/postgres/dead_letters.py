"""Dead-lettered deliveries, each with a copy of its event (L10, L11)."""

from __future__ import annotations

import json
from dataclasses import asdict, fields
from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.effects.dead_letters import LetterGroup, LetterKind
from outbox_core.errors import InvalidInputError, LeaseLostError, LetterNotFoundError
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import DeliveryLetter, LetterState
from outbox_core.lifecycle.events import LifecycleEvent
from outbox_core.stores.postgres.leasing import DUE_NOW, ONE, Leasing
from outbox_core.stores.postgres.stream import event_of

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import DeadFilter, LetterPosition
    from outbox_core.lifecycle.consumers import Lease
    from outbox_core.lifecycle.events import StreamEntry
    from outbox_core.stores.postgres.database import Row

RESOLVE = "state = 'resolved', settled_at = now(), settled_by = %(by)s, settled_why = %(why)s"
REPLAYS = """EXISTS (SELECT FROM OUTBOX.dead_letters d
    WHERE d.state = 'replaying' AND d.tenant_id = c.tenant_id AND d.consumer_id = c.consumer_id)"""
"""Whether the consumer `c` has dead letters to replay."""

_LETTER = f"{ONE} AND event_id = %(event_id)s"
_LISTED = "parked_at <= coalesce(%(upto)s, parked_at)"
_FAILED = "state = 'unresolved', parked_at = DEFAULT, failure_class = %(kind)s, traceback = %(traceback)s"
_KEY = "consumer_id || '|' || event_id"
_ID = f"tenant_id || '|' || {_KEY}"
_DEAD = """FROM OUTBOX.dead_letters WHERE tenant_id = %(tenant)s AND state = 'unresolved' AND %(wanted)s
    AND %(consumer_id)s IN ('', consumer_id) AND %(error_class)s IN ('', failure_class)
    AND (%(since)s IS NULL OR parked_at >= %(since)s) AND (%(until)s IS NULL OR parked_at < %(until)s)"""


class DeadLetters(Leasing):
    """The part of ports.consumers.Consumers that handles dead letters."""

    def dead_letter(
        self,
        lease: Lease,
        entry: StreamEntry,
        *,
        read: int | None,
        attempts: int,
        failure_class: str,
        traceback: str = "",
    ) -> bool:
        detail = {"event_id": entry.event_id, "attempts": attempts}
        with self._query.atomic() as transaction:
            if self._apply(
                delivery.DEAD_LETTER, lease, "", transaction, read=read, sequence=entry.sequence, detail=detail
            ):
                self._query(
                    f"""INSERT INTO OUTBOX.dead_letters
                        (tenant_id, consumer_id, event_id, sequence, event, attempts, failure_class, traceback)
                    VALUES (%(tenant)s, %(consumer)s, %(event_id)s, %(sequence)s, %(event)s, %(attempts)s, %(kind)s,
                        %(traceback)s)
                    ON CONFLICT (tenant_id, consumer_id, event_id) DO UPDATE SET {_FAILED}""",
                    transaction,
                    consumer=lease.consumer_id,
                    sequence=entry.sequence,
                    event=json.dumps(asdict(entry), default=str) if isinstance(entry, LifecycleEvent) else None,
                    kind=failure_class,
                    traceback=traceback,
                    **detail,
                )
                return True
        return self._is_at(lease, entry.sequence)

    def letters(
        self, *, consumer_id: str | None = None, state: LetterState | None = None, after: str = "", limit: int = 100
    ) -> list[DeliveryLetter]:
        statement = f"""SELECT * FROM OUTBOX.dead_letters WHERE tenant_id = %(tenant)s AND {_KEY} > %(after)s
            AND consumer_id = coalesce(%(consumer)s, consumer_id) AND state = coalesce(%(state)s, state)
            ORDER BY {_KEY} LIMIT %(limit)s"""
        rows = self._query(statement, consumer=consumer_id, state=state and state.value, after=after, limit=limit)
        return [_letter_of(row) for row in rows]

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        rows = self._query(
            f"SELECT * FROM OUTBOX.dead_letters WHERE {_LETTER}", consumer=consumer_id, event_id=event_id
        )
        if not rows:
            raise LetterNotFoundError(f"consumer {consumer_id!r} has no dead letter {event_id!r}")
        return _letter_of(rows[0])

    def dead(self, criteria: DeadFilter, *, after: LetterPosition | None = None, limit: int = 100) -> list[Row]:
        later = f"AND (parked_at, {_ID}) > (%(at)s, %(key)s)" if after else ""
        return self._query(
            f"SELECT *, {_ID} AS _id {_DEAD} {later} ORDER BY parked_at, _id LIMIT %(limit)s",
            **asdict(criteria),
            **({"at": after.parked_at, "key": str(after.key)} if after else {}),
            wanted=criteria.asks_for(LetterKind.DELIVERY),
            limit=limit,
        )

    def dead_counts(self, criteria: DeadFilter) -> dict[LetterGroup, int]:
        statement, kind = f"SELECT consumer_id, failure_class, count(*) {_DEAD} GROUP BY 1, 2", LetterKind.DELIVERY
        return {
            LetterGroup(kind=kind, name=row["consumer_id"], error_class=row["failure_class"]): row["count"]
            for row in self._query(statement, **asdict(criteria), wanted=criteria.asks_for(kind))
        }

    def ask_replay(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        self.letter(consumer_id, event_id)
        detail = {"event_id": event_id, **({"operation": operation} if operation else {})}
        statement = f"""UPDATE OUTBOX.dead_letters SET state = 'replaying', replays = replays + 1
            WHERE {_LETTER} AND state = 'unresolved' AND {_LISTED} RETURNING replays"""
        with self._query.atomic() as transaction:
            if self._was_audited(transaction, delivery.AUDIT_REPLAYED, consumer_id, detail):
                return True
            self._lock(transaction, consumer_id)
            rows = self._query(statement, transaction, consumer=consumer_id, event_id=event_id, upto=upto)
            return bool(rows) and self._apply(
                delivery.ASK_REPLAY, consumer_id, DUE_NOW, transaction, by=by, why=why, detail=detail | rows[0]
            )

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        with self._query.atomic() as transaction:
            return self._end_replay(transaction, lease, RESOLVE, event_id=event_id, why=why) is not None

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        if not self._end_replay(transaction, lease, RESOLVE, event_id=event_id, why=why):
            raise LeaseLostError(f"consumer {lease.consumer_id}: the lease was lost or the replay has ended")

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        failure = {"event_id": event_id, "kind": failure_class, "traceback": traceback}
        with self._query.atomic() as transaction:
            return self._end_replay(transaction, lease, _FAILED, **failure) is not None

    def _end_replay(self, transaction: Transaction, lease: Lease, assignments: str, **values: object) -> bool | None:
        """Return whether the dead letter still awaited its replay, or None if the lease was lost."""
        if not self._apply(delivery.RENEW, lease, "heartbeat_at = now()", transaction):
            return None
        statement = f"UPDATE OUTBOX.dead_letters SET {assignments} WHERE {_LETTER} AND state = 'replaying' RETURNING 1"
        consumer_id = lease.consumer_id
        return bool(self._query(statement, transaction, consumer=consumer_id, by=consumer_id, **values))

    def resolve(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        self.letter(consumer_id, event_id)
        code, detail = (
            delivery.AUDIT_RESOLVED,
            {"event_id": event_id, **({"operation": operation} if operation else {})},
        )
        statement = f"""UPDATE OUTBOX.dead_letters SET {RESOLVE}
            WHERE {_LETTER} AND state <> 'resolved' AND {_LISTED} RETURNING 1"""
        with self._query.atomic() as transaction:
            return self._was_audited(transaction, code, consumer_id, detail) or self._audited(
                statement, transaction, code, consumer_id, detail, event_id=event_id, by=by, why=why, upto=upto
            )

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        old = """FROM OUTBOX.dead_letters
            WHERE tenant_id = %(tenant)s AND state = 'resolved' AND settled_at < now() - %(age)s"""
        statement = f"DELETE {old} AND ctid = ANY(ARRAY(SELECT ctid {old} LIMIT %(limit)s)) RETURNING 1"
        return len(self._query(statement, age=older_than, limit=limit))


def _letter_of(row: Row) -> DeliveryLetter:
    try:
        times = {name: datetime.fromisoformat(row["event"][name]) for name in ("deleted_at", "occurred_at")}
        event = event_of({**row["event"], **times, "event_id": row["event_id"]})
    except (KeyError, TypeError, ValueError, InvalidInputError):
        event = None
    decoded = {**row, "event": event, "state": LetterState(row["state"])}
    return DeliveryLetter(**{field.name: decoded[field.name] for field in fields(DeliveryLetter)})
