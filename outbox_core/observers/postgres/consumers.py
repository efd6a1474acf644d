"""The SQL for a tenant's consumers and their dead letters."""

from __future__ import annotations

import json
from dataclasses import asdict, fields
from datetime import datetime
from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import LetterGroup, LetterKind
from outbox_core.engine.pauses.scopes import AUDIT_PAUSED, AUDIT_RESUMED
from outbox_core.errors import ConsumerNotFoundError, ConsumerRetiredError, LeaseLostError, LetterNotFoundError
from outbox_core.observers import states
from outbox_core.observers.consumers import (
    Consumer,
    ConsumerSnapshot,
    DeliveryLetter,
    FailedAttempts,
    Lease,
    LetterState,
    Start,
    own_names,
)
from outbox_core.observers.events import LifecycleEvent
from outbox_core.observers.postgres.stream import HEAD, event_of
from outbox_core.observers.states import CursorChange, DeliveryEdge, DeliveryFence
from outbox_core.observers.store.codec import letter_detail

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.dead_letters import DeadFilter, LetterPosition
    from outbox_core.engine.model.operator_request import OperatorRequest
    from outbox_core.observers.events import StreamEntry
    from outbox_core.postgres.database import Queries, Row


_ONE = "tenant_id = %(tenant)s AND consumer_id = %(consumer)s"
_DUE_NOW = "idle_polls = 0, next_poll_at = now()"
_UNLEASED = "(lease_until IS NULL OR lease_until NOT BETWEEN now() AND now() + %(longest)s)"
POLLABLE = f"retired_at IS NULL AND paused_at IS NULL AND stopped_for = '' AND {_UNLEASED}"

_FIELDS = [field.name for field in fields(Consumer) if field.name not in {"start", "cursor", "failing", "damaged"}]

_RESOLVE = "state = 'resolved', settled_at = now(), settled_by = %(by)s, settled_why = %(why)s"
REPLAYS = """EXISTS (SELECT FROM OUTBOX.dead_letters d
    WHERE d.state = 'replaying' AND d.tenant_id = c.tenant_id AND d.consumer_id = c.consumer_id)"""
"""Whether the consumer `c` has dead letters to replay."""

_LETTER = f"{_ONE} AND event_id = %(event_id)s"
_LISTED = "parked_at <= coalesce(%(upto)s, parked_at)"
_FAILED = "state = 'unresolved', parked_at = DEFAULT, failure_class = %(kind)s, traceback = %(traceback)s"
_KEY = "consumer_id || '|' || event_id"
_ID = f"tenant_id || '|' || {_KEY}"
_DEAD = """FROM OUTBOX.dead_letters WHERE tenant_id = %(tenant)s AND state = 'unresolved' AND %(wanted)s
    AND %(consumer_id)s IN ('', consumer_id) AND %(error_class)s IN ('', failure_class)
    AND (%(since)s IS NULL OR parked_at >= %(since)s) AND (%(until)s IS NULL OR parked_at < %(until)s)"""

PROGRESS = """
SELECT tenant_id, consumer_id, paused_at, stopped_for,
    greatest(last_sequence - greatest(last_acked_sequence, 0), 0) AS lag,
    (SELECT occurred_at FROM OUTBOX.events e WHERE e.tenant_id = c.tenant_id
        AND sequence > coalesce(last_acked_sequence, 0) ORDER BY sequence LIMIT 1) AS waiting_since
FROM OUTBOX.consumers c LEFT JOIN OUTBOX.sequences USING (tenant_id)
WHERE retired_at IS NULL AND %(tenant)s IN (c.tenant_id, '*')"""


