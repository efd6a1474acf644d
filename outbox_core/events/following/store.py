"""The reads across tenants that followers need."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from datetime import datetime

    from outbox_core.events.model import LogEntry


class LogCounter(NamedTuple):
    """The state of a tenant's sequence numbers."""

    last_seq: int
    """The highest number that has been allocated. Its event may not have committed."""

    numbered_at: datetime | None
    """The server time of that allocation."""


class SizedEntry(NamedTuple):
    """An entry of a log, with the number of bytes that were read for it."""

    entry: LogEntry
    size: int
