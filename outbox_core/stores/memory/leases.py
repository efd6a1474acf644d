"""The leases of all tenants in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.leases import MAX_OVERDUE
from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.codec.leases import decode_leases, ends_update, overdue_filter
from outbox_core.stores.codec.workers import WORKERS
from outbox_core.stores.memory.expressions import select, updated

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.effects.leases import Ends, Lease
    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryLeases:
    """A `LeaseStore` in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def overdue(self, within: timedelta) -> Sequence[Lease]:
        with self._database.lock:
            now = self._database.clock.now()
            found = select(self._database.documents(EFFECTS), overdue_filter(within), now)
        return decode_leases({**effect, "now": now} for effect in found[:MAX_OVERDUE])

    def check_writes(self) -> None:
        """Do nothing: writes to memory cannot stall."""

    def record_ends(self, worker: str, ends: Ends) -> None:
        database = self._database
        with database.lock:
            stored = database.get(WORKERS, worker) or {"_id": worker}
            database.put(WORKERS, updated(stored, ends_update(ends), database.clock.now()))
