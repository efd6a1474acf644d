"""A tenant's lifecycle stream. Sequence numbers are allocated inside the writer's transaction."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import timedelta

    from outbox_core.domain.lifecycle_event import LifecycleChange, LifecycleEvent, StreamEntry
    from outbox_core.ports.transactions import Transaction


@dataclass(frozen=True, slots=True)
class Page:
    """The stream head, read first, and entries at or below it."""

    head: int
    entries: Sequence[StreamEntry]


class StreamReader(Protocol):
    """The part of `LifecycleStream` that consumers use."""

    def head(self) -> int:
        """Return the last majority-committed sequence number, or 0."""
        ...

    def read_after(self, sequence: int, limit: int) -> Page:
        """Return the head and up to `limit` majority-committed entries above `sequence`, ascending.

        The head is read first, in the same causally consistent session, so every unpruned event up to it is visible.
        """
        ...

    def floor(self) -> int:
        """Return the lowest stored sequence number, or head + 1 if the stream is empty."""
        ...

    def prune(self, up_to: int, older_than: timedelta, limit: int) -> int:
        """Delete events in order, up to sequence number `up_to`, and return the count.

        Stops after `limit` events, or at the first that is younger than `older_than` by server time.
        """
        ...


class LifecycleStream(StreamReader, Protocol):
    """One consistency boundary: lifecycle_sequences and lifecycle_outbox. Every call may raise TransientError.

    An abort rolls back the counter, so sequence numbers follow commit order without gaps. A missing one has therefore
    been pruned (L04, L12).
    """

    def append(self, change: LifecycleChange, transaction: Transaction) -> LifecycleEvent:
        """Store the change in the transaction, with the next sequence number and the server time.

        Raises InvalidInputError for an unknown type (L19) and EventConflictError if the event id exists. Appends are
        serialized: the later of two concurrent transactions gets ContentionError.
        """
        ...
