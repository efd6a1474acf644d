"""Consumer leases and cursors. Each write is derived from its edge in `domain.delivery` (L06, L07)."""

from __future__ import annotations

from dataclasses import fields
from typing import TYPE_CHECKING

from psycopg.types.json import Jsonb

from outbox_core.errors import ConsumerNotFoundError, ConsumerRetiredError, LeaseLostError
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import Consumer, FailedAttempts, Lease, Start
from outbox_core.lifecycle.states import CursorChange, DeliveryEdge, DeliveryFence
from outbox_core.stores.postgres.stream import HEAD

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.common.transactions import Transaction
    from outbox_core.stores.postgres.database import Queries, Row

ONE = "tenant_id = %(tenant)s AND consumer_id = %(consumer)s"
DUE_NOW = "idle_polls = 0, next_poll_at = now()"
UNLEASED = "(lease_until IS NULL OR lease_until NOT BETWEEN now() AND now() + %(longest)s)"
POLLABLE = f"retired_at IS NULL AND paused_at IS NULL AND stopped_for = '' AND {UNLEASED}"

_FIELDS = [field.name for field in fields(Consumer) if field.name not in {"start", "cursor", "failing", "damaged"}]


def consumer_of(row: Row) -> Consumer:
    """Decode a consumer."""
    cursor, failure = row["last_acked_sequence"], ("attempts", "next_attempt_at", "failure_class")
    return Consumer(
        **{name: row[name] for name in _FIELDS},
        start=Start(row["start"]),
        cursor=None if cursor is None else max(cursor, -1),
        failing=row["next_attempt_at"]
        and FailedAttempts(event_id=row["failing_event_id"], **{name: row[name] for name in failure}),
    )


class Leasing:
    """The part of ports.consumers.Consumers that polls use."""

    def __init__(self, query: Queries) -> None:
        self._query = query
        self._limits = query.database.limits

    def lease(self, consumer_id: str, owner: str, duration: timedelta) -> Lease | None:
        rows = self._query(
            f"""UPDATE OUTBOX.consumers
            SET fence = fence + 1, lease_owner = %(owner)s, lease_until = now() + %(duration)s, heartbeat_at = now()
            WHERE {ONE} AND retired_at IS NULL AND paused_at IS NULL AND (lease_owner = %(owner)s OR {UNLEASED})
            RETURNING *""",
            consumer=consumer_id,
            owner=owner,
            duration=duration,
            longest=max(duration, self._limits.longest_consumer_lease) + self._limits.op_timeout,
        )
        return (
            Lease(consumer=consumer_of(rows[0]), fence=rows[0]["fence"], taken_at=rows[0]["heartbeat_at"])
            if rows
            else None
        )

    def renew(self, lease: Lease, duration: timedelta) -> bool:
        extend = "lease_until = greatest(lease_until, now() + %(duration)s), heartbeat_at = now()"
        return self._apply(delivery.RENEW, lease, extend, duration=duration)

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
            delivery.FAIL, lease, failure, event=event_id, attempts=attempts, kind=failure_class, delay=delay
        )

    def reconciled(self, lease: Lease, *, head: int, why: str) -> bool:
        done = "must_reconcile = false, stopped_for = '', idle_polls = 0"
        return self._apply(delivery.RECONCILE, lease, done, sequence=head, why=why, detail={"head": head})

    def begin(self, lease: Lease) -> bool:
        return self.acknowledge(lease, read=None, sequence=0)

    def stop(self, lease: Lease, why: str) -> bool:
        return self._apply(delivery.STOP, lease, "stopped_for = %(why)s", why=why)

    def release(self, lease: Lease, *, idle: bool, delay: timedelta) -> bool:
        later = f"idle_polls = {'idle_polls + 1' if idle else 0}, next_poll_at = now() + %(delay)s"
        return self._apply(delivery.RELEASE, lease, later, delay=delay) or self._matches(lease, "lease_owner = ''")

    def _acknowledge(
        self, transaction: Transaction | None, lease: Lease, read: int | None, sequence: int, superseded: Sequence[str]
    ) -> bool:
        edge = delivery.SUPERSEDE if superseded else delivery.ACK
        detail = {"event_ids": ",".join(superseded), "count": len(superseded)}
        return self._apply(edge, lease, "", transaction, read=read, sequence=sequence, detail=detail)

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
        changes = {
            assignments: bool(assignments),
            "fence = fence + 1": edge.fence is DeliveryFence.MINT,
            "last_acked_sequence = %(sequence)s": edge.cursor is not CursorChange.KEEP,
            "next_attempt_at = NULL": edge.failing is delivery.FailureChange.CLEAR,
            "lease_owner = '', lease_until = NULL": edge.releases_lease,
        }
        where = f"{ONE} AND retired_at IS NULL"
        if isinstance(target, Lease):
            where += " AND fence = %(fence)s AND lease_owner = %(owner)s"
            values |= {"fence": target.fence, "owner": target.consumer.lease_owner}
            target = target.consumer.consumer_id
        if edge.cursor is CursorChange.EVENT:
            where += " AND last_acked_sequence IS NOT DISTINCT FROM %(read)s AND coalesce(last_acked_sequence, 0) >= 0"
        statement = f"UPDATE OUTBOX.consumers SET {', '.join(filter(changes.get, changes))} WHERE {where} RETURNING 1"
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
            SELECT %(tenant)s, %(code)s, %(consumer)s, %(by)s, %(why)s, %(detail)s FROM changed RETURNING 1"""
        record = {"code": code, "by": "", "why": "", "detail": Jsonb({"consumer_id": consumer_id, **detail})}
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
            f"SELECT 1 FROM OUTBOX.consumers WHERE {ONE} AND retired_at IS NULL AND fence = %(fence)s AND {condition}"
        )
        return bool(self._query(statement, consumer=lease.consumer_id, fence=lease.fence, **values))

    def _lock(self, transaction: Transaction, consumer_id: str, *, even_retired: bool = False) -> Row:
        """Return a consumer's row and the `head`. Every transaction locks the consumer before its dead letters."""
        statement = f"SELECT *, {HEAD} AS head FROM OUTBOX.consumers WHERE {ONE} FOR UPDATE"
        if not (rows := self._query(statement, transaction, consumer=consumer_id)):
            raise ConsumerNotFoundError(f"tenant {self._query.tenant_id} has no consumer {consumer_id!r}")
        if rows[0]["retired_at"] and not even_retired:
            raise ConsumerRetiredError(f"consumer {consumer_id!r} is retired; register it again first")
        return rows[0]
