"""What a worker reads and writes about the leases of all tenants."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol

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


class LeaseStore(Protocol):
    """Every call may raise TransientError."""

    def overdue(self, within: timedelta) -> Sequence[Lease]:
        """Return up to MAX_OVERDUE leases that have ended or will end `within` this time.

        It is one command, which reads no other effects. It sees renewals that are not on a majority yet.
        """

    def check_writes(self) -> None:
        """Make a small write that changes a document, and return once it is on a majority."""
