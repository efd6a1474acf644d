"""The leases of all tenants in memory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.leases import MAX_OVERDUE
from outbox_core.stores.codec.effects import EFFECTS
from outbox_core.stores.codec.leases import decode_leases, overdue_filter
from outbox_core.stores.memory.expressions import select

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.effects.leases import Lease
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
