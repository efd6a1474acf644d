"""Make claims under limits cheaper in local mode, where one claim costs several times as much as an empty task."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.engine.limits.claiming.admission import Admission
from outbox_core.engine.limits.claiming.rules import queue_quotas

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.limits.claiming.attempt import Admitted
    from outbox_core.engine.limits.turns import QueueLimit
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.local.memory.store import MemoryStore

_ROUNDING = timedelta(milliseconds=2)
"""A limiter rounds its wait up, so a claim can succeed this much earlier."""


class ClosedQueues:
    """The stored queues whose last claim has left a whole limit closed. Any write to a limiter opens them again."""

    def __init__(self, store: MemoryStore, runtime: EngineRuntime) -> None:
        self._store = store
        self._runtime = runtime
        self._closed: dict[str, tuple[object, datetime]] = {}

    def admission(self, queue: str) -> Admission | None:
        """Like `Admission.of`, but its claims keep this object up to date."""
        admission = _Admission.of(self._store, self._runtime, queue)
        if admission:
            admission.closed = self
        return admission

    def note(self, queue: str, admitted: Admitted) -> None:
        """Remember for how long a claim has found the queue closed."""
        if any(map(_needs_refused_claims, admitted.limits)):
            return
        for limit in admitted.limits:
            if limit.wait_s:
                self._closed[queue] = self._state(queue), limit.limiter.now + timedelta(seconds=limit.wait_s)

    def until(self, queue: str) -> datetime | None:
        """Return the time before which no call of a queue can start, or None if one may start now."""
        if queue not in self._closed:
            return None
        state, until = self._closed[queue]
        return until if state == self._state(queue) and until - _ROUNDING > self._store.storage.clock.now() else None

    def _state(self, queue: str) -> object:
        return self._store.storage.table("limiters").writes, queue_quotas(self._runtime, queue)


def _needs_refused_claims(limit: QueueLimit) -> bool:
    """Even a refused claim renews turns and tickets, and says when the line of a tenant or key is next read."""
    has_lines = limit.quota.is_divided and (limit.quota.rate or limit.wait_s)
    return bool(has_lines or limit.quota.is_lasting or limit.limiter.ahead or limit.limiter.tickets)


class _Admission(Admission):
    closed: ClosedQueues

    def may_succeed(self) -> bool:
        return not self.closed.until(self.queue)

    def claim(self, tenant_ids: Sequence[str], wanted: int, **options: Any) -> Admitted:  # noqa: ANN401 - as Admission.claim
        admitted = super().claim(tenant_ids, wanted, **options)
        self.closed.note(self.queue, admitted)
        return admitted

    def _spares(self) -> int:
        """No other claim competes for a backlog, and without keys or costs the limits treat all its calls alike."""
        is_uniform = self._runtime.backlogs[self._rules.queue].had_backlog and not self._rules.flow.has_charges
        return 1 if is_uniform else super()._spares()
