"""Resynchronize a consumer from the live cards when the stream cannot supply every event that it missed."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from outbox_core.common.user_code import log_failure, require_finished, reraise_shutdown
from outbox_core.lifecycle.consumers import Poll, Start
from outbox_core.lifecycle.observers import Reconciliation, observing
from outbox_core.lifecycle.states import failure_class, retry_delay
from outbox_core.telemetry.meters import Alarm

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.lifecycle.consumers import Consumer, Lease
    from outbox_core.lifecycle.heartbeat import ConsumerHeartbeat
    from outbox_core.lifecycle.observers import Observer
    from outbox_core.lifecycle.store import LifecycleStore
    from outbox_core.runtime import Runtime

RECONCILING = "#reconcile"
"""Placeholder event id for a failed reconciliation."""

_log = logging.getLogger("outbox.lifecycle")


def why_reconcile(consumer: Consumer, head: int) -> str:
    """Return why the consumer's stored state requires reconciliation, or "" if it does not (L12)."""
    if consumer.must_reconcile:
        return "reconciliation was requested"
    if consumer.cursor is None:
        return "it starts at the latest event" if consumer.start is Start.LATEST else ""
    if consumer.cursor < 0:
        return "its cursor is invalid"
    return f"its cursor {consumer.cursor} is above the head {head}" if consumer.cursor > head else ""


def reconcile_consumer(
    store: LifecycleStore,
    runtime: Runtime,
    observer: Observer,
    lease: Lease,
    heartbeat: ConsumerHeartbeat,
    *,
    head: int,
    why: str,
) -> tuple[Poll, timedelta | None]:
    """Pass every live card to the observer, then set the cursor to `head`, which was read before the cards.

    Concurrent changes commit above that head and are delivered afterwards. Failures are retried indefinitely with the
    same backoff as events. If the observer has no `reconcile`, the consumer stops until an operator intervenes. Returns
    the result and the retry delay. Errors from user code are not propagated.
    """
    prefix = f"tenant {store.tenant_id}: consumer {observer.consumer_id}"
    if observer.reconcile is None:
        runtime.meters.alarm(Alarm.CONSUMER_STOPPED, prefix, why)
        if not lease.consumer.stopped_for:
            _log.error(
                "%s must reconcile (%s) and its observer has no reconcile=; give it one, or accept the loss with "
                "`outbox consumers reconcile --tenant %s %s --skip`",
                prefix,
                why,
                store.tenant_id,
                observer.consumer_id,
            )
        return (Poll.STOPPED if store.consumers.stop(lease, why) else Poll.LOST), None
    reconciliation = Reconciliation(
        tenant=store.tenant_id, consumer_id=observer.consumer_id, why=why, cards=store.entities.live()
    )
    limit = runtime.limits.max_time_limit
    try:
        with (
            runtime.scope(observer.consumer_id, RECONCILING),
            observing(observer.consumer_id),
            heartbeat.call(limit),
            runtime.interrupt.limit(limit),
        ):
            require_finished(observer.reconcile(reconciliation), "reconcile")
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        reraise_shutdown(error)
        failing = lease.consumer.failing
        attempts = 1 + (failing.attempts if failing and failing.event_id == RECONCILING else 0)
        log_failure(
            _log, error, "%s could not reconcile (%s), attempt %d: %s", prefix, why, attempts, type(error).__name__
        )
        delay, kind = retry_delay(attempts), failure_class(error)
        recorded = store.consumers.fail(lease, event_id=RECONCILING, attempts=attempts, delay=delay, failure_class=kind)
        return (Poll.RETRYING, delay) if recorded else (Poll.LOST, None)
    if not store.consumers.reconciled(lease, head=head, why=why):
        return Poll.LOST, None
    _log.info("%s reconciled (%s) and continues after event %d", prefix, why, head)
    return Poll.OBSERVED, None
