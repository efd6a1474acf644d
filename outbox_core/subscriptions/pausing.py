"""Pause and resume tenants, subscriptions, bots and consumers, and make resumed effects due again."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, TypeVar

from outbox_core.boards.store.observed import ObservedCards
from outbox_core.common.ids import TASKS, is_id
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.operator_request import OperatorRequest
from outbox_core.engine.model.workers import default_queue
from outbox_core.engine.pauses.scopes import HOLDING_TASKS, PAUSE_COPY_AGE, PauseKind, holds
from outbox_core.engine.store.store import Store
from outbox_core.engine.store.workers import may_have_workers
from outbox_core.events.store.pauses import MongoPauses
from outbox_core.observers.consumers import require_active
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.store.store import Tenant
    from outbox_core.observers.store.protocols import LifecycleDatabase
    from outbox_core.subscriptions.runtime import Runtime


_log = logging.getLogger("outbox.pause")

_T = TypeVar("_T")

EFFECTS_PER_WRITE = 1_000
"""Effects resumed per write."""

_TENANT_PAGE = 1_000
_WATCHED_LEASES = 2
"""Lease durations for which sweeps watch a lifted pause. No effect is held for longer than one."""

_NO_RETRY = timedelta(0)


def pause_work(
    store: Store, runtime: Runtime, scope: Scope, request: OperatorRequest, duration: timedelta | None = None
) -> bool:
    """Pause a scope and write an audit record. Return False if it is already paused (O09).

    Events are still appended and effects keep their order. A running slice or drain continues for about a second, and a
    running bot finishes. Raises SubscriptionNotFoundError, ConsumerNotFoundError, ConsumerRetiredError, or
    TransientError if the store is unavailable for GAP_GRACE.

    Workers keep a copy of the pauses. If any is running, this returns only after those copies have expired.
    """
    if scope.kind is PauseKind.CONSUMER:
        write = partial(_pause_consumer, store, scope, request, paused=True)
    else:
        write = partial(store.part(MongoPauses).pause, scope, request, duration)
    changed = _with_retries(runtime, runtime.limits.gap_grace, write)
    if changed:
        _log.warning("%s is paused by %s: %s", _label(runtime, scope), request.by, request.why)
    if scope.kind is not PauseKind.CONSUMER and may_have_workers(store.workers):
        runtime.clock.sleep(PAUSE_COPY_AGE.total_seconds())
    return changed


def _label(runtime: Runtime, scope: Scope) -> str:
    """A pause by name does not record whether the name is a task's or a bot's."""
    return str(scope) if runtime.bots.get(scope.name) else scope.as_tasks


def _pause_consumer(store: Store | LifecycleDatabase, scope: Scope, request: OperatorRequest, *, paused: bool) -> bool:
    database = store.part(ObservedCards) if isinstance(store, Store) else store
    consumers = database.tenant(scope.tenant_id).consumers
    require_active(consumers.look(scope.name).consumer, scope.tenant_id, scope.name)
    return scope.name in consumers.set_paused([scope.name], request, paused=paused)


@dataclass(frozen=True, slots=True)
class Resumed:
    """Whether a pause was lifted, and how many calls became due as a result."""

    changed: bool
    rows: int = 0


def resume_work(
    store: Store,
    runtime: Runtime,
    scope: Scope,
    request: OperatorRequest,
    *,
    tell: Callable[[int], object] | None = None,
) -> Resumed:
    """Lift a pause, write an audit record, and resume the paused effects in their original order (O09).

    `tell` receives the count resumed so far. A sweep resumes effects left behind by a crash, or by a drain or slice
    that still saw the pause. Idempotent. Raises the same errors as `pause_work`.
    """
    timeout = runtime.limits.gap_grace
    if scope.kind is PauseKind.CONSUMER:
        write = partial(_pause_consumer, store, scope, request, paused=False)
    else:
        write = partial(store.part(MongoPauses).resume, scope, request)
    if not _with_retries(runtime, timeout, write):
        return Resumed(changed=False)
    _log.warning("%s is resumed by %s: %s", _label(runtime, scope), request.by, request.why)
    subscriptions: Iterable[tuple[str, str]] = ()
    match scope.kind:
        case PauseKind.TENANT:
            # If the process dies before this, a worker's next poll finds the work.
            runtime.hints.turn(scope.tenant_id)
            hint_queue(runtime.hints, scope.tenant_id)
        case PauseKind.CONSUMER:
            runtime.hints.wake(scope.tenant_id)
        case PauseKind.SUBSCRIPTION if is_id(scope.tenant_id):
            subscriptions = [(scope.tenant_id, TASKS), (scope.tenant_id, scope.name)]
        case PauseKind.SUBSCRIPTION | PauseKind.BOT | PauseKind.PATTERN | PauseKind.QUEUE:
            subscriptions = resumable_subscriptions(store, runtime, [scope], retry_for=timeout)
    released = release_paused(store, runtime, subscriptions, retry_for=timeout, tell=tell)
    return Resumed(changed=True, rows=released.rows)


def end_timed_pauses(store: Store, runtime: Runtime) -> None:
    """Lift the pauses whose duration has passed, and begin to resume their effects. Sweeps resume the rest."""
    timed = [pause for pause in store.pauses.all() if pause.until is not None]
    if not timed:
        return
    now = store.maintenance.now()
    for pause in timed:
        if pause.until is None or pause.until > now:
            continue
        request = OperatorRequest(by="outbox", why="its duration has passed", operation=runtime.entropy.token())
        if store.part(MongoPauses).resume(pause.scope, request, if_over=True):
            _log.warning("%s is resumed, because the duration of its pause has passed", pause.scope.as_tasks)
            if pause.scope.kind is PauseKind.TENANT:
                runtime.hints.turn(pause.scope.tenant_id)
                hint_queue(runtime.hints, pause.scope.tenant_id)
            sweep_lifted(store, runtime)


@dataclass(frozen=True, slots=True)
class Released:
    """The count of resumed effects. `whole` means that none remain to be resumed."""

    rows: int
    whole: bool


def release_paused(
    store: Store,
    runtime: Runtime,
    subscriptions: Iterable[tuple[str, str]],
    *,
    retry_for: timedelta = _NO_RETRY,
    within: timedelta | None = None,
    tell: Callable[[int], object] | None = None,
) -> Released:
    """Resume the effects of these (tenant id, subscription id) pairs, unless another pause applies.

    Stops after `within` or at shutdown; call again to continue. Raises TransientError if a store call keeps failing for
    `retry_for`.
    """
    deadline = None if within is None else runtime.clock.monotonic() + within.total_seconds()
    total = 0
    for tenant_id, group in groupby(subscriptions, key=lambda ids: ids[0]):
        handle = store.tenant(tenant_id)
        resumed = 0
        for _, sub_id in group:
            while moved := _with_retries(runtime, retry_for, partial(_release_some, store, handle, sub_id)):
                resumed += moved
                if tell is not None:
                    tell(total + resumed)
                if runtime.stopping() or (deadline is not None and runtime.clock.monotonic() >= deadline):
                    hint_queue(runtime.hints, tenant_id)
                    return Released(total + resumed, whole=False)
        if resumed:
            _log.info("tenant %s: resumed %d paused calls", tenant_id, resumed)
            hint_queue(runtime.hints, tenant_id)
        total += resumed
    return Released(total, whole=True)


def _release_some(deployment: Store, store: Tenant, sub_id: str) -> int:
    """Resume a batch of a subscription's effects. Return 0 if none remain or it has been paused again.

    A removed subscription may be recreated under the same id, so its effects wait while that id or their bot is paused.
    Otherwise they resume and are dropped. An unreadable subscription is treated as paused.
    """
    subscription = store.part(MongoSubscriptions).get([sub_id]).get(sub_id)
    if subscription is None:
        pauses = store.pauses()
        if holds(pauses, sub_id, bot_id=""):
            return 0
        but = [pause for pause in pauses if pause.kind in (HOLDING_TASKS if sub_id == TASKS else (PauseKind.BOT,))]
        has_queues = any(pause.kind is PauseKind.QUEUE for pause in but)
        default = default_queue(deployment.workers.all()) if has_queues else ""
        return store.effects.resume(sub_id, EFFECTS_PER_WRITE, but, default)
    if isinstance(subscription, str) or subscription.paused:
        return 0
    if subscription.shared and subscription.is_held_by(store.pauses()):
        return 0
    return store.effects.resume(sub_id, EFFECTS_PER_WRITE)


def sweep_lifted(store: Store, runtime: Runtime) -> int:
    """Resume effects left over from recently lifted pauses and return the count. Costs one read if none was lifted.

    A drain or slice may have seen the pause just before it was lifted, or the resuming process may have crashed.
    """
    watched = store.part(MongoPauses).lifted(runtime.limits.effect_lease * _WATCHED_LEASES)
    if not watched:
        return 0
    subscriptions = resumable_subscriptions(store, runtime, [pause.scope for pause in watched])
    released = release_paused(store, runtime, subscriptions, within=runtime.limits.slice_time)
    if released.whole:
        for pause in watched:
            if pause.over:
                store.part(MongoPauses).forget(pause)
    return released.rows


def resumable_subscriptions(
    store: Store, runtime: Runtime, scopes: Collection[Scope] = (), *, retry_for: timedelta = _NO_RETRY
) -> Iterator[tuple[str, str]]:
    """Yield (tenant id, subscription id) for each unpaused subscription with paused effects; see `MongoPauses.free`."""
    after = ""
    while page := _with_retries(runtime, retry_for, partial(store.part(MongoPauses).holding, after, _TENANT_PAGE)):
        yield from _with_retries(
            runtime, retry_for, partial(store.part(MongoPauses).free, list(filter(is_id, page)), scopes)
        )
        after = page[-1]


def _with_retries(runtime: Runtime, timeout: timedelta, call: Callable[[], _T]) -> _T:
    return retry_transient(runtime.clock, runtime.clock.monotonic() + timeout.total_seconds(), call)
