"""A tenant's in-memory audit log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, require_own
from outbox_core.errors import ContentionError
from outbox_core.stores.codec.audit import audit_document, decode_audit
from outbox_core.stores.memory.database import inside, storable_document

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.store import AuditRecord
    from outbox_core.stores.memory.database import MemoryDatabase, MemoryTransaction

_AUDIT = "run_audit"


class MemoryAuditLog:
    """The AuditLog in memory."""

    def __init__(self, database: MemoryDatabase, tenant_id: str) -> None:
        self._database = database
        self._tenant_id = tenant_id

    def record(self, event: LifecycleEvent, by: str, why: str, transaction: Transaction) -> None:
        require_own(self._tenant_id, event.tenant_id, "an event")
        opened = inside(transaction)
        detail: dict[str, str | int] = {"event_id": event.event_id, "sequence": event.sequence}
        with self._database.lock:
            if not self.write(event.event_type, event.task_id, event.event_id, by, why, detail, opened):
                if opened is not None:
                    opened.undo()
                raise ContentionError(f"lifecycle event {event.event_id} already has an audit record")

    def note(self, code: str, subject: str, request: OperatorRequest, transaction: Transaction) -> None:
        with self._database.lock:
            self.write(code, subject, request.operation, request.by, request.why, {}, inside(transaction))

    def write(
        self,
        code: str,
        subject: str,
        what: str,
        by: str,
        why: str,
        detail: Mapping[str, str | int],
        transaction: MemoryTransaction | None = None,
    ) -> bool:
        """Write an audit record keyed by `code` and `what`. Return False if it exists."""
        key = join_key(code, what)
        now = self._database.clock.now()
        document = audit_document(
            self._tenant_id, key=key, code=code, subject=subject, at=now, by=by, why=why, detail=detail
        )
        return self._database.insert(_AUDIT, storable_document(document), transaction) is None

    def rows(self, *, code: str | None = None, subject: str | None = None, limit: int = 100) -> Sequence[AuditRecord]:
        found = [
            document
            for document in reversed(self._database.of_tenant(_AUDIT, self._tenant_id))
            if code in {None, document["code"]} and subject in {None, document["subject"]}
        ]
        # For equal timestamps, the latest write comes first.
        found.sort(key=lambda document: document["at"], reverse=True)
        return [decode_audit(document) for document in found[:limit]]

    def subjects(self, codes: Iterable[str], among: Iterable[str]) -> frozenset[str]:
        wanted = set(codes)
        documents = self._database.of_tenant(_AUDIT, self._tenant_id)
        return frozenset(among) & {document["subject"] for document in documents if document["code"] in wanted}
