"""The public API for deleting and restoring the rows of an application's PostgreSQL table."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.domain.identity import Id, as_id, require_id
from outbox_core.domain.lifecycle_event import CARD_DELETED, CARD_RESTORED
from outbox_core.domain.observer import forbid_in_observer
from outbox_core.lifecycle.consumers import audit_fields
from outbox_core.ports.lifecycle import RowChange

if TYPE_CHECKING:
    from outbox_core.domain.lifecycle_event import LifecycleEvent
    from outbox_core.ports.lifecycle import RowWriter


class Rows:
    """A tenant's rows, returned by `Outbox.rows(tenant)`.

    `connection` is a psycopg connection, or a SQLAlchemy session or connection. The change, its event and its audit
    record join that transaction, which the caller commits. Until then, the tenant's other writers wait.

    InvalidInputError, RowNotFoundError and ConfigurationError leave the transaction usable. After any other error,
    roll it back.
    """

    def __init__(self, writer: RowWriter, tenant: Id, process_id: str) -> None:
        self._writer = writer
        self._tenant_id = require_id(as_id(tenant), "tenant")
        self._process_id = process_id

    def delete(self, row_id: Id, *, connection: object, by: str = "", why: str = "") -> LifecycleEvent | None:
        """Set the row's `deleted_at` and return the event, or None if the row is already deleted."""
        return self._write(CARD_DELETED, row_id, connection, by, why)

    def restore(self, row_id: Id, *, connection: object, by: str = "", why: str = "") -> LifecycleEvent | None:
        """Clear the row's `deleted_at` and return the event, or None if the row is not deleted."""
        return self._write(CARD_RESTORED, row_id, connection, by, why)

    def _write(self, event_type: str, row_id: Id, connection: object, by: str, why: str) -> LifecycleEvent | None:
        forbid_in_observer(f"write {event_type}")
        change = RowChange(self._tenant_id, as_id(row_id), event_type, *audit_fields(by, why), self._process_id)
        return self._writer.write(connection, change)
