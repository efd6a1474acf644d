"""Find the limits that apply to the effects of a stored queue, and the limiters that one effect needs."""

from __future__ import annotations

import hashlib
from enum import Enum, auto
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING

from outbox_core.engine.limits.limiters import TENANT_LIMIT
from outbox_core.engine.limits.quotas import HoldOnly, Quota
from outbox_core.engine.limits.turns import LimiterRef
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.runtime import unlimited_quota

if TYPE_CHECKING:
    from collections.abc import Iterable

    from outbox_core.engine.limits.charges import Charges
    from outbox_core.engine.limits.controls import Controls
    from outbox_core.engine.runtime import EngineRuntime

_MAX_TENANT_SLOTS = 1_000


@lru_cache(maxsize=8)
def _slots(count: int) -> Quota:
    return Quota(TENANT_LIMIT, concurrency=min(count, _MAX_TENANT_SLOTS), per_tenant=True)


def queue_quotas(runtime: EngineRuntime, queue: str) -> list[Quota]:
    """Return the limits of a stored queue's task or bot that its calls wait for.

    A worker that lacks the queue's version starts none of its calls, so it must not compete for their permits.
    """
    parsed = StoredQueue.parse(queue)
    if parsed.version.isdecimal() and runtime.lacks_version(parsed):
        return []
    return awaited_in(queue, runtime.quotas(parsed.key))


def awaited_in(queue: str, quotas: Iterable[Quota]) -> list[Quota]:
    """Reduce a lasting limit to its holds, unless this is an entry queue. Calls in other queues have its permits."""
    return [
        HoldOnly(one.key, per_tenant=one.per_tenant, per_key=one.per_key)
        if one.is_lasting and not StoredQueue.parse(queue).is_entry
        else one
        for one in quotas
    ]


class ClaimScope(Enum):
    """Whose calls a claim reads."""

    GIVEN_TENANTS = auto()
    """Each tenant has its own limiters, so the claim serves only the tenants that it is given."""
    ALL_TENANTS = auto()
    """The tenants share a limiter, so the claim chooses among all of them, in turn. It reads the due lines too."""
    DUE_LINES = auto()
    """Each tenant has its own limiters, and the claim is for the parked queue. It serves the lines that are due."""


class Rules:
    """The limits of a stored queue in this process's code and settings, without operators' overrides."""

    def __init__(self, runtime: EngineRuntime, queue: str) -> None:
        self._controls = runtime.controls
        parsed = StoredQueue.parse(queue).named(runtime.default_queue)
        self.queue = str(parsed.unparked)
        """The full name of the stored queue, in its form that is not parked."""
        self.flow = runtime.flow(parsed.task)
        quotas = queue_quotas(runtime, queue) or ([unlimited_quota(parsed.key)] if parsed.is_parked else [])
        self.own = sorted(
            quotas,
            key=lambda one: (not one.is_lasting, isinstance(one, HoldOnly), one.per_key, one.per_tenant, one.key),
        )
        """The limits of the task or bot.

        A lasting one is first, so that calls start in order. The whole ones follow, which claims compete for most.
        """
        slots = runtime.limits.tenant_slots
        self.quotas = [*self.own, _slots(slots)] if slots else self.own
        """The limits of the task or bot, and the setting TENANT_SLOTS."""
        if any(not quota.per_tenant for quota in self.own):
            self.scope = ClaimScope.ALL_TENANTS
        else:
            self.scope = ClaimScope.DUE_LINES if parsed.is_parked else ClaimScope.GIVEN_TENANTS
        self.planned_queue = str(parsed.parked) if self.scope is ClaimScope.DUE_LINES else self.queue
        """The stored queue for which the next claim of this scope is planned."""

    @property
    def has_keys(self) -> bool:
        """Whether a limit is per key."""
        return any(quota.per_key for quota in self.own)

    @property
    def may_park(self) -> bool:
        """Whether calls may have to wait in the line of a tenant or key."""
        return not self.flow.batch and any(quota.is_divided for quota in self.own)

    @property
    def is_plain(self) -> bool:
        """Whether one limit without keys or costs decides, so that a wait cannot end earlier than computed."""
        return len(self.own) <= 1 and not self.flow.has_charges

    def refs(self, tenant_id: str, charges: Charges) -> list[LimiterRef]:
        """Return the limiters from which an effect needs permits."""
        return [LimiterRef(quota, tenant_id, quota.digest_in(charges)) for quota in self.quotas]

    @cached_property
    def digest(self) -> str:
        """A text that changes when the code or an override of a whole limit may end the wait of a line."""
        return rules_digest(self.own, self._controls.stored)


def rules_digest(quotas: Iterable[Quota], controls: Controls) -> str:
    """Return `Rules.digest` for a task with these limits."""
    applied = [controls.applied(quota) for quota in sorted(quotas, key=lambda quota: quota.key) if quota.is_divided]
    values = [(one.key, one.rate, one.burst, one.concurrency, one.per_tenant, one.per_key) for one in applied]
    return hashlib.sha256(repr(values).encode()).hexdigest()[:12]
