"""The periodic drain, sweep and repair ticks."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_SHARED_TENANTS, TICK_SHARE
from outbox_core.engine.limits.claiming.upkeep import sweep_limits
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.telemetry.meters import Alarm
from outbox_core.errors import AccessDeniedError
from outbox_core.events.scheduling import fire_schedules
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.events.store.undrained import MongoUndrained
from outbox_core.operations.limits.store.waiting import MongoLimitedCalls
from outbox_core.subscriptions.pausing import release_paused, resumable_subscriptions, sweep_lifted
from outbox_core.tasks.canvas.unreached import review_revocations
from outbox_core.tasks.output.store.pages import MongoOutput
from outbox_core.tasks.sending.staged_calls import unblock_and_relay

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from outbox_core.engine.store.store import Store
    from outbox_core.subscriptions.runtime import Runtime

_PAGE = 1_000
_REPAIR_PAGE = 10_000
_QUEUE_CHECK_S = 60
_SWEEP_PAGE = 200
_SWEEP_S = 10

_log = logging.getLogger("outbox.repair")


def dispatch_drains(store: Store, runtime: Runtime) -> int:
    """Send a hint for each undrained tenant, even one with no subscriptions (E16), and return the count.

    A duplicate tick from another beat costs one command.
    """
    if not store.maintenance.tick_due("drain", runtime.limits.drain_tick * TICK_SHARE):
        return 0
    return hint_undrained(store, runtime)


def hint_undrained(store: Store, runtime: Runtime) -> int:
    """Send a hint for each undrained tenant, and return how many were accepted."""
    dispatched = 0
    after = ""
    while page := store.part(MongoUndrained).undrained_tenants(after, _PAGE):
        dispatched += sum(runtime.hints.turn(tenant_id) for tenant_id in page)
        after = page[-1]
    return dispatched


def dispatch_slices(store: Store, runtime: Runtime) -> int:
    """Send a hint for each tenant with due effects, even one with no subscriptions (E16), and return the count.

    Also unblocks ordered effects, resumes effects whose pause was lifted (O09) and fires schedules. A duplicate tick
    from another beat costs one command.
    """
    if not store.maintenance.tick_due("sweep", runtime.limits.sweep_tick * TICK_SHARE):
        return 0
    unblock_tenants(store, runtime)
    queues = store.maintenance.due_queues(with_default=True)
    dispatched = _dispatch_due(store, runtime, queues)
    sweep_lifted(store, runtime)
    fire_schedules(store, runtime)
    sweep_limits(store, runtime, queues)
    return dispatched


def unblock_tenants(store: Store, runtime: Runtime) -> None:
    """Pass on all free ordering keys and complete staged work, for about SLICE_TIME. The rest is announced."""
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    remaining = list(store.maintenance.tenants_to_unblock())
    while remaining and runtime.clock.monotonic() < deadline:
        unblock_and_relay(store, runtime, remaining[:MAX_SHARED_TENANTS])
        del remaining[:MAX_SHARED_TENANTS]
    for tenant_id in remaining:
        runtime.hints.unblock(tenant_id)


def _dispatch_due(store: Store, runtime: Runtime, queues: Mapping[str, Sequence[str]]) -> int:
    accepted = [hint_queue(runtime.hints, tenant_id, queue) for queue, due in queues.items() for tenant_id in due]
    if _other_queues(runtime, queues):
        _check_consumers(store, runtime)
    return sum(accepted)


def _other_queues(runtime: Runtime, stored: Iterable[str]) -> list[str]:
    """Return the names of these stored queues, apart from this process's default queue."""
    return sorted({StoredQueue.parse(queue).name for queue in stored} - {"", runtime.default_queue})


def _check_consumers(store: Store, runtime: Runtime) -> None:
    """Raise an alarm for each named queue that has overdue effects and no worker. A process asks once a minute."""
    now = runtime.clock.monotonic()
    due = store.maintenance.due_queues(_QUEUE_CHECK_S)
    overdue = _other_queues(runtime, store.part(MongoLimitedCalls).needing_workers(due, _QUEUE_CHECK_S))
    if not (overdue and runtime.log_throttle.is_time(f"queue check {now // _QUEUE_CHECK_S}", now)):
        return
    unlisted = _without_listed_worker(store, overdue)
    for queue in runtime.hints.unconsumed(unlisted) if unlisted else ():
        text = f"queue {queue} has due work, but no worker consumes it; start a worker with -Q {queue}"
        runtime.meters.alarm(Alarm.UNCONSUMED_QUEUE, queue, text)
        if runtime.log_throttle.is_time(text, now):
            _log.error(text)


def _without_listed_worker(store: Store, queues: Sequence[str]) -> Sequence[str]:
    """Return the queues to ask the broker about. It also knows the workers that lack the privilege to report."""
    try:
        live = [worker for worker in store.workers.all() if worker.alive]
    except AccessDeniedError:
        return queues
    return [queue for queue in queues if not any(worker.consumes(queue) for worker in live)]


def repair_undrained(store: Store, runtime: Runtime) -> int:
    """Restore the undrained flag of each tenant whose counter is ahead of its cursor, and return the count (E16).

    A lost flag therefore only delays events. Also updates subscriptions to match the active pauses, and resumes effects
    with no active pause (O09), and removes the chunks, output and revocations that no task needs.
    """
    if not store.maintenance.tick_due("repair", runtime.limits.repair_tick * TICK_SHARE):
        return 0
    repaired = _repair_flags(store)
    _repair_pauses(store, runtime)
    _sweep(store.maintenance.check_chunks, runtime)
    _sweep(store.part(MongoOutput).sweep, runtime)
    review_revocations(store)
    return repaired


def _sweep(check: Callable[[int], int], runtime: Runtime) -> None:
    deadline = runtime.clock.monotonic() + _SWEEP_S
    with suppress(AccessDeniedError):  # A role that lacks the collection cannot have stored anything in it.
        while check(_SWEEP_PAGE) == _SWEEP_PAGE:
            if runtime.stopping() or runtime.clock.monotonic() > deadline:
                return


def _repair_flags(store: Store) -> int:
    repaired = 0
    after = ""
    more = True
    while more:
        lagging, after = store.part(MongoUndrained).lagging_tenants(after, _REPAIR_PAGE)
        more = bool(after)
        for tenant_id in lagging:
            if store.tenant(tenant_id).part(MongoEventLog).flag_undrained():
                repaired += 1
                _log.warning("tenant %s: restored a missing undrained flag", tenant_id)
    return repaired


def _repair_pauses(store: Store, runtime: Runtime) -> None:
    if completed := store.part(MongoPauses).complete():
        _log.warning("repaired %d mismatches between subscriptions and active pauses", completed)
    released = release_paused(store, runtime, resumable_subscriptions(store, runtime), within=runtime.limits.slice_time)
    if released.rows:
        _log.info("resumed %d paused calls that no pause holds", released.rows)