class PostgresConsumers:
    """Implements `ConsumerStore`."""

    def __init__(self, query: Queries) -> None:
        self._query = query
        self._limits = query.database.limits

    # Registration, progress and operator actions.

    def register(self, consumer_id: str, start: Start, by: str) -> Consumer:
        statement = f"""
            INSERT INTO OUTBOX.consumers AS c (tenant_id, consumer_id, start)
            VALUES (%(tenant)s, %(consumer)s, %(start)s) ON CONFLICT (tenant_id, consumer_id) DO UPDATE
            SET start = %(start)s, last_acked_sequence = NULL, must_reconcile = true, registered_at = now(),
                retired_at = NULL, paused_at = NULL, stopped_for = '', heartbeat_at = NULL, {_DUE_NOW}
            WHERE c.retired_at IS NOT NULL RETURNING 1"""
        detail = {"start": start.value}
        with self._query.atomic() as transaction:
            self._audited(statement, transaction, states.AUDIT_REGISTERED, consumer_id, detail, by=by, **detail)
            return _consumer_of(self._lock(transaction, consumer_id))

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        (row,) = self._query(
            f"SELECT *, {REPLAYS} AS replays FROM (SELECT {HEAD} AS head, now()) h "
            f"LEFT JOIN OUTBOX.consumers c ON {_ONE}",
            consumer=consumer_id,
        )
        consumer = _consumer_of(row) if row["consumer_id"] else None
        return ConsumerSnapshot(consumer=consumer, head=row["head"], now=row["now"], replays=row["replays"])

    def all(self) -> list[Consumer]:
        rows = self._query("SELECT * FROM OUTBOX.consumers WHERE tenant_id = %(tenant)s ORDER BY consumer_id")
        return [_consumer_of(row) for row in rows]

    def wake(self, consumer_ids: Iterable[str]) -> list[str]:
        rows = self._query(
            f"""UPDATE OUTBOX.consumers SET {_DUE_NOW}
            WHERE tenant_id = %(tenant)s AND consumer_id = ANY(%(ids)s) AND {POLLABLE} AND next_attempt_at IS NULL
                AND coalesce(last_acked_sequence, -1) < {HEAD} RETURNING consumer_id""",
            ids=list(consumer_ids),
            longest=self._limits.longest_consumer_lease + self._limits.op_timeout,
        )
        return sorted(row["consumer_id"] for row in rows)

    def require_reconcile(self, consumer_id: str, by: str, why: str) -> None:
        changes = f"must_reconcile = true, stopped_for = '', {_DUE_NOW}"
        with self._query.atomic() as transaction:
            self._lock(transaction, consumer_id)
            self._apply(states.ASK_RECONCILE, consumer_id, changes, transaction, by=by, why=why)

    def skip(self, consumer_id: str, by: str, why: str) -> int:
        changes = f"must_reconcile = false, stopped_for = '', {_DUE_NOW}"
        with self._query.atomic() as transaction:
            head: int = self._lock(transaction, consumer_id)["head"]
            self._apply(
                states.SKIP, consumer_id, changes, transaction, sequence=head, by=by, why=why, detail={"head": head}
            )
            return head

    def retire(self, consumer_id: str, by: str, why: str) -> bool:
        resolve = f"UPDATE OUTBOX.dead_letters SET {_RESOLVE} WHERE {_ONE} AND state <> 'resolved'"
        with self._query.atomic() as transaction:
            detail = {"cursor": str(self._lock(transaction, consumer_id, even_retired=True)["last_acked_sequence"])}
            self._query(resolve, transaction, consumer=consumer_id, by=by, why="its consumer was retired")
            return self._apply(
                states.RETIRE, consumer_id, "retired_at = now()", transaction, by=by, why=why, detail=detail
            )

    def set_paused(self, consumer_ids: Iterable[str] | None, request: OperatorRequest, *, paused: bool) -> list[str]:
        ids = {one.consumer_id for one in self.all()} if consumer_ids is None else set(consumer_ids)
        code = AUDIT_PAUSED if paused else AUDIT_RESUMED
        detail = {"kind": "consumer", "operation": request.operation}
        statement = f"""UPDATE OUTBOX.consumers
            SET paused_at = CASE WHEN %(paused)s THEN now() END, paused_by = %(by)s, paused_why = %(why)s, {_DUE_NOW}
            WHERE {_ONE} AND retired_at IS NULL AND (paused_at IS NULL) = %(paused)s RETURNING 1"""
        with self._query.atomic() as transaction:
            return [
                one
                for one in sorted(ids)
                if self._was_audited(transaction, code, one, detail)
                or self._audited(
                    statement, transaction, code, one, detail, by=request.by, why=request.why, paused=paused
                )
            ]

    def lags(self) -> dict[str, int]:
        return {row["consumer_id"]: row["lag"] for row in self._query(PROGRESS)}

    def oldest_unacknowledged(self) -> dict[str, datetime]:
        return {row["consumer_id"]: row["waiting_since"] for row in self._query(PROGRESS) if row["waiting_since"]}

    # Writes under a lease.

    def lease(self, consumer_id: str, owner: str, duration: timedelta) -> Lease | None:
        rows = self._query(
            f"""UPDATE OUTBOX.consumers
            SET fence = fence + 1, lease_owner = %(owner)s, lease_until = now() + %(duration)s, heartbeat_at = now()
            WHERE {_ONE} AND retired_at IS NULL AND paused_at IS NULL AND (lease_owner = ANY(%(own)s) OR {_UNLEASED})
            RETURNING *""",
            consumer=consumer_id,
            owner=owner,
            own=own_names(owner),
            duration=duration,
            longest=max(duration, self._limits.longest_consumer_lease) + self._limits.op_timeout,
        )
        if not rows:
            return None
        return Lease(consumer=_consumer_of(rows[0]), fence=rows[0]["fence"], taken_at=rows[0]["heartbeat_at"])

    def renew(self, lease: Lease, duration: timedelta) -> bool:
        extend = "lease_until = greatest(lease_until, now() + %(duration)s), heartbeat_at = now()"
        return self._apply(states.RENEW, lease, extend, duration=duration)

    def acknowledge(self, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()) -> bool:
        return self._acknowledge(None, lease, read, sequence, superseded) or self._is_at(lease, sequence)

    def acknowledge_in(
        self, transaction: Transaction, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()
    ) -> None:
        if not self._acknowledge(transaction, lease, read, sequence, superseded):
            raise LeaseLostError(f"consumer {lease.consumer_id}: the lease was lost or the cursor has moved")

    def fail(self, lease: Lease, *, event_id: str, attempts: int, delay: timedelta, failure_class: str) -> bool:
        failure = """failing_event_id = %(event)s, attempts = %(attempts)s, failure_class = %(kind)s,
            next_attempt_at = now() + %(delay)s"""
        return self._apply(
            states.FAIL, lease, failure, event=event_id, attempts=attempts, kind=failure_class, delay=delay
        )

    def reconciled(self, lease: Lease, *, head: int, why: str) -> bool:
        done = "must_reconcile = false, stopped_for = '', idle_polls = 0"
        return self._apply(states.RECONCILE, lease, done, sequence=head, why=why, detail={"head": head})

    def begin(self, lease: Lease) -> bool:
        return self.acknowledge(lease, read=None, sequence=0)

    def stop(self, lease: Lease, why: str) -> bool:
        return self._apply(states.STOP, lease, "stopped_for = %(why)s", why=why)

    def release(self, lease: Lease, *, idle: bool, delay: timedelta) -> bool:
        later = f"idle_polls = {'idle_polls + 1' if idle else 0}, next_poll_at = now() + %(delay)s"
        return self._apply(states.RELEASE, lease, later, delay=delay) or self._matches(lease, "lease_owner = ''")

    def _acknowledge(
        self, transaction: Transaction | None, lease: Lease, read: int | None, sequence: int, superseded: Sequence[str]
    ) -> bool:
        edge = states.SUPERSEDE if superseded else states.ACK
        detail = {"event_ids": ",".join(superseded), "count": len(superseded)}
        return self._apply(edge, lease, "", transaction, read=read, sequence=sequence, detail=detail)

    # Dead letters.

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
                states.DEAD_LETTER, lease, "", transaction, read=read, sequence=entry.sequence, detail=detail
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
        statement = f"SELECT consumer_id, failure_class, count(*) {_DEAD} GROUP BY 1, 2"
        kind = LetterKind.DELIVERY
        return {
            LetterGroup(kind=kind, name=row["consumer_id"], error_class=row["failure_class"]): row["count"]
            for row in self._query(statement, **asdict(criteria), wanted=criteria.asks_for(kind))
        }

    def ask_replay(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        self.letter(consumer_id, event_id)
        detail = letter_detail(event_id, operation)
        statement = f"""UPDATE OUTBOX.dead_letters SET state = 'replaying', replays = replays + 1
            WHERE {_LETTER} AND state = 'unresolved' AND {_LISTED} RETURNING replays"""
        with self._query.atomic() as transaction:
            if self._was_audited(transaction, states.AUDIT_REPLAYED, consumer_id, detail):
                return True
            self._lock(transaction, consumer_id)
            rows = self._query(statement, transaction, consumer=consumer_id, event_id=event_id, upto=upto)
            return bool(rows) and self._apply(
                states.ASK_REPLAY, consumer_id, _DUE_NOW, transaction, by=by, why=why, detail=detail | rows[0]
            )

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        with self._query.atomic() as transaction:
            return self._end_replay(transaction, lease, _RESOLVE, event_id=event_id, why=why) is not None

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        if not self._end_replay(transaction, lease, _RESOLVE, event_id=event_id, why=why):
            raise LeaseLostError(f"consumer {lease.consumer_id}: the lease was lost or the replay has ended")

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        failure = {"event_id": event_id, "kind": failure_class, "traceback": traceback}
        with self._query.atomic() as transaction:
            return self._end_replay(transaction, lease, _FAILED, **failure) is not None

    def _end_replay(self, transaction: Transaction, lease: Lease, assignments: str, **values: object) -> bool | None:
        """Return whether the dead letter still awaited its replay, or None if the lease was lost."""
        if not self._apply(states.RENEW, lease, "heartbeat_at = now()", transaction):
            return None
        statement = f"UPDATE OUTBOX.dead_letters SET {assignments} WHERE {_LETTER} AND state = 'replaying' RETURNING 1"
        consumer_id = lease.consumer_id
        return bool(self._query(statement, transaction, consumer=consumer_id, by=consumer_id, **values))

    def resolve(
        self, consumer_id: str, event_id: str, by: str, why: str, operation: str = "", *, upto: datetime | None = None
    ) -> bool:
        self.letter(consumer_id, event_id)
        code = states.AUDIT_RESOLVED
        detail = letter_detail(event_id, operation)
        statement = f"""UPDATE OUTBOX.dead_letters SET {_RESOLVE}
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

    # Statements derived from the delivery state table, and audit records.

    def _apply(
        self,
        edge: DeliveryEdge,
        target: Lease | str,
        assignments: str,
        transaction: Transaction | None = None,
        *,
        detail: Row | None = None,
        **values: object,
    ) -> bool:
        """Update a consumer, given by its lease or id, and audit that in one statement. Return whether it matched."""
        changes = [assignments] if assignments else []
        if edge.fence is DeliveryFence.MINT:
            changes.append("fence = fence + 1")
        if edge.cursor is not CursorChange.KEEP:
            changes.append("last_acked_sequence = %(sequence)s")
        if edge.failing is states.FailureChange.CLEAR:
            changes.append("next_attempt_at = NULL")
        if edge.releases_lease:
            changes.append("lease_owner = '', lease_until = NULL")
        where = f"{_ONE} AND retired_at IS NULL"
        if isinstance(target, Lease):
            where += " AND fence = %(fence)s AND lease_owner = %(owner)s"
            values |= {"fence": target.fence, "owner": target.consumer.lease_owner}
            target = target.consumer_id
        if edge.cursor is CursorChange.EVENT:
            where += " AND last_acked_sequence IS NOT DISTINCT FROM %(read)s AND coalesce(last_acked_sequence, 0) >= 0"
        statement = f"UPDATE OUTBOX.consumers SET {', '.join(changes)} WHERE {where} RETURNING 1"
        if edge.audit:
            return self._audited(statement, transaction, edge.audit, target, detail or {}, **values)
        return bool(self._query(statement, transaction, consumer=target, **values))

    def _audited(
        self,
        statement: str,
        transaction: Transaction | None,
        code: str,
        consumer_id: str,
        detail: Row,
        **values: object,
    ) -> bool:
        """Run a statement, and write an audit record if it returns a row."""
        audited = f"""WITH changed AS ({statement}) INSERT INTO OUTBOX.audit (tenant_id, code, subject, by, why, detail)
            SELECT %(tenant)s, %(code)s, %(consumer)s, %(by)s, %(why)s, %(detail)s::jsonb FROM changed RETURNING 1"""
        record = {"code": code, "by": "", "why": "", "detail": json.dumps({"consumer_id": consumer_id, **detail})}
        return bool(self._query(audited, transaction, consumer=consumer_id, **(record | values)))

    def _was_audited(self, transaction: Transaction, code: str, consumer_id: str, detail: Row) -> bool:
        """Return whether the operation in `detail` already took effect, in a call whose response was lost."""
        statement = f"""SELECT 1 FROM OUTBOX.audit WHERE tenant_id = %(tenant)s AND subject = %(consumer)s
            AND code = %(code)s AND detail ? 'operation' AND detail ->> 'operation' = %(operation)s
            AND detail ->> 'event_id' {"= %(event_id)s" if "event_id" in detail else "IS NULL"}"""
        return "operation" in detail and bool(
            self._query(statement, transaction, consumer=consumer_id, code=code, **detail)
        )

    def _is_at(self, lease: Lease, sequence: int) -> bool:
        return self._matches(lease, "lease_owner <> '' AND last_acked_sequence = %(sequence)s", sequence=sequence)

    def _matches(self, lease: Lease, condition: str, **values: object) -> bool:
        statement = (
            f"SELECT 1 FROM OUTBOX.consumers WHERE {_ONE} AND retired_at IS NULL AND fence = %(fence)s AND {condition}"
        )
        return bool(self._query(statement, consumer=lease.consumer_id, fence=lease.fence, **values))

    def _lock(self, transaction: Transaction, consumer_id: str, *, even_retired: bool = False) -> Row:
        """Return a consumer's row and the `head`. Every transaction locks the consumer before its dead letters."""
        statement = f"SELECT *, {HEAD} AS head FROM OUTBOX.consumers WHERE {_ONE} FOR UPDATE"
        rows = self._query(statement, transaction, consumer=consumer_id)
        if not rows:
            raise ConsumerNotFoundError(f"tenant {self._query.tenant_id} has no consumer {consumer_id!r}")
        if rows[0]["retired_at"] and not even_retired:
            raise ConsumerRetiredError(f"consumer {consumer_id!r} is retired; register it again first")
        return rows[0]


def _consumer_of(row: Row) -> Consumer:
    """Decode a consumer."""
    cursor = row["last_acked_sequence"]
    failing = None
    if row["next_attempt_at"] is not None:
        failing = FailedAttempts(
            event_id=row["failing_event_id"],
            attempts=row["attempts"],
            next_attempt_at=row["next_attempt_at"],
            failure_class=row["failure_class"],
        )
    return Consumer(
        **{name: row[name] for name in _FIELDS},
        start=Start(row["start"]),
        cursor=None if cursor is None else max(cursor, -1),
        failing=failing,
    )


def _letter_of(row: Row) -> DeliveryLetter:
    try:
        times = {name: datetime.fromisoformat(row["event"][name]) for name in ("deleted_at", "occurred_at")}
        event = event_of({**row["event"], **times, "event_id": row["event_id"]})
    except (KeyError, TypeError, ValueError):
        event = None
    decoded = {**row, "event": event, "state": LetterState(row["state"])}
    return DeliveryLetter(**{field.name: decoded[field.name] for field in fields(DeliveryLetter)})
