"""Pause and resume tenants, subscriptions, bots and consumers, and make resumed effects due again."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, TypeVar

from outbox_core.common.ids import is_id
from outbox_core.common.system import retry_transient
from outbox_core.effects.hints import hint_queue
from outbox_core.effects.pauses import PauseKind, holds
from outbox_core.errors import ConsumerNotFoundError, ConsumerRetiredError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from outbox_core.effects.dead_letters import OperatorRequest
    from outbox_core.effects.pauses import Scope
    from outbox_core.runtime import Runtime
    from outbox_core.store import Store, TenantStore


_log = logging.getLogger("outbox.pause")

_T = TypeVar("_T")

EFFECTS_PER_WRITE = 1_000
"""Effects resumed per write."""

_TENANT_PAGE = 1_000
_WATCHED_LEASES = 2
"""Lease durations for which sweeps watch a lifted pause. No effect is held for longer than one."""

_NO_RETRY = timedelta(0)


def pause_work(store: Store, runtime: Runtime, scope: Scope, said: OperatorRequest) -> bool:
    """Pause a scope and write an audit record. Return False if it is already paused (O09).

    Events are still appended and effects keep their order. A running slice or drain continues for about a second, and a
    running bot finishes. Raises SubscriptionNotFoundError, ConsumerNotFoundError, ConsumerRetiredError, or
    TransientError if the store is unavailable for GAP_GRACE.
    """
    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    if scope.kind is PauseKind.CONSUMER:
        changed = retry_transient(runtime.clock, deadline, lambda: set_consumer_paused(store, scope, said, paused=True))
    else:
        changed = retry_transient(runtime.clock, deadline, lambda: store.pauses.pause(scope, said))
    if changed:
        _log.warning("%s is paused by %s: %s", scope, said.by, said.why)
    return changed


def set_consumer_paused(store: Store, scope: Scope, said: OperatorRequest, *, paused: bool) -> bool:
    """Pause or resume a consumer. Raises ConsumerNotFoundError or ConsumerRetiredError."""
    consumers = store.tenant(scope.tenant_id).consumers
    found = consumers.look(scope.name).consumer
    if found is None:
        raise ConsumerNotFoundError(f"tenant {scope.tenant_id} has no consumer {scope.name!r}")
    if found.retired_at is not None:
        raise ConsumerRetiredError(f"consumer {scope.name!r} is retired; register it again to bring it back")
    return scope.name in consumers.set_paused([scope.name], said, paused=paused)


@dataclass(frozen=True, slots=True)
class Resumed:
    """Whether a pause was lifted, and how many effects this call made due."""

    changed: bool
    rows: int = 0


def resume_work(
    store: Store, runtime: Runtime, scope: Scope, said: OperatorRequest, *, tell: Callable[[int], object] | None = None
) -> Resumed:
    """Lift a pause, write an audit record, and resume the paused effects in their original order (O09).

    `tell` receives the count resumed so far. A sweep resumes effects left behind by a crash, or by a drain or slice
    that still saw the pause. Idempotent. Raises the same errors as `pause_work`.
    """
    timeout = runtime.limits.gap_grace
    deadline = runtime.clock.monotonic() + timeout.total_seconds()
    if scope.kind is PauseKind.CONSUMER:
        changed = retry_transient(
            runtime.clock, deadline, lambda: set_consumer_paused(store, scope, said, paused=False)
        )
        if changed:
            runtime.hints.wake(scope.tenant_id)
    else:
        changed = retry_transient(runtime.clock, deadline, lambda: store.pauses.resume(scope, said))
    if not changed:
        return Resumed(changed=False)
    _log.warning("%s is resumed by %s: %s", scope, said.by, said.why)
    match scope.kind:
        case PauseKind.TENANT:
            # If the process dies before this, a worker's next poll finds the work.
            runtime.hints.turn(scope.tenant_id)
            hint_queue(runtime, scope.tenant_id)
        case PauseKind.SUBSCRIPTION:
            subscription = [(scope.tenant_id, scope.name)]
            return Resumed(
                changed=True, rows=release_paused(store, runtime, subscription, patience=timeout, tell=tell).rows
            )
        case PauseKind.BOT:
            subscriptions = resumable_subscriptions(store, runtime, [scope], patience=timeout)
            return Resumed(
                changed=True, rows=release_paused(store, runtime, subscriptions, patience=timeout, tell=tell).rows
            )
        case PauseKind.CONSUMER:
            pass
    return Resumed(changed=True)


@dataclass(frozen=True, slots=True)
class Released:
    """The count of resumed effects. `whole` means that none remain to be resumed."""

    rows: int
    whole: bool


def release_paused(
    store: Store,
    runtime: Runtime,
    rules: Iterable[tuple[str, str]],
    *,
    patience: timedelta = _NO_RETRY,
    within: timedelta | None = None,
    tell: Callable[[int], object] | None = None,
) -> Released:
    """Resume the effects of these (tenant id, subscription id) pairs, unless another pause applies.

    Stops after `within` or at shutdown; call again to continue. Raises TransientError if a store call keeps failing for
    `patience`.
    """
    deadline = None if within is None else runtime.clock.monotonic() + within.total_seconds()
    rows = 0
    for tenant_id, group in groupby(rules, key=lambda rule: rule[0]):
        handle = store.tenant(tenant_id)
        resumed = 0
        for _, sub_id in group:
            while moved := _with_retries(runtime, patience, partial(_release_some, handle, sub_id)):
                resumed += moved
                if tell is not None:
                    tell(rows + resumed)
                if runtime.stopping() or (deadline is not None and runtime.clock.monotonic() >= deadline):
                    hint_queue(runtime, tenant_id)
                    return Released(rows + resumed, whole=False)
        if resumed:
            _log.info("tenant %s: resumed %d paused effects", tenant_id, resumed)
            hint_queue(runtime, tenant_id)
        rows += resumed
    return Released(rows, whole=True)


def _release_some(store: TenantStore, sub_id: str) -> int:
    """Resume a batch of a subscription's effects. Return 0 if none remain or it has been paused again.

    A removed subscription may be recreated under the same id, so its effects wait while that id or their bot is paused.
    Otherwise they resume and are dropped. An unreadable subscription is treated as paused.
    """
    rule = store.subscriptions.get([sub_id]).get(sub_id)
    if rule is None:
        pauses = store.subscriptions.pauses()
        if holds(pauses, sub_id, bot_id=""):
            return 0
        return store.effects.resume(
            sub_id, EFFECTS_PER_WRITE, [pause.name for pause in pauses if pause.kind is PauseKind.BOT]
        )
    if isinstance(rule, str) or rule.paused:
        return 0
    return store.effects.resume(sub_id, EFFECTS_PER_WRITE)


def sweep_lifted(store: Store, runtime: Runtime) -> int:
    """Resume effects left over from recently lifted pauses and return the count. Costs one read if none was lifted.

    A drain or slice may have seen the pause just before it was lifted, or the resuming process may have crashed.
    """
    watched = store.pauses.lifted(runtime.limits.effect_lease * _WATCHED_LEASES)
    if not watched:
        return 0
    rules = resumable_subscriptions(store, runtime, [pause.scope for pause in watched])
    released = release_paused(store, runtime, rules, within=runtime.limits.slice_time)
    if released.whole:
        for pause in watched:
            if pause.over:
                store.pauses.forget(pause)
    return released.rows


def resumable_subscriptions(
    store: Store, runtime: Runtime, scopes: Collection[Scope] = (), *, patience: timedelta = _NO_RETRY
) -> Iterator[tuple[str, str]]:
    """Yield (tenant id, subscription id) for each unpaused subscription with paused effects; see `Pauses.free`."""
    after = ""
    while page := _with_retries(runtime, patience, partial(store.pauses.holding, after, _TENANT_PAGE)):
        yield from _with_retries(runtime, patience, partial(store.pauses.free, list(filter(is_id, page)), scopes))
        after = page[-1]


def _with_retries(runtime: Runtime, timeout: timedelta, call: Callable[[], _T]) -> _T:
    return retry_transient(runtime.clock, runtime.clock.monotonic() + timeout.total_seconds(), call)
