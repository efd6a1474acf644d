"""Poll one consumer: take and renew its lease, replay requested dead letters, then deliver new events.

`ConsumerPoll.work` checks for gaps, skips superseded events and calls the observer. Nothing on this path can delete a
card, audit a deletion or send a notification (L08). Replays are part of the poll, so that they work wherever the
observer is hosted (L11).
"""

from __future__ import annotations

import logging
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.tracebacks import stored_traceback
from outbox_core.common.user_code import log_failure, reraise_shutdown
from outbox_core.engine.run.running import acting_for
from outbox_core.engine.telemetry.context import bound
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import (
    EventConflictError,
    LeaseLostError,
    TransientError,
    UnclearCommitError,
    UnreadableEventError,
)
from outbox_core.observers.consumers import LetterState, Poll, PollReport, lag
from outbox_core.observers.delivery import CONTENDED, ConsumerPoll, WorkerLostError, retry_wait, why_reconcile
from outbox_core.observers.events import CARD_RESTORED
from outbox_core.observers.leases import ConsumerHeartbeat, KeptLease, follows_crash, owner_name
from outbox_core.observers.states import failure_class

if TYPE_CHECKING:
    from outbox_core.observers.consumers import Consumer, ConsumerSnapshot, DeliveryLetter
    from outbox_core.observers.events import LifecycleEvent
    from outbox_core.observers.observers import Observer
    from outbox_core.observers.runtime import ObserverRuntime
    from outbox_core.observers.store.protocols import LifecycleStore

_log = logging.getLogger("outbox.lifecycle")


def observe_lifecycle(
    store: LifecycleStore, runtime: ObserverRuntime, observer: Observer, kept: KeptLease | None = None
) -> PollReport:
    """Poll one consumer for about a second. Return the result and when to poll again.

    An idle poll costs one read and no writes. Only one process at a time works under a consumer id (L07). Raises
    TransientError if the store is unavailable; unacknowledged events are redelivered. With `kept`, the lease is
    taken even without work, and is not released.
    """
    with bound(tenant=store.tenant_id, consumer=observer.consumer_id, worker=runtime.worker):
        report = _poll(store, runtime, observer, kept)
        runtime.listeners.polled(report)
    return report


def _poll(store: LifecycleStore, runtime: ObserverRuntime, observer: Observer, kept: KeptLease | None) -> PollReport:
    snapshot = store.consumers.look(observer.consumer_id)
    report = PollReport(tenant_id=store.tenant_id, consumer_id=observer.consumer_id, poll=Poll.IDLE)
    if snapshot.consumer is None:
        return replace(report, poll=Poll.UNREGISTERED)
    report = replace(report, lag=lag(snapshot.consumer.cursor, snapshot.head))
    skip_reason = _skip_reason(snapshot.consumer, snapshot, observer)
    # Do not back off: the other process may release the lease soon (L15).
    busy = replace(report, poll=Poll.BUSY, wait=runtime.limits.consumer_poll)
    if kept and skip_reason is Poll.IDLE and not (kept.is_held or kept.take(store, runtime)):
        return busy
    if skip_reason is not None:
        return replace(report, poll=skip_reason, wait=retry_wait(snapshot.consumer, snapshot.now))
    sent_at = runtime.clock.monotonic()
    lease = store.consumers.lease(observer.consumer_id, owner_name(runtime), runtime.limits.consumer_lease)
    if lease is None and snapshot.consumer.damaged:
        _alarm(store, runtime, snapshot.consumer)
        return replace(report, poll=Poll.STOPPED)
    if lease is None:
        return busy
    with acting_for(store.tenant_id), ConsumerHeartbeat(store, runtime, lease, sent_at) as heartbeat:
        leased = ConsumerPoll(store, runtime, observer, lease, heartbeat)
        leased.after_crash = follows_crash(snapshot, lease)
        leased.report = replace(leased.report, lag=report.lag)
        try:
            if _replay_letters(leased):
                leased.work()
        finally:
            leased.release(kept)
    return leased.report


