"""Resume paused effects whose subscription is no longer paused."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, TypeVar

from outbox_core.domain.identity import is_id
from outbox_core.domain.pause import Paused, holds
from outbox_core.domain.subscription import Subscription
from outbox_core.hinting import hint_queue
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from outbox_core.domain.pause import Scope
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_T = TypeVar("_T")

ROWS_AT_ONCE = 1_000
"""Effects resumed per write."""

_TENANT_PAGE = 1_000
_WATCHED_LEASES = 2
"""Lease durations for which sweeps watch a lifted pause. No effect is held for longer than one."""

_NO_RETRY = timedelta(0)

_log = logging.getLogger("outbox.pause")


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
        return store.effects.resume(sub_id, ROWS_AT_ONCE, [pause.name for pause in pauses if pause.kind is Paused.BOT])
    if not isinstance(rule, Subscription) or rule.paused:
        return 0
    return store.effects.resume(sub_id, ROWS_AT_ONCE)


def sweep_lifted(store: Store, runtime: Runtime) -> int:
    """Resume effects left over from recently lifted pauses and return the count. Costs one read if none was lifted.

    A drain or slice may have seen the pause just before it was lifted, or the resuming process may have crashed.
    """
    watched = store.pauses.lifted(runtime.limits.effect_lease * _WATCHED_LEASES)
    if not watched:
        return 0
    rules = free_rules(store, runtime, [pause.scope for pause in watched])
    released = release_paused(store, runtime, rules, within=runtime.limits.slice_time)
    if released.whole:
        for pause in watched:
            if pause.over:
                store.pauses.forget(pause)
    return released.rows


def free_rules(
    store: Store, runtime: Runtime, scopes: Collection[Scope] = (), *, patience: timedelta = _NO_RETRY
) -> Iterator[tuple[str, str]]:
    """Yield (tenant id, subscription id) for each unpaused subscription with paused effects; see `Pauses.free`."""
    after = ""
    while page := _with_retries(runtime, patience, partial(store.pauses.holding, after, _TENANT_PAGE)):
        yield from _with_retries(runtime, patience, partial(store.pauses.free, list(filter(is_id, page)), scopes))
        after = page[-1]


def _with_retries(runtime: Runtime, timeout: timedelta, call: Callable[[], _T]) -> _T:
    return retry_transient(runtime.clock, runtime.clock.monotonic() + timeout.total_seconds(), call)
