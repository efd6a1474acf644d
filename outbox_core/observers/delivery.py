"""Deliver the events after a consumer's cursor in order, or reconcile the consumer, while holding its lease."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, TypeAlias, TypeVar

from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.common.tracebacks import stored_traceback
from outbox_core.common.user_code import log_failure, require_finished, reraise_shutdown
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import (
    EventConflictError,
    InvalidInputError,
    LeaseLostError,
    TransientError,
    UnclearCommitError,
    UnreadableEventError,
)
from outbox_core.events.transaction import OutboxTransaction, open_transaction
from outbox_core.observers.consumers import FailedAttempts, Poll, PollReport, Start, resume_after
from outbox_core.observers.events import LifecycleEvent, UnreadableEvent
from outbox_core.observers.observers import Observation, Reconciliation, observing
from outbox_core.observers.states import MAX_ATTEMPTS, failure_class, retry_delay
from outbox_core.observers.store.protocols import MongoLifecycle

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import BotTransaction, Transaction
    from outbox_core.observers.consumers import Consumer, Lease
    from outbox_core.observers.events import StreamEntry
    from outbox_core.observers.leases import ConsumerHeartbeat, KeptLease
    from outbox_core.observers.observers import Observer
    from outbox_core.observers.runtime import ObserverRuntime
    from outbox_core.observers.store.protocols import LifecycleStore, StreamPage


CONTENDED = timedelta(seconds=1)
"""Delay after a transaction conflict, which does not count as a failed attempt."""

RECONCILING = "#reconcile"
"""Placeholder event id for a failed reconciliation."""

_T = TypeVar("_T")
_log = logging.getLogger("outbox.lifecycle")


class WorkerLostError(Exception):
    """Stands for a lease that expired during a delivery."""


def retry_wait(consumer: Consumer, now: datetime) -> timedelta | None:
    """Return the time until a failing consumer's next attempt, or None if it need not wait."""
    failing = consumer.failing
    return None if failing is None or failing.next_attempt_at <= now else failing.next_attempt_at - now


def why_reconcile(consumer: Consumer, head: int) -> str:
    """Return why the consumer's stored state requires reconciliation, or "" if it does not (L12)."""
    if consumer.must_reconcile:
        return "reconciliation was requested"
    if consumer.cursor is None:
        return "it starts at the latest event" if consumer.start is Start.LATEST else ""
    if consumer.cursor < 0:
        return "its cursor is invalid"
    return f"its cursor {consumer.cursor} is above the head {head}" if consumer.cursor > head else ""


