"""In-memory concurrency and rate limits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.effects.limits import Limiter
from outbox_core.effects.states import State
from outbox_core.stores.memory.effects.rows import count_of, due_time

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.stores.memory.database import MemoryDatabase
from outbox_core.effects.limits import PermitRequest


class MemoryLimiters:
    """Implements ports.limiters.Limiters."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def read(self, key: str) -> Limiter:
        with self._database.lock:
            return Limiter.of(self._database.get("limiters", key) or {}, self._database.clock.now())

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        with self._database.lock:
            return [row for one in limiter.permits if (row := self._database.get("trigger_effects", one.effect_id))]

    def waiting(
        self, limiter: Limiter, queue: str, limit: int, tenant_id: str | None, paused: Collection[str]
    ) -> Sequence[Mapping[str, Any]]:
        permitted = {permit.effect_id for permit in limiter.permits}
        with self._database.lock:
            rows = list(self._database.documents("trigger_effects").values())
        rows = [row for row in rows if row.get("queue") == (queue or None) and row.get("state") == State.PENDING]
        due = [row for row in rows if (at := due_time(row)) and at <= limiter.now and row["_id"] not in permitted]
        tenants = {row["tenant_id"] for row in due}.difference(paused)
        chosen = tenant_id or min(tenants, key=lambda one: (one <= limiter.last_tenant, one), default=None)
        own = (row for row in due if row["tenant_id"] == chosen)
        return sorted(own, key=lambda row: (count_of(row, "rank"), row["not_before"]))[:limit]

    def grant(self, key: str, request: PermitRequest) -> Limiter:
        with self._database.lock:
            limiter = self.read(key).current(request.flow, request.ended)
            taken = {permit.effect_id for permit in limiter.permits}
            free = [offer for offer in request.offers if offer.effect_id not in taken]
            granted = min(len(free), limiter.available(request.flow, request.count))
            permits = [permit._asdict() for permit in (*limiter.permits, *free[:granted])]
            state = {"owed": limiter.owed_now + granted, "granted_at": limiter.now}
            self._database.put("limiters", {"_id": key, "permits": permits, **state, **request.fields()})
            return self.read(key)
