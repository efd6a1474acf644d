"""Poll one consumer: take its lease, replay requested dead letters, then deliver and acknowledge new events.

`ConsumerPoll.work` checks for gaps, skips superseded events and calls the observer. Nothing on this path can delete a
card, audit a deletion or send a notification (L08).
"""

from __future__ import annotations

import logging
import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.common.user_code import log_failure, reraise_shutdown, stored_traceback
from outbox_core.errors import (
    EventConflictError,
    LeaseLostError,
    TransientError,
    UnclearCommitError,
    UnreadableEventError,
)
from outbox_core.lifecycle.consumers import LetterState, Poll, PollReport, lag
from outbox_core.lifecycle.delivery import CONTENDED, ConsumerPoll, retry_wait
from outbox_core.lifecycle.heartbeat import ConsumerHeartbeat
from outbox_core.lifecycle.reconcile import why_reconcile
from outbox_core.lifecycle.states import failure_class
from outbox_core.telemetry.context import bound
from outbox_core.telemetry.meters import Alarm

if TYPE_CHECKING:
    from outbox_core.lifecycle.consumers import Consumer, ConsumerSnapshot, DeliveryLetter
    from outbox_core.lifecycle.events import LifecycleEvent
    from outbox_core.lifecycle.observers import Observer
    from outbox_core.lifecycle.store import LifecycleStore
    from outbox_core.runtime import Runtime

_log = logging.getLogger("outbox.lifecycle")


def observe_lifecycle(store: LifecycleStore, runtime: Runtime, observer: Observer) -> PollReport:
    """Poll one consumer for about a second. Return the result and when to poll again.

    An idle poll costs one read and no writes. Only one process at a time works under a consumer id (L07). Raises
    TransientError if the store is unavailable; unacknowledged events are redelivered.
    """
    with bound(tenant=store.tenant_id, consumer=observer.consumer_id, worker=runtime.worker):
        report = _poll(store, runtime, observer)
        runtime.listeners.polled(report)
    return report


def _poll(store: LifecycleStore, runtime: Runtime, observer: Observer) -> PollReport:
    snapshot = store.consumers.look(observer.consumer_id)
    report = PollReport(tenant_id=store.tenant_id, consumer_id=observer.consumer_id, poll=Poll.IDLE)
    if snapshot.consumer is None:
        return replace(report, poll=Poll.UNREGISTERED)
    report = replace(report, lag=lag(snapshot.consumer.cursor, snapshot.head))
    skip_reason = _skip_reason(snapshot.consumer, snapshot, observer)
    if skip_reason is not None:
        return replace(report, poll=skip_reason, wait=retry_wait(snapshot.consumer, snapshot.now))
    sent_at = runtime.clock.monotonic()
    # The thread id excludes other threads, and lets this thread retake a lease that it failed to release.
    owner = f"{runtime.worker}:{threading.get_native_id()}"
    lease = store.consumers.lease(observer.consumer_id, owner, runtime.limits.consumer_lease)
    if lease is None and snapshot.consumer.damaged:
        _alarm(store, runtime, snapshot.consumer)
        return replace(report, poll=Poll.STOPPED)
    if lease is None:
        # Do not back off: the other process may release the lease soon (L15).
        return replace(report, poll=Poll.BUSY, wait=runtime.limits.consumer_poll)
    with ConsumerHeartbeat(store, runtime, lease, sent_at) as heartbeat:
        turn = ConsumerPoll(store, runtime, observer, lease, heartbeat)
        turn.report = replace(turn.report, lag=report.lag)
        try:
            if replay_letters(turn):
                turn.work()
        finally:
            turn.release()
    return turn.report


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


def _alarm(store: LifecycleStore, runtime: Runtime, consumer: Consumer) -> None:
    message = (
        f"tenant {store.tenant_id}: consumer {consumer.consumer_id} is stopped: {consumer.stopped_for}; "
        "repair its document, or retire the consumer and register it again"
    )
    prefix = f"tenant {store.tenant_id}: consumer {consumer.consumer_id}"
    runtime.meters.alarm(Alarm.CONSUMER_STOPPED, prefix, consumer.stopped_for)
    if runtime.log_throttle.is_time(message, runtime.clock.monotonic()):
        _log.error(message)


def replay_letters(turn: ConsumerPoll) -> bool:
    """Redeliver dead letters marked for replay and record the results (L11). Return False if the poll must end."""
    letters = turn.store.consumers.letters(
        consumer_id=turn.observer.consumer_id,
        state=LetterState.REPLAYING,
        limit=turn.runtime.limits.observe_batch,
    )
    for letter in letters:
        if not turn.may_continue():
            return False
        poll = _replay(turn, letter)
        if poll is not Poll.OBSERVED:
            turn.ended(poll, wait=CONTENDED if poll is Poll.RETRYING else None)
            return False
    return True


def _replay(turn: ConsumerPoll, letter: DeliveryLetter) -> Poll:
    consumers, event, event_id = turn.store.consumers, letter.event, letter.event_id
    if event is None:
        return _failed(turn, event_id, UnreadableEventError("the dead letter has no readable event"))
    if turn.store.entities.superseded([event]):
        return _held(consumers.replayed(turn.lease, event_id, why="superseded"))
    try:
        _observe(turn, event)
    except (LeaseLostError, UnclearCommitError):
        return Poll.LOST
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        reraise_shutdown(error)
        # After a transaction conflict, the dead letter stays marked for replay.
        conflict = turn.observer.transactional and isinstance(error, TransientError | EventConflictError)
        return Poll.RETRYING if conflict else _failed(turn, event_id, error)
    turn.report = replace(turn.report, replayed=turn.report.replayed + 1)
    return _held(turn.observer.transactional or consumers.replayed(turn.lease, event_id, why="observed"))


def _observe(turn: ConsumerPoll, event: LifecycleEvent) -> None:
    """Call the observer. A transactional one settles the dead letter in its transaction. Raises LeaseLostError."""
    if not turn.observer.transactional:
        if not turn.holds:
            raise LeaseLostError(f"{turn.named}: the lease expired before dead letter {event.event_id} was observed")
        turn.call(event, replayed=True)
        return
    consumers, lease = turn.store.consumers, turn.lease
    with turn.transaction() as txn:
        turn.call(event, txn, replayed=True)
        txn.commit(lambda open_: consumers.replayed_in(open_, lease, event.event_id, why="observed"))


def _failed(turn: ConsumerPoll, event_id: str, error: BaseException) -> Poll:
    kind = failure_class(error)
    turn.report = replace(turn.report, failed=turn.report.failed + 1)
    log_failure(_log, error, "%s: dead letter %s failed again: %s", turn.named, event_id, kind)
    traceback = stored_traceback(error, messages=False)
    return _held(turn.store.consumers.replay_failed(turn.lease, event_id, failure_class=kind, traceback=traceback))


def _held(matched: bool) -> Poll:  # noqa: FBT001 - the result of a fenced write
    return Poll.OBSERVED if matched else Poll.LOST
