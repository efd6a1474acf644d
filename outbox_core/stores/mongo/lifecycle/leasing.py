"""Consumer leases and cursors. All writes are fenced, and cursor updates use compare-and-set (L06, L07)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pymongo import ReturnDocument

from outbox_core.errors import InvariantError, LeaseLostError
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import Lease
from outbox_core.lifecycle.states import MAX_FAILURE_CLASS_CHARS, MAX_WHY_CHARS
from outbox_core.stores.mongo.documents import raw
from outbox_core.stores.mongo.effects.transitions import NOW
from outbox_core.stores.mongo.errors import translated
from outbox_core.stores.mongo.lifecycle.documents import consumer_of
from outbox_core.stores.mongo.lifecycle.rows import BY_ID, ConsumerRows, written_at
from outbox_core.stores.mongo.lifecycle.transitions import (
    ACTIVE,
    ahead,
    edge_filter,
    edge_update,
    lease_expired,
    literal,
    plus_one,
)

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.common.transactions import Transaction


class LeasedRows(ConsumerRows):
    """Operations of the lease holder."""

    def lease(self, consumer_id: str, owner: str, duration: timedelta) -> Lease | None:
        """A single atomic write ensures that only one process gets the lease."""
        if not owner:
            raise InvariantError("a lease requires an owner; an empty owner marks it as released")
        free = {
            "$or": [
                {"$eq": ["$lease_owner", literal(owner)]},
                lease_expired(max(duration, self._limits.longest_consumer_lease) + self._limits.op_timeout),
            ]
        }
        query = {**edge_filter(delivery.LEASE, self._tenant, self._key(consumer_id)), **ACTIVE, "$expr": free}
        update = edge_update(delivery.LEASE, lease_owner=literal(owner), lease_until=ahead(duration), heartbeat_at=NOW)
        with translated():
            found = raw(self._cursors).find_one_and_update(
                query, update, return_document=ReturnDocument.AFTER, hint=BY_ID
            )
        if found is None:
            return None
        row = consumer_of(found)
        if row.lease_owner != owner:
            # A malformed registration needs an operator. No write could succeed under its lease.
            return None
        return Lease(consumer=row, fence=row.fence, taken_at=written_at(found))

    def renew(self, lease: Lease, duration: timedelta) -> bool:
        later = {"$max": ["$lease_until", ahead(duration)]}
        return self._move(delivery.RENEW, lease, edge_update(delivery.RENEW, lease_until=later, heartbeat_at=NOW))

    def acknowledge(self, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()) -> bool:
        """Uses a transaction only if an audit record is needed."""
        if not superseded:
            update = edge_update(delivery.ACK, number=sequence)
            return self._move(delivery.ACK, lease, update, read=read, done=lambda row: row.cursor == sequence)

        def write(transaction: Transaction) -> None:
            self.acknowledge_in(transaction, lease, read=read, sequence=sequence, superseded=superseded)

        return self._under_lease(write) or self._was_done(lease, lambda row: row.cursor == sequence)

    def acknowledge_in(
        self, transaction: Transaction, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()
    ) -> None:
        edge = delivery.SUPERSEDE if superseded else delivery.ACK
        consumer_id, update = lease.consumer.consumer_id, edge_update(edge, number=sequence)
        at = self._move_in(transaction, edge, consumer_id, update, lease=lease, read=read)
        if at is None:
            raise LeaseLostError(f"{consumer_id}: the lease was lost or the cursor has moved")
        if superseded:
            detail: dict[str, str | int] = {"event_ids": ",".join(superseded), "count": len(superseded)}
            self._audit(transaction, edge.audit, consumer_id, at, detail)

    def fail(self, lease: Lease, *, event_id: str, attempts: int, delay: timedelta, failure_class: str) -> bool:
        """Idempotent: the attempt count is set, not incremented."""
        failing = {
            "event_id": literal(event_id),
            "attempts": attempts,
            "next_attempt_at": ahead(delay),
            "failure_class": literal(failure_class[:MAX_FAILURE_CLASS_CHARS]),
        }
        return self._move(delivery.FAIL, lease, edge_update(delivery.FAIL, failing=failing))

    def reconciled(self, lease: Lease, *, head: int, why: str) -> bool:
        """Idempotent: a retry finds the audit record for this lease and head."""
        edge, consumer_id = delivery.RECONCILE, lease.consumer.consumer_id
        # Include the time, because fences restart if a registration is lost and recreated.
        key = f"{edge.name}|{consumer_id}|{lease.fence}|{lease.taken_at:%Y%m%dT%H%M%S%f}|{head}"
        update = edge_update(edge, number=head, must_reconcile=False, stopped_for="", idle_polls=0)

        def write(transaction: Transaction) -> None:
            at = self._move_in(transaction, edge, consumer_id, update, lease=lease)
            if at is None:
                raise LeaseLostError(f"{consumer_id}: the lease was lost")
            if not self._audit(transaction, edge.audit, consumer_id, at, {"head": head}, why=why, key=key):
                raise _DoneBeforeError

        try:
            return self._under_lease(write)
        except _DoneBeforeError:
            return True

    def begin(self, lease: Lease) -> bool:
        update = edge_update(delivery.BEGIN, number=0)
        return self._move(delivery.BEGIN, lease, update, done=lambda row: row.cursor == 0)

    def stop(self, lease: Lease, why: str) -> bool:
        return self._move(delivery.STOP, lease, edge_update(delivery.STOP, stopped_for=literal(why[:MAX_WHY_CHARS])))

    def rest(self, lease: Lease, *, idle: bool, delay: timedelta) -> bool:
        polls = plus_one("idle_polls") if idle else 0
        update = edge_update(delivery.REST, idle_polls=polls, next_poll_at=ahead(delay))
        return self._move(delivery.REST, lease, update, done=lambda _row: True, given_back=True)


class _DoneBeforeError(Exception):
    """An earlier attempt of this call has already committed."""
