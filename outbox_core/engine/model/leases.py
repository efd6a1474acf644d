"""Define the types with which a worker renews leases, and finds the expired leases of all tenants.

A lease is the time for which a claim reserves an effect. The worker renews it until the outcome is stored. If the
worker dies, the lease expires, and any worker can reclaim the effect, which makes it pending again.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

    from outbox_core.engine.model.stored_queues import StoredQueue

MAX_OVERDUE = 5_000

LOCKING_CLAIM = "locking_claim"
"""The field with the id of an effect's last claim that has held a lock, which is a limit with a concurrency of 1."""


def holds_lock(document: Mapping[str, Any]) -> bool:
    """Return whether the current claim of an effect holds a lock."""
    return LOCKING_CLAIM in document and document[LOCKING_CLAIM] == document.get("claim_id")


class Held(NamedTuple):
    """The id of an effect together with the id of one of its claims."""

    effect_id: str
    claim_id: str


@dataclass(frozen=True, slots=True)
class Renewal:
    """The result of renewing leases. An effect is in neither set if its renewal could not be written."""

    renewed: frozenset[Held]
    lost: frozenset[Held]
    """The effects that no longer have the worker's claim."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lease:
    """The lease of a claimed effect, which `ends` at a server time."""

    effect_id: str
    tenant_id: str
    claim_id: str
    worker: str
    ends: datetime
    expired: bool

    @property
    def held(self) -> Held:
        """The effect and its claim."""
        return Held(self.effect_id, self.claim_id)


class Ends(StrEnum):
    """Which runs a worker ends when it cannot renew their leases."""

    ORDERED = "ordered"
    """Only the runs that have an ordering key or a lock. It is the default, as an outage restarts every ended run."""
    LIMITED = "limited"
    """Only the runs that have a separate queue, as under a limit, or an ordering key."""
    ALL = "all"
    """Every run. Under TENANT_SLOTS, every run counts as limited."""

    def covers(self, queue: StoredQueue, ordering_key: str, *, holds_lock: bool) -> bool:
        """Return whether the run of an effect with this stored queue and ordering key is ended."""
        return self is Ends.ALL or holds_lock or bool(ordering_key or (self is Ends.LIMITED and queue.task))
