"""A tenant's audit log. Each deletion and restore is recorded in the transaction that makes it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.lifecycle_event import LifecycleEvent
    from outbox_core.ports.transactions import Transaction


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditRow:
    """What was done, to what, by whom and why. `subject` is a card, or a consumer; `detail` holds ids and counts."""

    tenant_id: str
    audit_id: str
    code: str
    subject: str
    at: datetime
    by: str = ""
    why: str = ""
    detail: Mapping[str, str | int]


class AuditLog(Protocol):
    """Immutable records in run_audit. Every call may raise TransientError."""

    def record(self, event: LifecycleEvent, by: str, why: str, transaction: Transaction) -> None:
        """Record a change in the transaction, with the event type as its code.

        Raises ContentionError if another writer has already recorded the event.
        """
        ...

    def rows(self, *, code: str | None = None, subject: str | None = None, limit: int = 100) -> Sequence[AuditRow]:
        """Return audit records, newest first."""
        ...

    def subjects(self, codes: Iterable[str], among: Iterable[str]) -> frozenset[str]:
        """Return the subjects in `among` that have a record with one of `codes`."""
        ...
