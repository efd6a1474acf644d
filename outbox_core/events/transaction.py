"""Run a caller's writes and its appends as one transaction."""

from __future__ import annotations

from dataclasses import dataclass
from inspect import isgenerator
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from outbox_core.domain.callbacks import require_finished, require_synchronous
from outbox_core.domain.errors import ContentionError, EventConflictError, InvalidInputError
from outbox_core.events.append import (
    Appended,
    check_event,
    first_by_id,
    new_event,
    number_events,
    tombstone_unused_sequences,
    traced,
    warn_if_reused,
)
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.domain.event import NewEvent
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore
    from outbox_core.ports.transactions import Transaction

_T = TypeVar("_T")

_CONTENTION_PAUSE = 0.02
_CONTENTION_PAUSE_MAX = 0.5

_Seen = TypeVar("_Seen")
_Made = TypeVar("_Made")


class OutboxTransaction:
    """What the body of a transaction holds: the store's session for its own writes, and `append_event`.

    Appends are buffered; they are numbered and inserted as the transaction's last step, outside of which a number
    would make every other writer of the tenant wait. `published` tells their numbers after the commit.
    """

    def __init__(self, store: TenantStore, runtime: Runtime, transaction: Transaction, unused: list[int]) -> None:
        """`unused` receives the numbers that an undone commit had taken: fill them once the transaction is left."""
        self._store = store
        self._runtime = runtime
        self._transaction = transaction
        self._unused = unused
        self._buffered: list[NewEvent] = []
        self._new: set[str] = set()
        self._last_writes: list[Callable[[Transaction], None]] = []
        self._published: dict[str, Appended] = {}

    @property
    def transaction(self) -> Transaction:
        """The port's transaction, for calls of other ports."""
        return self._transaction

    @property
    def session(self) -> Any:  # noqa: ANN401 - the one named leak
        """The store's own session (pymongo's ClientSession), to be passed to each of the body's writes."""
        return self._transaction.session

    @property
    def database(self) -> Any:  # noqa: ANN401 - the one named leak
        """The store's own database handle."""
        return self._transaction.database

    @property
    def published(self) -> Mapping[str, Appended]:
        """After the commit: each appended event by its id."""
        return self._published

    def append_event(self, event: NewEvent, *, new: bool = False) -> None:
        """Append when the transaction commits; an event id that the log has is left out. InvalidInputError at once.

        `new` says that the event must not be left out: the commit then raises EventConflictError.
        """
        check_event(event, self._runtime.limits)
        if new:
            self._new.add(event.event_id)
        with self._runtime.spans.append(self._store.tenant_id, [event]) as carrier:
            self._buffered += traced([event], carrier)

    def append(self, **event: Any) -> str:  # noqa: ANN401 - the keywords of new_event
        """As `append_event`, from the keywords of `new_event`; return the event id."""
        built = new_event(self._runtime.entropy, **event)
        self.append_event(built)
        return built.event_id

    def at_last(self, write: Callable[[Transaction], None]) -> None:
        """Have a write done right before the commit: one that others wait for must not stand open for long."""
        self._last_writes.append(write)

    def commit(self, last_write: Callable[[Transaction], None] | None = None) -> None:
        """Number and insert what was appended, do the last writes, and commit.

        Raises EventConflictError, ContentionError, or what `last_write` raises, all undone; UnclearCommitError where it
        may have happened.
        """
        log = self._store.log
        wanted = first_by_id(self._buffered)
        present = log.find(wanted) if wanted else {}
        if self._new & present.keys():
            raise EventConflictError(duplicates=self._new & present.keys())
        fresh = [event for event_id, event in wanted.items() if event_id not in present]
        allocation = log.allocate(len(fresh)) if fresh else None
        if allocation is not None:
            self._unused.extend(allocation.seqs)
            log.insert(number_events(self._store.tenant_id, fresh, allocation), self._transaction)
        for write in (*self._last_writes, *([last_write] if last_write else ())):
            write(self._transaction)
        self._transaction.commit()
        self._unused.clear()
        self._published = {event_id: Appended(event_id, seq, duplicate=True) for event_id, seq in present.items()}
        if allocation is not None:
            self._published |= {
                event.event_id: Appended(event.event_id, seq) for seq, event in zip(allocation.seqs, fresh, strict=True)
            }
            if not allocation.was_undrained:
                self._runtime.hints.turn(self._store.tenant_id)
        warn_if_reused(self._store, self._buffered, self._published)


