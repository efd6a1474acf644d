"""Let paused rows go on whose rule is not paused any more."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, TypeVar

from outbox_core.dispatch import dispatch_slice
from outbox_core.domain.identity import is_id
from outbox_core.domain.pause import Paused, holds
from outbox_core.domain.subscription import Subscription
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Iterator

    from outbox_core.domain.pause import Scope
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_T = TypeVar("_T")

ROWS_AT_ONCE = 1_000
"""Rows of one write."""

_TENANTS_AT_ONCE = 1_000
_WATCHED_LEASES = 2
"""For how many leases a sweep looks for rows of a pause that was lifted: none is in hand for longer than one."""

_AT_ONCE = timedelta(0)

_log = logging.getLogger("outbox.pause")


@dataclass(frozen=True, slots=True)
class Released:
    """How many rows go on; `whole` says that none was left for a later look."""

    rows: int
    whole: bool


def release_paused(
    store: Store,
    runtime: Runtime,
    rules: Iterable[tuple[str, str]],
    *,
    patience: timedelta = _AT_ONCE,
    within: timedelta | None = None,
    tell: Callable[[int], object] | None = None,
) -> Released:
    """Make paused rows of these rules due, each given by tenant and id, as far as nothing pauses them.

    Ends `within` a time, or where the process is to stop. A repeat goes on with what is left. Raises TransientError
    where the store does not answer one call for `patience`.
    """
    ends = None if within is None else runtime.clock.monotonic() + within.total_seconds()
    rows = 0
    for tenant_id, own in groupby(rules, key=lambda rule: rule[0]):
        handle = store.tenant(tenant_id)
        freed = 0
        for _, sub_id in own:
            while moved := _patiently(runtime, patience, partial(_release_some, handle, sub_id)):
                freed += moved
                if tell is not None:
                    tell(rows + freed)
                if runtime.stopping() or (ends is not None and runtime.clock.monotonic() >= ends):
                    dispatch_slice(handle, runtime)
                    return Released(rows + freed, whole=False)
        if freed:
            _log.info("tenant %s: %d paused rows go on", tenant_id, freed)
            dispatch_slice(handle, runtime)
        rows += freed
    return Released(rows, whole=True)


def _release_some(store: TenantStore, sub_id: str) -> int:
    """Make some rows of a rule due; 0 where none is left, or it is paused: it may be so again since the last look.

    A rule that is gone may come back under its id, mended, so its rows wait for a pause of the id or of their bot. When
    none stands they go on, and are dropped. A rule that cannot be read may be paused.
    """
    rule = store.subscriptions.get([sub_id]).get(sub_id)
    if rule is None:
        pauses = store.subscriptions.pauses()
        if holds(pauses, sub_id, bot_id=""):
            return 0
        return store.effects.resume(sub_id, ROWS_AT_ONCE, [one.name for one in pauses if one.kind is Paused.BOT])
    if not isinstance(rule, Subscription) or rule.paused:
        return 0
    return store.effects.resume(sub_id, ROWS_AT_ONCE)


def sweep_lifted(store: Store, runtime: Runtime) -> int:
    """Look after pauses that were lifted a short time ago; return how many rows go on. One read where there is none.

    A drain or a slice may have read the rule as paused just before, and whoever resumed it may have died.
    """
    watched = store.pauses.lifted(runtime.limits.effect_lease * _WATCHED_LEASES)
    if not watched:
        return 0
    rules = free_rules(store, runtime, [one.scope for one in watched])
    released = release_paused(store, runtime, rules, within=runtime.limits.slice_time)
    if released.whole:
        for one in watched:
            if one.over:
                store.pauses.forget(one)
    return released.rows


def free_rules(
    store: Store, runtime: Runtime, scopes: Collection[Scope] = (), *, patience: timedelta = _AT_ONCE
) -> Iterator[tuple[str, str]]:
    """Yield every rule that has paused rows and is not paused, by tenant and id; see `Pauses.free`."""
    after = ""
    while page := _patiently(runtime, patience, partial(store.pauses.holding, after, _TENANTS_AT_ONCE)):
        yield from _patiently(runtime, patience, partial(store.pauses.free, list(filter(is_id, page)), scopes))
        after = page[-1]


def _patiently(runtime: Runtime, patience: timedelta, call: Callable[[], _T]) -> _T:
    return retry_transient(runtime.clock, runtime.clock.monotonic() + patience.total_seconds(), call)
