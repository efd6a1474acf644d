"""A tenant's slots. Slice slots are stored in tenant_slots, and the drain slot on the cursor document."""

from __future__ import annotations

from datetime import datetime
from typing import TYPE_CHECKING, Any

from outbox_core.ports.slots import AnyLane, Lane

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.adapters.memory.database import MemoryDatabase
    from outbox_core.domain.limits import Limits
    from outbox_core.ports.runtime import Entropy

COLLECTIONS = {Lane.SLICE: "tenant_slots", Lane.DRAIN: "trigger_cursors"}
"""The collection that stores each lane's slots, in a list named after the lane."""


class MemorySlots:
    """Implements ports.slots.Slots."""

    def __init__(self, database: MemoryDatabase, tenant_id: str, limits: Limits, entropy: Entropy) -> None:
        self._database = database
        self._tenant_id = tenant_id
        self._limits = limits
        self._entropy = entropy

    def take(self, lane: AnyLane, hold: timedelta) -> str | None:
        """See the port."""
        token = self._entropy.token()
        with self._database.lock:
            live = self._live(lane)
            free = (not hold or len(live) < self._cap(lane)) and not self._paused(lane)
            self._write(lane, [*live, self._slot(token, hold)] if free else live)
        return token if free else None

    def rotate(self, lane: AnyLane, token: str, hold: timedelta) -> str | None:
        """See the port."""
        fresh = self._entropy.token()
        return fresh if self._replace(lane, token, fresh, hold) else None

    def extend(self, lane: AnyLane, token: str, hold: timedelta) -> bool:
        """See the port."""
        return self._replace(lane, token, token, hold)

    def give_back(self, lane: AnyLane, token: str) -> bool:
        """See the port."""
        with self._database.lock:
            slots = self._stored(lane)
            kept = [slot for slot in slots if slot["token"] != token]
            if len(kept) == len(slots):
                return False
            self._write(lane, kept)
            return len(slots) >= self._cap(lane)

    def _replace(self, lane: AnyLane, token: str, fresh: str, hold: timedelta) -> bool:
        with self._database.lock:
            if all(slot["token"] != token for slot in self._stored(lane)):
                return False
            live = self._live(lane)
            if self._paused(lane):
                self._write(lane, [slot for slot in live if slot["token"] != token])
                return False
            self._write(lane, [self._slot(fresh, hold) if slot["token"] == token else slot for slot in live])
            return any(slot["token"] == token for slot in live)

    def _paused(self, lane: AnyLane) -> bool:
        mark = (self._database.get(_collection(lane), self._tenant_id) or {}).get("paused_at")
        return isinstance(mark, datetime)

    def _cap(self, lane: AnyLane) -> int:
        return 1 if lane is Lane.DRAIN else self._limits.slice_slots

    def _live(self, lane: AnyLane) -> list[dict[str, Any]]:
        """Return unexpired slots that end within the longest hold, allowing for a delayed command."""
        now, reach = self._database.clock.now(), self._limits.longest_hold + self._limits.op_timeout
        return [slot for slot in self._stored(lane) if now < slot["until"] <= now + reach]

    def _stored(self, lane: AnyLane) -> list[dict[str, Any]]:
        return list((self._database.get(_collection(lane), self._tenant_id) or {}).get(lane.value, ()))

    def _slot(self, token: str, hold: timedelta) -> dict[str, Any]:
        return {"token": token, "until": self._database.clock.now() + hold}

    def _write(self, lane: AnyLane, slots: Sequence[dict[str, Any]]) -> None:
        collection = _collection(lane)
        before = self._database.get(collection, self._tenant_id) or {
            "_id": self._tenant_id,
            "tenant_id": self._tenant_id,
        }
        self._database.put(collection, {**before, lane.value: list(slots)})


def _collection(lane: AnyLane) -> str:
    return COLLECTIONS[lane if isinstance(lane, Lane) else Lane.SLICE]
