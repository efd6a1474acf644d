"""In-memory concurrency and rate limits."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.effects.flow import unlimited_queue
from outbox_core.effects.limits import Limiter, Survey, next_waiting
from outbox_core.effects.states import State
from outbox_core.stores.effects import CLAIM_ORDER
from outbox_core.stores.memory.expressions import select

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.effects.limits import PermitRequest
    from outbox_core.stores.memory.database import MemoryDatabase


class MemoryLimiters:
    """A `LimiterStore` in memory."""

    def __init__(self, database: MemoryDatabase) -> None:
        self._database = database

    def read(self, key: str) -> Limiter:
        with self._database.lock:
            return Limiter.of(self._database.get("limiters", key) or {}, self._database.clock.now())

    def permitted(self, limiter: Limiter) -> Sequence[Mapping[str, Any]]:
        with self._database.lock:
            found = [self._database.get("trigger_effects", permit.effect_id) for permit in limiter.permits]
        return [effect for effect in found if effect]

    def survey(self, key: str, queue: str, tenant_id: str | None) -> Survey:  # noqa: ARG002 - `waiting` reads the queue
        with self._database.lock:
            limiter = self.read(key)
            return Survey(limiter, self.permitted(limiter))

    def waiting(
        self, limiter: Limiter, queue: str, limit: int, tenant_id: str | None, paused: Collection[str]
    ) -> Sequence[Mapping[str, Any]]:
        query = {"queue": queue or None, "state": State.PENDING.value, "not_before": {"$lte": limiter.now}}
        with self._database.lock:
            found = select(self._database.documents("trigger_effects"), query, limiter.now, CLAIM_ORDER)
        return next_waiting(found, limiter, tenant_id, paused)[:limit]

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

    def refund(self, key: str, count: int, since: datetime) -> None:
        with self._database.lock:
            if stored := self._database.get("limiters", key):
                self._database.put("limiters", {**stored, "owed": self.read(key).refunded(count, since)})

    def exempt(self, queue: str, tenant_id: str, effect_ids: Collection[str]) -> None:
        query = {"_id": {"$in": list(effect_ids)}, "tenant_id": tenant_id, "state": State.PENDING.value, "queue": queue}
        with self._database.lock:
            for effect in select(self._database.documents("trigger_effects"), query, self._database.clock.now()):
                self._database.put("trigger_effects", {**effect, "queue": unlimited_queue(queue) or None})
