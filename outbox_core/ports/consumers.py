"""The consumers of one tenant's lifecycle stream: registrations, cursors, dead letters, and their audit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.domain.consumer import Consumer, ConsumerSnapshot, DeliveryLetter, Lease, LetterState, Start
    from outbox_core.domain.dead_letter import DeadFilter, LetterGroup, OperatorRequest, Place
    from outbox_core.domain.lifecycle_event import StreamEntry
    from outbox_core.ports.transactions import Transaction


class Consumers(Protocol):
    """One consistency boundary: a consumer's record, dead letters and audit records.

    Any call may raise TransientError and still have taken effect. Times are server times. A write under a lease filters
    on tenant, consumer, fence and not retired, and on the previous cursor if it moves the cursor. It returns False if
    nothing matched, except that a retry of a successful write returns True.
    """

    def register(self, consumer_id: str, start: Start, by: str) -> Consumer:
        """Register and return a consumer. Audited.

        An existing consumer is unchanged, including its start. A retired one is reactivated without a cursor and must
        reconcile first (L14).
        """
        ...

    def look(self, consumer_id: str) -> ConsumerSnapshot:
        """Return the consumer, stream head and server time in one majority read."""
        ...

    def all(self) -> Sequence[Consumer]:
        """Return all decodable consumers in id order, including retired ones."""
        ...

    def lease(self, consumer_id: str, owner: str, duration: timedelta) -> Lease | None:
        """Take the lease with the next fence. Return None if leased by another, unknown, retired or paused (L07).

        A lease that ends beyond the maximum duration plus OP_TIMEOUT counts as expired. An owner can retake its own
        lease, because a process never polls one consumer concurrently.
        """
        ...

    def renew(self, lease: Lease, duration: timedelta) -> bool:
        """Extend the lease to at least `duration` from now and record the heartbeat."""
        ...

    def acknowledge(self, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()) -> bool:
        """Move the cursor from `read` to `sequence` and clear the failed attempts (L06).

        `superseded` lists the ids of events skipped as obsolete (L18). They share one audit record, written in the same
        transaction.
        """
        ...

    def acknowledge_in(
        self, transaction: Transaction, lease: Lease, *, read: int | None, sequence: int, superseded: Sequence[str] = ()
    ) -> None:
        """Like `acknowledge`, in the observer's transaction. Raises LeaseLostError, which aborts it."""
        ...

    def fail(self, lease: Lease, *, event_id: str, attempts: int, delay: timedelta, failure_class: str) -> bool:
        """Record the failed attempts at the next event and schedule its retry (L09)."""
        ...

    def park(
        self,
        lease: Lease,
        entry: StreamEntry,
        *,
        read: int | None,
        attempts: int,
        failure_class: str,
        traceback: str = "",
    ) -> bool:
        """Store the dead letter, audit `consumer-poisoned`, and move the cursor, in one transaction (L10)."""
        ...

    def reconciled(self, lease: Lease, *, head: int, why: str) -> bool:
        """Finish reconciling: set the cursor to the `head` read beforehand (L12). Audited.

        Only the fence is checked. The old cursor may have any value, even above `head`.
        """
        ...

    def begin(self, lease: Lease) -> bool:
        """Set the cursor to 0 for a consumer that has none and starts at the beginning."""
        ...

    def stop(self, lease: Lease, why: str) -> bool:
        """Stop the consumer, with a reason, until an operator requests `reconcile` or `skip`."""
        ...

    def rest(self, lease: Lease, *, idle: bool, delay: timedelta) -> bool:
        """Release the lease and schedule a poll after `delay`. Increment idle polls if `idle`, else reset them (L15).

        The fence is unchanged, and late writes under this lease are rejected.
        """
        ...

    def wake(self, consumer_ids: Iterable[str]) -> Sequence[str]:
        """Make these consumers due now if they are idle and lag or have no cursor. Return the ids woken.

        Consumers that await a retry or are leased, paused, stopped or retired are unchanged.
        """
        ...

    def require_reconcile(self, consumer_id: str, by: str, why: str) -> None:
        """Make the consumer reconcile at its next poll. Audited.

        Raises ConsumerNotFoundError or ConsumerRetiredError.
        """
        ...

    def skip(self, consumer_id: str, by: str, why: str) -> int:
        """Move the cursor to the head without reconciling, and return the head. Audited.

        The operator is responsible for missed events. Revokes any lease. Raises like `require_reconcile`.
        """
        ...

    def retire(self, consumer_id: str, by: str, why: str) -> bool:
        """Retire the consumer, so that it no longer blocks pruning (L14). Audited.

        Resolves its dead letters and revokes any lease. Returns False if already retired. Raises ConsumerNotFoundError.
        """
        ...

    def set_paused(self, consumer_ids: Iterable[str] | None, said: OperatorRequest, *, paused: bool) -> Sequence[str]:
        """Pause or resume these consumers (None for all) and return the ids this operation changed (O09). Audited.

        Retired consumers are skipped. `Pauses.all` lists each pause.
        """
        ...

    def letters(
        self, *, consumer_id: str | None = None, state: LetterState | None = None, after: str = "", limit: int = 100
    ) -> Sequence[DeliveryLetter]:
        """Return dead letters sorted by consumer and event id. `after` is a `letter_key`."""
        ...

    def letter(self, consumer_id: str, event_id: str) -> DeliveryLetter:
        """Return a dead letter, or raise LetterNotFoundError."""
        ...

    def dead(self, asked: DeadFilter, *, after: Place | None = None, limit: int = 100) -> Sequence[Mapping[str, Any]]:
        """Return raw unresolved dead letters after `after`, sorted by `parked_at` and key.

        Those without a valid `parked_at` are omitted; other damage does not break pagination. Only the delivery kind
        matches. Reads only the documents it returns.
        """
        ...

    def dead_counts(self, asked: DeadFilter) -> Mapping[LetterGroup, int]:
        """Count what `dead` would return, by consumer and error class, using only the index."""
        ...

    def ask_replay(
        self,
        consumer_id: str,
        event_id: str,
        by: str,
        why: str,
        operation: str = "",
        *,
        upto: datetime | None = None,
    ) -> bool:
        """Queue an unresolved dead letter for the consumer's next poll. Audited as `consumer-replayed` (L11).

        Returns False if it is replaying or resolved, or failed again after `upto`. If this `operation` already queued
        it, returns True without writing, whatever its current state. Raises LetterNotFoundError, ConsumerRetiredError,
        ConsumerNotFoundError, or DefinitiveError if the dead letter is damaged.
        """
        ...

    def replayed(self, lease: Lease, event_id: str, *, why: str) -> bool:
        """Resolve a dead letter whose replay succeeded or was skipped, as `why` records."""
        ...

    def replayed_in(self, transaction: Transaction, lease: Lease, event_id: str, *, why: str) -> None:
        """Like `replayed`, in the observer's transaction. Raises LeaseLostError, which aborts it."""
        ...

    def replay_failed(self, lease: Lease, event_id: str, *, failure_class: str, traceback: str = "") -> bool:
        """Mark a dead letter unresolved after a failed replay, and set `parked_at` to now."""
        ...

    def resolve(
        self,
        consumer_id: str,
        event_id: str,
        by: str,
        why: str,
        operation: str = "",
        *,
        upto: datetime | None = None,
    ) -> bool:
        """Resolve a dead letter, even a damaged one, without delivering it. Audited.

        Returns False if it is already resolved or failed again after `upto`. If this `operation` already resolved it,
        returns True without writing. Raises LetterNotFoundError.
        """
        ...

    def prune_letters(self, older_than: timedelta, limit: int) -> int:
        """Delete dead letters resolved more than `older_than` ago and return the count. Unresolved ones stay (L13)."""
        ...

    def lags(self) -> Mapping[str, int]:
        """Return for each consumer that is not retired how many events it has not acknowledged."""
        ...

    def oldest_unacknowledged(self) -> Mapping[str, datetime]:
        """Return the time of each lagging consumer's oldest unacknowledged event."""
        ...


def letter_key(consumer_id: str, event_id: str) -> str:
    """Return the pagination key for `letters`."""
    return f"{consumer_id}|{event_id}"
