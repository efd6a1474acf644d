"""A tenant's log: sequence numbers, events, tombstones and the undrained flag."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.event import Event, LogEntry, Undecodable
    from outbox_core.domain.sequence import Horizon
    from outbox_core.ports.transactions import Transaction


@dataclass(frozen=True, slots=True)
class Allocation:
    """`count` sequence numbers from `first_seq`. `now` is server time; `was_undrained` is the flag's previous value."""

    first_seq: int
    count: int
    now: datetime
    was_undrained: bool

    @property
    def seqs(self) -> range:
        """The allocated sequence numbers."""
        return range(self.first_seq, self.first_seq + self.count)


@dataclass(frozen=True, slots=True)
class Head:
    """The highest allocated sequence number and the server time of the read."""

    last_seq: int
    now: datetime


class EventLog(Protocol):
    """One consistency boundary: the counter, its undrained flag and the events.

    Any call may raise TransientError and still have taken effect.
    """

    def allocate(self, count: int) -> Allocation:
        """Allocate `count` sequence numbers and set the undrained flag in one write, outside any transaction.

        A retry allocates new ones. The first become a gap, which is filled after the grace period.
        """
        ...

    def insert(self, events: Sequence[Event], transaction: Transaction | None = None) -> None:
        """Store events at their sequence numbers, durably on a majority.

        If an event id or sequence number is taken, stores the other events and raises EventConflictError, which aborts
        any transaction. Raises InvalidInputError, writing nothing, if an event cannot be stored. A retry after a lost
        response raises EventConflictError with ids that `find` can resolve.
        """
        ...

    def fill(self, seqs: Sequence[int]) -> int:
        """Tombstone missing sequence numbers, lowest first, within FILL_TIME. Return the count written.

        Those taken meanwhile are unchanged. See docs/decisions/0001.
        """
        ...

    def find(self, event_ids: Iterable[str], transaction: Transaction | None = None) -> Mapping[str, int]:
        """Return sequence numbers by event id, using a majority read or the transaction."""
        ...

    def get(self, event_ids: Iterable[str]) -> Mapping[str, Event | Undecodable]:
        """Return events by id, in one majority read."""
        ...

    def read_after(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        """Return up to `limit` majority-committed entries above `seq`, ascending.

        `bare` leaves `data` and `trace` empty; they can be large and matching does not need them.
        """
        ...

    def read_before(self, seq: int, limit: int, *, bare: bool = False) -> Sequence[LogEntry]:
        """Like `read_after`, but below `seq` and descending."""
        ...

    def of_card(self, card_id: str, *, before: int | None = None, limit: int = 100) -> Sequence[LogEntry]:
        """Return up to `limit` board events of a card below sequence number `before`, newest first."""
        ...

    def head(self) -> Head:
        """Return the highest allocated sequence number, or 0."""
        ...

    def horizon(self, after: int) -> Horizon:
        """Return the highest inserted sequence number and the gaps between `after` and it, using a majority read.

        `after` is the tenant's cursor: nothing at or below it is missing.
        """
        ...

    def clear_undrained(self, reached_seq: int) -> bool:
        """Clear the flag if nothing above `reached_seq` was allocated. Return whether it is clear (E16).

        A tenant that never appended is clear.
        """
        ...

    def flag_undrained(self) -> bool:
        """Set the flag if the tenant has a counter. Return whether it was clear."""
        ...
