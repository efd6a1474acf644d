"""Poll one consumer: give its observer the events after its cursor, in order, and acknowledge them.

An event's way: is there something to do (here), is the stream whole from the cursor on (`ConsumerPoll.work`), is the
event still to be acted on, what does the observer say, and what is written of that. Nothing on it can delete, audit a
deletion, or notify (L08).
"""

from __future__ import annotations

import logging
import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from outbox_core.domain.consumer import LetterState, Poll, PollReport, lag
from outbox_core.domain.delivery import failure_class
from outbox_core.domain.errors import (
    EventConflictError,
    LeaseLostError,
    TransientError,
    UnclearCommitError,
    UnreadableEventError,
)
from outbox_core.domain.failures import log_failure, reraise_shutdown, stored_traceback
from outbox_core.domain.lifecycle_event import superseded
from outbox_core.lifecycle.delivery import CONTENDED, ConsumerPoll, put_off
from outbox_core.lifecycle.heartbeat import ConsumerHeartbeat
from outbox_core.lifecycle.reconcile import why_reconcile
from outbox_core.ports.log_context import bound
from outbox_core.ports.telemetry import Alarm

if TYPE_CHECKING:
    from outbox_core.domain.consumer import Consumer, ConsumerSnapshot, DeliveryLetter
    from outbox_core.domain.lifecycle_event import LifecycleEvent
    from outbox_core.domain.observer import Observer
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.lifecycle")


def observe_lifecycle(store: TenantStore, runtime: Runtime, observer: Observer) -> PollReport:
    """Let one consumer observe for about a second; return what it came to, and when to poll again.

    Where nothing is to be done this costs one read and writes nothing. Of two processes under one consumer id one
    works (L07). Raises TransientError where the store did not answer: what was not acknowledged is given again.
    """
    with bound(tenant=store.tenant_id, consumer=observer.consumer_id, worker=runtime.worker):
        report = _poll(store, runtime, observer)
        runtime.outlets.polled(report)
    return report


def _poll(store: TenantStore, runtime: Runtime, observer: Observer) -> PollReport:
    look = store.consumers.look(observer.consumer_id)
    report = PollReport(tenant_id=store.tenant_id, consumer_id=observer.consumer_id, poll=Poll.IDLE)
    if look.consumer is None:
        return replace(report, poll=Poll.UNREGISTERED)
    report = replace(report, lag=lag(look.consumer.cursor, look.head))
    hindrance = _hindrance(look.consumer, look, observer)
    if hindrance is not None:
        return replace(report, poll=hindrance, wait=put_off(look.consumer, look.now))
    sent_at = runtime.clock.monotonic()
    # Of two threads of one process too one works; the same thread finds a lease again that it could not give back.
    owner = f"{runtime.worker}:{threading.get_native_id()}"
    lease = store.consumers.lease(observer.consumer_id, owner, runtime.limits.consumer_lease)
    if lease is None and look.consumer.damaged:
        _alarm(store, runtime, look.consumer)
        return replace(report, poll=Poll.STOPPED)
    if lease is None:
        # Another process's lease is no idleness: it may be over soon (L15).
        return replace(report, poll=Poll.BUSY, wait=runtime.limits.consumer_poll)
    with ConsumerHeartbeat(store, runtime, lease, sent_at) as heart:
        turn = ConsumerPoll(store, runtime, observer, lease, heart)
        turn.report = replace(turn.report, lag=report.lag)
        try:
            if replay_letters(turn):
                turn.work()
        finally:
            turn.rest()
    return turn.report