class ConsumerPoll:
    """One poll under a consumer's lease. `report` holds the result. `after_crash` is set until that is counted."""

    def __init__(
        self,
        store: LifecycleStore,
        runtime: ObserverRuntime,
        observer: Observer,
        lease: Lease,
        heartbeat: ConsumerHeartbeat,
    ) -> None:
        self.store = store
        self.runtime = runtime
        self.observer = observer
        self.lease = lease
        self._heartbeat = heartbeat
        self._time_limit = observer.limit(runtime.limits)
        self._cursor = lease.consumer.cursor
        self._failing = lease.consumer.failing
        self.after_crash = False
        # Cap the duration so that other processes do not wait long for the lease.
        duration = min(runtime.limits.slice_time, runtime.limits.consumer_lease / 3)
        self._deadline = runtime.clock.monotonic() + duration.total_seconds()
        is_last = self._failing is not None and self._failing.attempts + 1 >= MAX_ATTEMPTS
        in_batches = observer.idempotent or observer.transactional
        # The crash of a batch counts against its first event, so a last attempt is made alone.
        self._batch_size = runtime.limits.observe_batch if in_batches and not is_last else 1
        self.report = PollReport(tenant_id=store.tenant_id, consumer_id=observer.consumer_id, poll=Poll.OBSERVED)

    def work(self) -> None:
        """Reconcile if required, otherwise deliver events until the head or the deadline."""
        consumer = self.lease.consumer
        delay = retry_wait(consumer, self.lease.taken_at)
        if delay is not None:
            self.ended(Poll.RETRYING, wait=delay)
            return
        while self.may_continue():
            page = self._read()
            why = why_reconcile(consumer, page.head) if self._cursor == consumer.cursor else ""
            if not (why or self._is_contiguous(page)):
                why = f"events after {self._after} are gone"
            if why:
                self._reconcile(page.head, why)
                return
            if self._cursor is None:
                if not self.store.consumers.begin(self.lease):
                    self.ended(Poll.LOST)
                    return
                self._cursor = 0
            if not self._deliver_page(page) or self._after >= page.head:
                return

    def release(self, kept: KeptLease | None = None) -> None:
        """Release the lease and schedule the next poll, or pass the lease to `kept`, unless it was lost."""
        if self.report.poll is Poll.LOST:
            return
        delay = self.runtime.limits.consumer_poll * self.runtime.entropy.jitter()
        if self.report.more:
            delay = timedelta(0)
        elif self.report.wait is not None:
            delay = self.report.wait
        try:
            if not (kept and kept.take(self.store, self.runtime)):
                self.store.consumers.release(self.lease, idle=False, delay=delay)
        except TransientError as error:
            _log.warning("%s: could not release the lease, which will expire instead: %s", self.log_prefix, error)

    # Crashes.

    def count_crash(self, event_id: str) -> int:
        """Record the expired lease as an attempt at an event, and return its attempts. The next one is not delayed."""
        self.after_crash = False
        self._batch_size = 1  # Any event of the batch may have caused it.
        attempts = 1 + self._attempts(event_id)
        kind = WorkerLostError.__name__
        _log.warning("%s: its lease expired during attempt %d at %s", self.log_prefix, attempts, event_id)
        self.store.consumers.fail(
            self.lease, event_id=event_id, attempts=attempts, delay=timedelta(0), failure_class=kind
        )
        self._failing = FailedAttempts(
            event_id=event_id, attempts=attempts, next_attempt_at=self.lease.taken_at, failure_class=kind
        )
        return attempts

    def forget_attempts(self, event_id: str) -> None:
        """Clear the crashes of a replay that has ended."""
        if self._attempts(event_id) and self._cursor is not None:
            self._acknowledged(self._cursor, (), 0)

    def _crashed(self, entry: StreamEntry) -> bool:
        """Count a crash at the next event, or park it after its last attempt. Return True if the poll may continue."""
        if self._attempts(entry.event_id) + 1 < MAX_ATTEMPTS:
            self.count_crash(entry.event_id)
            return True
        self.after_crash = False
        return self._failed(entry, WorkerLostError("the lease expired during the delivery"))

    # Reading the stream.

    def may_continue(self, *, begun: bool = False) -> bool:
        """Return whether the poll may continue. If not, set `report.more`.

        The deadline does not apply to the first event, so that a slow store cannot prevent all progress.
        """
        report = self.report
        begun = begun or bool(report.observed or report.failed or report.superseded or report.parked or report.replayed)
        in_time = not begun or self.runtime.clock.monotonic() < self._deadline
        proceed = in_time and self._heartbeat.holds and not self.runtime.stopping()
        if not proceed:
            self.report = replace(self.report, more=True)
        return proceed

    def _read(self) -> StreamPage:
        """Read the page after the cursor.

        A gap means that events were pruned before or during the read. A second read confirms it (L12). Every
        number is checked, because checking only the first would miss concurrent pruning.
        """
        page = self.store.stream.read_after(self._after, self.runtime.limits.observe_batch)
        if self._is_contiguous(page):
            return page
        return self.store.stream.read_after(self._after, self.runtime.limits.observe_batch)

    def _is_contiguous(self, page: StreamPage) -> bool:
        return page.is_complete(self._after, self.runtime.limits.observe_batch)

    @property
    def holds(self) -> bool:
        """Whether the lease is known to be held. User code is called only while it is."""
        return self._heartbeat.holds

    # Reconciling.

    def _reconcile(self, head: int, why: str) -> None:
        """Pass every live card to the observer, then set the cursor to `head`, which was read before the cards.

        Concurrent changes commit above that head and are delivered afterwards. Failures are retried indefinitely with
        the same backoff as events.
        """
        if not self.holds:
            self.ended(Poll.LOST)
            return
        if self.observer.reconcile is None:
            self._stop(why)
            return
        if self.after_crash:
            self.count_crash(RECONCILING)
        reconciliation = Reconciliation(
            tenant=self.store.tenant_id,
            consumer_id=self.observer.consumer_id,
            why=why,
            cards=self.store.entities.live(),
        )
        try:
            self._run(self.observer.reconcile, reconciliation, RECONCILING, self.runtime.limits.max_time_limit)
        except BaseException as error:  # noqa: BLE001 - user code may raise anything
            reraise_shutdown(error)
            attempts = 1 + self._attempts(RECONCILING)
            message = "%s could not reconcile (%s), attempt %d: %s"
            log_failure(_log, error, message, self.log_prefix, why, attempts, type(error).__name__)
            self._retry_later(RECONCILING, attempts, error)
            return
        if not self.store.consumers.reconciled(self.lease, head=head, why=why):
            self.ended(Poll.LOST)
            return
        _log.info("%s reconciled (%s) and continues after event %d", self.log_prefix, why, head)
        self.report = replace(self.report, reconciled=True, more=True, lag=0)

    def _stop(self, why: str) -> None:
        """Stop a consumer that cannot reconcile, until an operator intervenes."""
        self.runtime.meters.alarm(Alarm.CONSUMER_STOPPED, self.log_prefix, why)
        if not self.lease.consumer.stopped_for:
            _log.error(
                "%s must reconcile (%s) and its observer has no reconcile=; give it one, or accept the loss with "
                "`outbox consumers reconcile --tenant %s %s --skip`",
                self.log_prefix,
                why,
                self.store.tenant_id,
                self.observer.consumer_id,
            )
        self.ended(Poll.STOPPED if self.store.consumers.stop(self.lease, why) else Poll.LOST)

    # Delivering events.

    def _deliver_page(self, page: StreamPage) -> bool:
        """Deliver the page's entries. Return False if the poll must end."""
        start = self._after
        while entries := page.entries[self._after - start :]:  # The page has no gaps.
            self.report = replace(self.report, lag=page.head - self._after)
            if not self.may_continue():
                return False
            first = entries[0]
            if self.after_crash:
                proceed = self._crashed(first)
            elif isinstance(first, UnreadableEvent):
                proceed = self._unreadable(first)
            else:
                events = _readable(entries[: self._batch_size])
                proceed = self._transact(events) if self.observer.transactional else self._observe(events)
            if not proceed:
                return False
        self.report = replace(self.report, lag=page.head - self._after)
        return True

    def _observe(self, events: Sequence[LifecycleEvent]) -> bool:
        """Call a non-transactional observer, then acknowledge. A crash in between causes redelivery (L06)."""
        superseded = self.store.entities.superseded(events)
        skipped: list[str] = []
        reached = self._after
        observed = 0
        failed: tuple[LifecycleEvent, BaseException] | None = None
        for event in events:
            if event.sequence in superseded:
                skipped.append(event.event_id)
            elif (observed and not self.may_continue(begun=True)) or not self.holds:
                break
            else:
                try:
                    self.call(event)
                except BaseException as error:  # noqa: BLE001 - user code may raise anything
                    reraise_shutdown(error)
                    failed = (event, error)
                    break
                observed += 1
            reached = event.sequence
        if reached > self._after and not self._acknowledged(reached, skipped, observed):
            return False
        return failed is None or self._failed(*failed)

    def _transact(self, events: Sequence[LifecycleEvent]) -> bool:
        """Commit a transactional observer's writes and the cursor together: it sees each event exactly once (L06)."""
        skipped: list[str] = []
        reached = self._after
        observed = 0
        event = events[0]
        try:
            with self.transaction() as txn:
                superseded = self.store.entities.superseded(events, txn.transaction)
                for event in events:
                    if event.sequence in superseded:
                        skipped.append(event.event_id)
                    elif observed and not self.may_continue(begun=True):
                        break
                    else:
                        self.call(event, txn)
                        observed += 1
                    reached = event.sequence
                txn.commit(self._acknowledging(reached, skipped))
        except (LeaseLostError, UnclearCommitError):
            # After an unknown commit result, the next poll rereads the cursor.
            self.ended(Poll.LOST)
            return False
        except (TransientError, EventConflictError) as error:
            _log.warning("%s: transaction aborted and will be retried: %s", self.log_prefix, error)
            self.ended(Poll.RETRYING, wait=CONTENDED * self.runtime.entropy.jitter())
            return False
        except BaseException as error:  # noqa: BLE001 - user code may raise anything
            reraise_shutdown(error)
            if event is events[0]:
                return self._failed(event, error)
            # The earlier events were rolled back too. Redeliver them in a batch that stops before this one.
            self._batch_size = events.index(event)
            return True
        self._advance(reached, skipped, observed)
        return True

    @contextmanager
    def transaction(self) -> Iterator[ObserverTransaction]:
        """Open a transaction, suspending lease renewals that would conflict with it. Raises LeaseLostError."""
        with self._heartbeat.quiet(self._time_limit + TRANSACTIONAL_MARGIN) as held:
            if not held:
                raise LeaseLostError(f"{self.log_prefix}: the lease was lost")
            with observer_transaction(self.store, self.runtime) as transaction:
                yield transaction

    def _acknowledging(self, reached: int, skipped: Sequence[str]) -> Callable[[Transaction], None]:
        read = self._cursor
        return lambda open_: self.store.consumers.acknowledge_in(
            open_, self.lease, read=read, sequence=reached, superseded=skipped
        )

    def call(self, event: LifecycleEvent, transaction: BotTransaction | None = None, *, replayed: bool = False) -> None:
        """Call the observer. Propagates its exceptions, and raises BotOverstayedError if it times out."""
        event_id = event.event_id
        observation = Observation(
            event=event,
            consumer_id=self.observer.consumer_id,
            own=event.writer_process_id == self.runtime.writer,
            attempt=1 + self._attempts(event_id),
            replayed=replayed,
            transaction=transaction,
        )
        self._run(self.observer.function, observation, event_id, self._time_limit)

    def _run(self, function: Callable[[_T], object], argument: _T, event_id: str, limit: timedelta) -> None:
        """Call user code. Renewal stops after `limit`, and the fence rejects stale writes."""
        runtime = self.runtime
        consumer_id = self.observer.consumer_id
        self._heartbeat.call_deadline = runtime.clock.monotonic() + limit.total_seconds()
        try:
            with runtime.scope(consumer_id, event_id), observing(consumer_id), runtime.interrupt.limit(limit):
                require_finished(function(argument), "reconcile" if event_id == RECONCILING else "the observer")
        finally:
            self._heartbeat.call_deadline = None

    def _unreadable(self, entry: UnreadableEvent) -> bool:
        if not entry.unknown:
            return self._failed(entry, UnreadableEventError(entry.why))
        message = f"{self.log_prefix}: {entry.why}"
        self.runtime.meters.alarm(Alarm.UNKNOWN_LIFECYCLE_EVENT, self.log_prefix, entry.why)
        if self.runtime.log_throttle.is_time(message, self.runtime.clock.monotonic()):
            _log.error("%s; waiting for a process of the version that wrote it", message)
        self.ended(Poll.UNKNOWN, wait=self.runtime.limits.consumer_idle_cap)
        return False

    def _failed(self, entry: StreamEntry, error: BaseException) -> bool:
        """Record a failure, dead-lettering after the last attempt. Return True if the poll may continue (L09, L10)."""
        attempts = 1 + self._attempts(entry.event_id)
        kind = failure_class(error)
        self.report = replace(self.report, failed=self.report.failed + 1)
        if attempts < MAX_ATTEMPTS:
            message = "%s: event %s failed on attempt %d, retrying in %d s: %s"
            delay_s = retry_delay(attempts).total_seconds()
            log_failure(_log, error, message, self.log_prefix, entry.event_id, attempts, delay_s, kind)
            self._retry_later(entry.event_id, attempts, error)
            return False
        if not self.store.consumers.dead_letter(
            self.lease,
            entry,
            read=self._cursor,
            attempts=attempts,
            failure_class=kind,
            traceback=stored_traceback(error, messages=False),
        ):
            self.ended(Poll.LOST)
            return False
        self.runtime.meters.alarm(Alarm.CONSUMER_DEAD_LETTER, self.log_prefix, kind)
        log_failure(
            _log,
            error,
            "%s: event %s dead-lettered after %d attempts: %s",
            self.log_prefix,
            entry.event_id,
            attempts,
            kind,
        )
        self._advance(entry.sequence, (), 0)
        self.report = replace(self.report, parked=self.report.parked + 1)
        return True

    def _retry_later(self, event_id: str, attempts: int, error: BaseException) -> None:
        delay = retry_delay(attempts)
        kind = failure_class(error)
        if self.store.consumers.fail(self.lease, event_id=event_id, attempts=attempts, delay=delay, failure_class=kind):
            self.ended(Poll.RETRYING, wait=delay)
        else:
            self.ended(Poll.LOST)

    def _acknowledged(self, reached: int, skipped: Sequence[str], observed: int) -> bool:
        if not self.store.consumers.acknowledge(self.lease, read=self._cursor, sequence=reached, superseded=skipped):
            self.ended(Poll.LOST)
            return False
        self._advance(reached, skipped, observed)
        return True

    def _advance(self, sequence: int, skipped: Sequence[str], observed: int) -> None:
        self._cursor = sequence
        self._failing = None
        self.report = replace(
            self.report, observed=self.report.observed + observed, superseded=self.report.superseded + len(skipped)
        )

    # Poll state.

    @property
    def _after(self) -> int:
        return resume_after(self._cursor)

    @property
    def log_prefix(self) -> str:
        """The tenant and the consumer, as log messages and alarms name them."""
        return f"tenant {self.store.tenant_id}: consumer {self.observer.consumer_id}"

    def _attempts(self, event_id: str) -> int:
        failing = self._failing
        return failing.attempts if failing is not None and failing.event_id == event_id else 0

    def ended(self, poll: Poll, wait: timedelta | None = None) -> None:
        """Record the poll's result and the delay before the next poll."""
        more = self.report.more and wait is None  # The deadline may have set it before the failure.
        self.report = replace(self.report, poll=poll, wait=wait, more=more)


