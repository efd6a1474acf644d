"""Options and results for replaying or discarding dead letters in bulk."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

from outbox_core.domain.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

DEFAULT_RATE = 50
MAX_RATE = 100_000
"""Dead letters per second. Workers run replays at full speed, so a low rate protects a recovering service."""

MAX_REPORTED_FAILURES = 1_000


class Settling(StrEnum):
    """The action to take on a dead letter."""

    REPLAY = "replay"
    """Make an effect due with its attempts reset, rematch a dead event, or repeat a delivery."""

    DISCARD = "discard"
    """Settle the dead letter without running it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleReport:
    """The result of one replay or discard operation.

    `settled` counts dead letters replayed or discarded, `taken` those that another operation settled first, and
    `failed` those that remain. `failures` gives the first 1,000 reasons by id. `rows` counts effects created for
    rematched events. Dead letters from `until` onwards were skipped. `ended` is False if the process was interrupted;
    repeat the call to continue.
    """

    settled: int = 0
    taken: int = 0
    failed: int = 0
    rows: int = 0
    failures: Mapping[str, str] = field(default_factory=dict)
    until: datetime | None = None
    ended: bool = True

    @property
    def seen(self) -> int:
        """The number of dead letters processed."""
        return self.settled + self.taken + self.failed

    def __add__(self, other: SettleReport) -> SettleReport:
        failures = dict([*self.failures.items(), *other.failures.items()][:MAX_REPORTED_FAILURES])
        return SettleReport(
            settled=self.settled + other.settled,
            taken=self.taken + other.taken,
            failed=self.failed + other.failed,
            rows=self.rows + other.rows,
            failures=failures,
            until=self.until or other.until,
            ended=self.ended and other.ended,
        )


def require_rate(rate: object) -> int:
    """Return a rate in dead letters per second. Raises InvalidInputError if it is invalid."""
    if isinstance(rate, bool) or not isinstance(rate, int) or not 1 <= rate <= MAX_RATE:
        raise InvalidInputError(
            f"rate: {rate!r:.40} must be a whole number of dead letters per second, from 1 to {MAX_RATE}"
        )
    return rate
