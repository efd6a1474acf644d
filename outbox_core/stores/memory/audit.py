"""A tenant's in-memory audit log."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, require_own
from outbox_core.errors import ContentionError
from outbox_core.store import AuditRecord
from outbox_core.stores.memory.documents import Fields, storable_document
from outbox_core.stores.memory.transactions import inside

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.stores.memory.database import Document, MemoryDatabase, MemoryTransaction

_AUDIT = "run_audit"


class MemoryAuditLog:
    """Implements ports.audit.AuditLog."""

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
        document = {
            "_id": join_key(self._tenant_id, code, what),
            "tenant_id": self._tenant_id,
            "code": code,
            "subject": subject,
            "at": self._database.clock.now(),
            "by": by,
            "why": why,
            "detail": dict(detail),
        }
        return self._database.insert(_AUDIT, storable_document(document), transaction) is None

    def rows(self, *, code: str | None = None, subject: str | None = None, limit: int = 100) -> Sequence[AuditRecord]:
        with self._database.lock:
            found = [
                document
                for document in reversed(list(self._database.documents(_AUDIT).values()))
                if document["tenant_id"] == self._tenant_id
                and code in {None, document["code"]}
                and subject in {None, document["subject"]}
            ]
        # For equal timestamps, the latest write comes first.
        found.sort(key=lambda document: document["at"], reverse=True)
        return [_row(document) for document in found[:limit]]

    def subjects(self, codes: Iterable[str], among: Iterable[str]) -> frozenset[str]:
        asked, wanted = set(among), set(codes)
        with self._database.lock:
            return frozenset(
                document["subject"]
                for document in self._database.documents(_AUDIT).values()
                if document["tenant_id"] == self._tenant_id
                and document["subject"] in asked
                and document["code"] in wanted
            )


def _row(document: Document) -> AuditRecord:
    fields = Fields(document)
    return AuditRecord(
        tenant_id=fields.text("tenant_id", None),
        audit_id=fields.text("_id", None),
        code=fields.text("code", None),
        subject=fields.text("subject"),
        at=fields.instant("at"),
        by=fields.text("by"),
        why=fields.text("why"),
        detail=fields.mapping("detail"),
    )