def _hindrance(consumer: Consumer, look: ConsumerSnapshot, observer: Observer) -> Poll | None:
    """Return why there is nothing to do now, None where there is something."""
    if consumer.retired_at is not None:
        return Poll.RETIRED
    if consumer.paused_at is not None:
        return Poll.PAUSED
    # Taking the lease mends a fence that is no number; where more of a row is damaged there is none to be had.
    if look.replays or consumer.damaged:
        return None
    if consumer.stopped_for and observer.reconcile is None:
        return Poll.STOPPED
    behind = consumer.cursor is None or consumer.cursor < look.head or why_reconcile(consumer, look.head)
    if not behind:
        return Poll.IDLE
    return Poll.RETRYING if put_off(consumer, look.now) is not None else None


def _alarm(store: TenantStore, runtime: Runtime, consumer: Consumer) -> None:
    said = (
        f"tenant {store.tenant_id}: consumer {consumer.consumer_id} stands: {consumer.stopped_for}; mend the row, or "
        "retire the consumer and register it again"
    )
    named = f"tenant {store.tenant_id}: consumer {consumer.consumer_id}"
    runtime.meters.alarm(Alarm.CONSUMER_STOPPED, named, consumer.stopped_for)
    if runtime.said.is_time(said, runtime.clock.monotonic()):
        _log.error(said)


def replay_letters(turn: ConsumerPoll) -> bool:
    """Give each letter that waits for it to the observer, and settle it, or put it back (L11); False ends the poll."""
    letters = turn.store.consumers.letters(
        consumer_id=turn.observer.consumer_id,
        state=LetterState.REPLAYING,
        limit=turn.runtime.limits.observe_batch,
    )
    for letter in letters:
        if not turn.goes_on():
            return False
        poll = _replay(turn, letter)
        if poll is not Poll.OBSERVED:
            turn.ended(poll, wait=CONTENDED if poll is Poll.RETRYING else None)
            return False
    return True


def _replay(turn: ConsumerPoll, letter: DeliveryLetter) -> Poll:
    consumers, event, event_id = turn.store.consumers, letter.event, letter.event_id
    if event is None:
        return _failed(turn, event_id, UnreadableEventError("it holds no event that can be read"))
    if superseded(event, turn.store.cards.deletions([event.task_id]).get(event.task_id)):
        return _held(consumers.replayed(turn.lease, event_id, why="superseded"))
    try:
        _observe(turn, event)
    except (LeaseLostError, UnclearCommitError):
        return Poll.LOST
    except BaseException as error:  # noqa: BLE001 - the named edge: an observer's call
        reraise_shutdown(error)
        # Where its transaction met another one, the letter still waits for its replay.
        met = turn.observer.transactional and isinstance(error, TransientError | EventConflictError)
        return Poll.RETRYING if met else _failed(turn, event_id, error)
    turn.report = replace(turn.report, replayed=turn.report.replayed + 1)
    return _held(turn.observer.transactional or consumers.replayed(turn.lease, event_id, why="observed"))


def _observe(turn: ConsumerPoll, event: LifecycleEvent) -> None:
    """Call the observer; a transactional one settles the letter in its own transaction. Raises LeaseLostError."""
    if not turn.observer.transactional:
        if not turn.holds:
            raise LeaseLostError(f"{turn.named}: the lease ran out before the letter {event.event_id} was observed")
        turn.call(event, replayed=True)
        return
    consumers, lease = turn.store.consumers, turn.lease
    with turn.transaction() as inside:
        turn.call(event, inside, replayed=True)
        inside.commit(lambda open_: consumers.replayed_in(open_, lease, event.event_id, why="observed"))


def _failed(turn: ConsumerPoll, event_id: str, error: BaseException) -> Poll:
    kind = failure_class(error)
    turn.report = replace(turn.report, failed=turn.report.failed + 1)
    log_failure(_log, error, "%s: its letter %s failed again: %s", turn.named, event_id, kind)
    traceback = stored_traceback(error, messages=False)
    return _held(turn.store.consumers.replay_failed(turn.lease, event_id, failure_class=kind, traceback=traceback))


def _held(matched: bool) -> Poll:  # noqa: FBT001 - what a port's write said
    return Poll.OBSERVED if matched else Poll.LOST
