"""Sequence numbers: the contiguous prefix of a log, its gaps and their age.

A gap's age counts from when a drain could first see it, never from an event's timestamp (E05). Drains record marks of
the highest allocated sequence number. A gap expires once a mark at or above it is older than the grace period, so an
abandoned block of any size costs one grace period.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.limits import MAX_MARKS

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from datetime import datetime, timedelta


@dataclass(frozen=True, slots=True)
class Mark:
    """At server time `at`, all sequence numbers up to `last_seq` had been allocated."""

    last_seq: int
    at: datetime


@dataclass(frozen=True, slots=True)
class Horizon:
    """A log's contents at one moment: the highest inserted sequence number and the gaps below it."""

    highest: int
    holes: tuple[tuple[int, int], ...] = ()

    def covers(self, seq: int) -> bool:
        """Return whether `seq` was in the log at that moment."""
        return seq <= self.highest and not any(first <= seq <= last for first, last in self.holes)


def contiguous_length(after: int, seqs: Sequence[int]) -> int:
    """Count how many of the ascending `seqs` follow `after` without a gap."""
    count = 0
    for count, seq in enumerate(seqs):
        if seq != after + 1 + count:
            return count
    return len(seqs)


def missing_between(after: int, seqs: Iterable[int], upto: int) -> list[tuple[int, int]]:
    """Return the ranges (first, last) of numbers in (after, upto] that are not among the ascending `seqs`."""
    gaps: list[tuple[int, int]] = []
    expected = after + 1
    for seq in seqs:
        if seq > upto:
            break
        if seq > expected:
            gaps.append((expected, seq - 1))
        expected = seq + 1
    if expected <= upto:
        gaps.append((expected, upto))
    return gaps


def over_age(marks: Iterable[Mark], now: datetime, grace: timedelta) -> int:
    """Return the sequence number up to which gaps have outlasted `grace`, or 0."""
    return max((mark.last_seq for mark in marks if now - mark.at >= grace), default=0)


def with_mark(
    marks: Sequence[Mark], new: Mark, cursor_seq: int, interval: timedelta, grace: timedelta
) -> tuple[Mark, ...]:
    """Return the marks with `new` added if one is due, and obsolete ones removed.

    A mark is obsolete if it is at or below the cursor, covered by an expired mark, or in the future (the server clock
    can step back in a failover).
    """
    live = [m for m in marks if m.last_seq > cursor_seq and m.at <= new.at]
    reached = over_age(live, new.at, grace)
    kept = [m for m in live if m.last_seq > reached or (m.last_seq == reached and new.at - m.at >= grace)]
    if new.last_seq > max(cursor_seq, reached) and (not kept or new.at - max(m.at for m in kept) >= interval):
        kept.append(new)
    return tuple(kept[-MAX_MARKS:])
