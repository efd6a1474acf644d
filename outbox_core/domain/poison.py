"""Count the drain ticks on which an event fails, so that it can be dead-lettered at the limit (E15)."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime, timedelta


@dataclass(frozen=True, slots=True)
class Poison:
    """Failure counts by sequence number. `counted_at` is the server time of the last increment."""

    counts: Mapping[int, int] = field(default_factory=dict)
    counted_at: datetime | None = None

    def counted(self, failing: Iterable[int], now: datetime, interval: timedelta) -> Poison:
        """Increment the counts, unless the last increment was less than `interval` ago.

        Hints and concurrent drains cannot speed this up, because the cursor's revision admits one writer. A
        `counted_at` in the future is treated as expired.
        """
        seqs = set(failing)
        if not seqs:
            return self
        if self.counted_at is not None and self.counted_at <= now < self.counted_at + interval:
            return self
        return Poison({seq: self.counts.get(seq, 0) + 1 for seq in sorted(seqs)}, now)

    def above(self, seq: int) -> Poison:
        """Return only the counts above `seq`, dropping those that the cursor has passed."""
        kept = {failing: count for failing, count in self.counts.items() if failing > seq}
        return self if len(kept) == len(self.counts) else Poison(kept, self.counted_at)