def _skip_reason(consumer: Consumer, snapshot: ConsumerSnapshot, observer: Observer) -> Poll | None:
    """Return the reason to skip this poll, or None if there is work."""
    if consumer.retired_at is not None:
        return Poll.RETIRED
    if consumer.paused_at is not None:
        return Poll.PAUSED
    # Taking the lease repairs a non-numeric fence. With any other damage, the lease cannot be taken.
    if snapshot.replays or consumer.damaged:
        return None
    if consumer.stopped_for and observer.reconcile is None:
        return Poll.STOPPED
    behind = consumer.cursor is None or consumer.cursor < snapshot.head or why_reconcile(consumer, snapshot.head)
    if not behind:
        return Poll.IDLE
    return Poll.RETRYING if retry_wait(consumer, snapshot.now) is not None else None


def _alarm(store: LifecycleStore, runtime: ObserverRuntime, consumer: Consumer) -> None:
    prefix = f"tenant {store.tenant_id}: consumer {consumer.consumer_id}"
    message = (
        f"{prefix} is stopped: {consumer.stopped_for}; "
        "repair its document, or retire the consumer and register it again"
    )
    runtime.meters.alarm(Alarm.CONSUMER_STOPPED, prefix, consumer.stopped_for)
    if runtime.log_throttle.is_time(message, runtime.clock.monotonic()):
        _log.error(message)


def _replay_letters(leased: ConsumerPoll) -> bool:
    """Redeliver dead letters marked for replay and record the results (L11). Return False if the poll must end."""
    letters = leased.store.consumers.letters(
        consumer_id=leased.observer.consumer_id,
        state=LetterState.REPLAYING,
        limit=leased.runtime.limits.observe_batch,
    )
    for letter in letters:
        if not leased.may_continue():
            return False
        poll = _replay(leased, letter)
        if poll is Poll.OBSERVED:
            leased.forget_attempts(letter.event_id)
        if poll is not Poll.OBSERVED:
            leased.ended(poll, wait=CONTENDED if poll is Poll.RETRYING else None)
            return False
    return True


def _replay(leased: ConsumerPoll, letter: DeliveryLetter) -> Poll:
    consumers = leased.store.consumers
    event = letter.event
    event_id = letter.event_id
    if event is None:
        return _failed(leased, event_id, UnreadableEventError("the dead letter has no readable event"))
    if leased.after_crash and leased.count_crash(event_id) > 1:  # The stream waits, so only one crash is retried.
        return _failed(leased, event_id, WorkerLostError())
    entities = leased.store.entities
    # The consumer has passed the row's later events, so a restore must not follow a later deletion either.
    if entities.superseded([event]) or (event.event_type == CARD_RESTORED and not entities.is_live(event.task_id)):
        return _held(consumers.replayed(leased.lease, event_id, why="superseded"))
    try:
        _observe(leased, event)
    except (LeaseLostError, UnclearCommitError):
        return Poll.LOST
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        reraise_shutdown(error)
        # After a transaction conflict, the dead letter stays marked for replay.
        conflict = leased.observer.transactional and isinstance(error, TransientError | EventConflictError)
        return Poll.RETRYING if conflict else _failed(leased, event_id, error)
    leased.report = replace(leased.report, replayed=leased.report.replayed + 1)
    return _held(leased.observer.transactional or consumers.replayed(leased.lease, event_id, why="observed"))


def _observe(leased: ConsumerPoll, event: LifecycleEvent) -> None:
    """Call the observer. A transactional one settles the dead letter in its transaction. Raises LeaseLostError."""
    if not leased.observer.transactional:
        if not leased.holds:
            raise LeaseLostError(
                f"{leased.log_prefix}: the lease expired before dead letter {event.event_id} was observed"
            )
        leased.call(event, replayed=True)
        return
    consumers = leased.store.consumers
    with leased.transaction() as txn:
        leased.call(event, txn, replayed=True)
        txn.commit(lambda open_: consumers.replayed_in(open_, leased.lease, event.event_id, why="observed"))


def _failed(leased: ConsumerPoll, event_id: str, error: BaseException) -> Poll:
    kind = failure_class(error)
    leased.report = replace(leased.report, failed=leased.report.failed + 1)
    log_failure(_log, error, "%s: dead letter %s failed again: %s", leased.log_prefix, event_id, kind)
    traceback = stored_traceback(error, messages=False)
    return _held(leased.store.consumers.replay_failed(leased.lease, event_id, failure_class=kind, traceback=traceback))


def _held(matched: bool) -> Poll:  # noqa: FBT001 - the result of a fenced write
    return Poll.OBSERVED if matched else Poll.LOST