def _readable(entries: Sequence[StreamEntry]) -> list[LifecycleEvent]:
    """Return the events before the first entry that cannot be read."""
    events: list[LifecycleEvent] = []
    for entry in entries:
        if isinstance(entry, UnreadableEvent):
            break
        events.append(entry)
    return events


class PlainTransaction:
    """A transaction in a database that has no event log."""

    def __init__(self, transaction: Transaction) -> None:
        self.transaction = transaction
        self.session = transaction.session
        self.database = transaction.database

    def append(self, **_event: object) -> str:
        """Raise InvalidInputError."""
        raise InvalidInputError("events are stored in MongoDB and cannot join a PostgreSQL transaction")

    def commit(self, last_write: Callable[[Transaction], None]) -> None:
        """Make a last write and commit."""
        last_write(self.transaction)
        self.transaction.commit()


ObserverTransaction: TypeAlias = OutboxTransaction | PlainTransaction


@contextmanager
def observer_transaction(store: LifecycleStore, runtime: ObserverRuntime) -> Iterator[ObserverTransaction]:
    """Open a transaction, which can also append events and enqueue tasks if the store has them."""
    if not isinstance(store, MongoLifecycle):
        with store.transactions.begin() as plain:
            yield PlainTransaction(plain)
        return
    with open_transaction(store.tenant, runtime) as transaction:
        yield transaction
