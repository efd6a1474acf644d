"""A tenant's consumers: registration, status and operator actions."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.pauses import AUDIT_PAUSED, AUDIT_RESUMED
from outbox_core.lifecycle import states as delivery
from outbox_core.lifecycle.consumers import ConsumerSnapshot
from outbox_core.stores.postgres.dead_letters import REPLAYS, RESOLVE, DeadLetters
from outbox_core.stores.postgres.leasing import DUE_NOW, ONE, POLLABLE, consumer_of
from outbox_core.stores.postgres.stream import HEAD

if TYPE_CHECKING:
    from collections.abc import Iterable
    from datetime import datetime

    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.lifecycle.consumers import Consumer, Start

PROGRESS = """
SELECT tenant_id, consumer_id, paused_at, stopped_for,
    greatest(last_sequence - greatest(last_acked_sequence, 0), 0) AS lag,
    (SELECT occurred_at FROM OUTBOX.events e WHERE e.tenant_id = c.tenant_id
        AND sequence > coalesce(last_acked_sequence, 0) ORDER BY sequence LIMIT 1) AS waiting_since
FROM OUTBOX.consumers c LEFT JOIN OUTBOX.sequences USING (tenant_id)
WHERE retired_at IS NULL AND %(tenant)s IN (c.tenant_id, '*')"""


class PostgresConsumers(DeadLetters):
    """Implements ports.consumers.Consumers."""

    def register(self, consumer_id: str, start: Start, by: str) -> Consumer:
        statement = f"""
            INSERT INTO OUTBOX.consumers AS c (tenant_id, consumer_id, start)
            VALUES (%(tenant)s, %(consumer)s, %(start)s) ON CONFLICT (tenant_id, consumer_id) DO UPDATE
            SET start = %(start)s, last_acked_sequence = NULL, must_reconcile = true, registered_at = now(),
                retired_at = NULL, paused_at = NULL, stopped_for = '', heartbeat_at = NULL, {DUE_NOW}
            WHERE c.retired_at IS NOT NULL RETURNING 1"""
        detail = {"start": start.value}
        with self._query.atomic() as transaction:
            self._audited(statement, transaction, delivery.AUDIT_REGISTERED, consumer_id, detail, by=by, **detail)
            return consumer_of(self._lock(transaction, consumer_id))

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        (row,) = self._query(
            f"SELECT *, {REPLAYS} AS replays FROM (SELECT {HEAD} AS head, now()) h "
            f"LEFT JOIN OUTBOX.consumers c ON {ONE}",
            consumer=consumer_id,
        )
        consumer = consumer_of(row) if row["consumer_id"] else None
        return ConsumerSnapshot(consumer=consumer, head=row["head"], now=row["now"], replays=row["replays"])

    def all(self) -> list[Consumer]:
        rows = self._query("SELECT * FROM OUTBOX.consumers WHERE tenant_id = %(tenant)s ORDER BY consumer_id")
        return [consumer_of(row) for row in rows]

    def wake(self, consumer_ids: Iterable[str]) -> list[str]:
        rows = self._query(
            f"""UPDATE OUTBOX.consumers SET {DUE_NOW}
            WHERE tenant_id = %(tenant)s AND consumer_id = ANY(%(ids)s) AND {POLLABLE} AND next_attempt_at IS NULL
                AND coalesce(last_acked_sequence, -1) < {HEAD} RETURNING consumer_id""",
            ids=list(consumer_ids),
            longest=self._limits.longest_consumer_lease + self._limits.op_timeout,
        )
        return sorted(row["consumer_id"] for row in rows)

    def require_reconcile(self, consumer_id: str, by: str, why: str) -> None:
        changes = f"must_reconcile = true, stopped_for = '', {DUE_NOW}"
        with self._query.atomic() as transaction:
            self._lock(transaction, consumer_id)
            self._apply(delivery.ASK_RECONCILE, consumer_id, changes, transaction, by=by, why=why)

    def skip(self, consumer_id: str, by: str, why: str) -> int:
        changes = f"must_reconcile = false, stopped_for = '', {DUE_NOW}"
        with self._query.atomic() as transaction:
            head: int = self._lock(transaction, consumer_id)["head"]
            self._apply(
                delivery.SKIP, consumer_id, changes, transaction, sequence=head, by=by, why=why, detail={"head": head}
            )
            return head

    def retire(self, consumer_id: str, by: str, why: str) -> bool:
        resolve = f"UPDATE OUTBOX.dead_letters SET {RESOLVE} WHERE {ONE} AND state <> 'resolved'"
        with self._query.atomic() as transaction:
            detail = {"cursor": str(self._lock(transaction, consumer_id, even_retired=True)["last_acked_sequence"])}
            self._query(resolve, transaction, consumer=consumer_id, by=by, why="its consumer was retired")
            return self._apply(
                delivery.RETIRE, consumer_id, "retired_at = now()", transaction, by=by, why=why, detail=detail
            )

    def set_paused(self, consumer_ids: Iterable[str] | None, request: OperatorRequest, *, paused: bool) -> list[str]:
        ids = {one.consumer_id for one in self.all()} if consumer_ids is None else set(consumer_ids)
        code, detail = AUDIT_PAUSED if paused else AUDIT_RESUMED, {"kind": "consumer", "operation": request.operation}
        statement = f"""UPDATE OUTBOX.consumers
            SET paused_at = CASE WHEN %(paused)s THEN now() END, paused_by = %(by)s, paused_why = %(why)s, {DUE_NOW}
            WHERE {ONE} AND retired_at IS NULL AND (paused_at IS NULL) = %(paused)s RETURNING 1"""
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
