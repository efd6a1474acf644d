"""What a worker reads and writes about the leases of all tenants."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol

from outbox_core.engine.model.stored_queues import task_of

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

MAX_OVERDUE = 5_000


class Held(NamedTuple):
    """An effect under one claim."""

    effect_id: str
    claim_id: str


@dataclass(frozen=True, slots=True)
class Renewal:
    """The effects whose leases were `renewed`, and those whose claims were `lost`. The others could not be written."""

    renewed: frozenset[Held]
    lost: frozenset[Held]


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
    """The runs that a worker ends when it cannot renew their leases. Under TENANT_SLOTS, every run is limited."""

    LIMITED = "limited"
    ALL = "all"

    def covers(self, queue: str, ordering_key: str) -> bool:
        """Return whether the run of an effect with this stored queue and ordering key is ended."""
        return self is Ends.ALL or bool(task_of(queue) or ordering_key)


class LeaseStore(Protocol):
    """Every call may raise TransientError."""

    def overdue(self, within: timedelta) -> Sequence[Lease]:
        """Return up to MAX_OVERDUE leases that have ended or will end `within` this time.

        It is one command, which reads no other effects. It sees renewals that are not on a majority yet.
        """

    def check_writes(self) -> None:
        """Make a small write that changes a document, and return once it is on a majority."""

    def record_ends(self, worker: str, ends: Ends) -> None:
        """Record that a worker ends these runs itself, so that reclaiming their effects uses no attempt.

        A worker that is cut off cannot be told from one that the effect has killed. So this spares each effect at most
        MAX_EFFECT_ATTEMPTS times.
        """