def run_in_transaction(store: TenantStore, runtime: Runtime, body: Callable[[OutboxTransaction], _T]) -> _T:
    """Run `body` in a transaction, commit it with its appends, and return what it returned (E02).

    The body may run more than once (contention, an event id that raced): it must write through the transaction alone.
    Raises, everything undone, what the body raises (the driver's own errors too), TransientError where the store did
    not answer, and after GAP_GRACE of them ContentionError or EventConflictError. Raises UnclearCommitError where the
    commit may have happened: running again with the same event ids then appends nothing twice, but repeats the body's
    other writes.
    """
    require_synchronous(body, "body")
    give_up = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    pause = _CONTENTION_PAUSE
    while True:
        unused: list[int] = []
        try:
            with store.transactions.begin() as transaction:
                outbox_transaction = OutboxTransaction(store, runtime, transaction, unused)
                result = body(outbox_transaction)
                # The caller consumes a lazy view of results, but an unstarted function body has written nothing.
                if not isinstance(result, map) and not (isgenerator(result) and result.__name__ == "<genexpr>"):
                    require_finished(result, "body", InvalidInputError)
                outbox_transaction.commit()
                return result
        except (ContentionError, EventConflictError) as error:
            if runtime.clock.monotonic() >= give_up:
                raise ContentionError(f"met others for longer than the grace: {error}") from error
        finally:
            # A number whose commit is unclear may hold its event: the unique index then refuses the tombstone.
            tombstone_unused_sequences(store, unused)
        runtime.clock.sleep(pause * runtime.entropy.jitter())
        pause = min(2 * pause, _CONTENTION_PAUSE_MAX)


def retry_transaction(store: TenantStore, runtime: Runtime, body: Callable[[OutboxTransaction], _T]) -> _T:
    """Run `body` as `run_in_transaction` does, also again where its commit may have happened: it must find out.

    Raises TransientError where the store did not answer for GAP_GRACE.
    """
    give_up = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    return retry_transient(runtime.clock, give_up, lambda: run_in_transaction(store, runtime, body))


@dataclass(frozen=True, slots=True)
class Once(Generic[_Seen, _Made]):
    """What a transaction read first, and either the number that its event had already, or what it made."""

    seen: _Seen
    known: int | None
    made: _Made | None
    published: Mapping[str, Appended]


def run_once(
    store: TenantStore,
    runtime: Runtime,
    event_id: str,
    read: Callable[[Transaction], _Seen],
    write: Callable[[OutboxTransaction, _Seen], _Made],
) -> Once[_Seen, _Made]:
    """Run `read`, then `write`, in one transaction; where the log has the event, only `read`.

    The log is asked in the transaction: by a read of its own it might not have an event yet whose change `read` sees.
    `write` must write what `read` has read: whoever commits the same event meanwhile then collides with it. Both may
    run more than once. Asks a store that does not answer again for GAP_GRACE; raises TransientError after that, and the
    same call may then be made again.
    """

    def body(transaction: OutboxTransaction) -> tuple[_Seen, int | None, _Made | None, OutboxTransaction]:
        seen = read(transaction.transaction)
        known = store.log.find([event_id], transaction.transaction).get(event_id)
        return seen, known, None if known is not None else write(transaction, seen), transaction

    seen, known, made, transaction = retry_transaction(store, runtime, body)
    return Once(seen, known, made, transaction.published)
