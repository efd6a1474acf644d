"""Complete staged work after its commit: merge unique calls, and move events to the log."""

from __future__ import annotations

import logging
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from outbox_core.common.limits import BLOCKED_WRITE_TIME
from outbox_core.engine.keys.staged import StagedKey
from outbox_core.engine.keys.unique import unique_of
from outbox_core.engine.model.hints import hint_due, hint_tasks
from outbox_core.engine.store.unblocking import unblock
from outbox_core.errors import ContentionError, OutboxError
from outbox_core.events.staged_events import EventRelay
from outbox_core.tasks.sql.merged import copying_results, merged_into

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.runtime import TaskRuntime

_log = logging.getLogger("outbox.relay")

_CONFLICT_WAIT_S = 0.02


def relay_staged(
    store: Store, runtime: TaskRuntime, keys: Collection[StagedKey], *, is_retry: bool = False
) -> set[StagedKey]:
    """Complete one batch of these keys' work, and return the keys that need another. Raises TransientError."""
    from outbox_core.events.store.staged import MongoStagedEvents  # noqa: PLC0415

    more: set[StagedKey] = set()
    if tenant_ids := sorted(key.tenant_id for key in keys if not key.unique_key):
        relay = EventRelay(store.group(tenant_ids).part(MongoStagedEvents), store.tenant, runtime)
        more |= set(map(StagedKey, relay.move(may_exist=is_retry)))
    if of_calls := [key for key in keys if key.unique_key]:
        more |= _merge_calls(store, runtime, of_calls)
    return more


def _merge_calls(
    store: Store, runtime: TaskRuntime, keys: Collection[StagedKey], *, wakes: bool = False
) -> set[StagedKey]:
    tenant_ids = sorted({key.tenant_id for key in keys})
    effects = store.group(tenant_ids).effects
    with store.tenant(tenant_ids[0]).transactions.begin() as transaction:
        done = effects.merge_staged(keys, transaction, wakes=wakes)
        # The sender of such a call waits for the result under the call's own id.
        unexpected = [call for call in done.calls if unique_of(call).expected != done.merged[call.task_id]]
        if copying := copying_results(unexpected, done.merged):
            effects.enqueue(copying, transaction)
        transaction.commit()
    hint_due(runtime.hints, done.due)
    hint_tasks(runtime.hints, copying, store.maintenance.estimated_now())
    for tenant_id in sorted(done.ordered_tenants):
        runtime.hints.unblock(tenant_id)
    return set() if done.is_complete else set(keys)


def confirm_results(store: Store, runtime: TaskRuntime, calls: Sequence[NewTask], results: Mapping[str, Any]) -> None:
    """Merge committed calls whose results have got another task's id, and correct those whose task has started.

    The sender does this itself, because it could not learn later what a worker has decided. Never raises a store error.
    """
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    deadline = runtime.clock.monotonic() + BLOCKED_WRITE_TIME.total_seconds()
    undecided = {call.task_id: StagedKey(call.tenant_id, unique_of(call).key) for call in calls}
    with suppress(OutboxError):  # The transaction has committed, and a worker will merge its calls.
        while undecided and runtime.clock.monotonic() < deadline:
            try:
                is_complete = not _merge_calls(store, runtime, set(undecided.values()), wakes=True)
            except ContentionError:  # Another process is probably merging these calls too.
                is_complete = False
                runtime.clock.sleep(_CONFLICT_WAIT_S * runtime.entropy.jitter())
            merged = merged_into(store.part(MongoResults), list(undecided), None)
            for call_id in list(undecided if is_complete else merged):
                del undecided[call_id]
                results[call_id].id = merged[call_id].task_id if call_id in merged else call_id
                results[call_id].duplicate = call_id in merged


def unblock_and_relay(store: Store, runtime: TaskRuntime, tenant_ids: Sequence[str]) -> None:
    """Pass on the tenants' free ordering keys, and complete their staged work for about SLICE_TIME."""
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    effects = store.group(tenant_ids).effects
    found: list[StagedKey] = []
    unblock(effects, runtime.hints, on_staged=found.append)
    remaining = deque(found)
    while remaining and runtime.clock.monotonic() < deadline:
        key = remaining.popleft()
        try:
            remaining += relay_staged(store, runtime, [key], is_retry=True)
        except OutboxError as error:
            _log.info("tenant %s: committed work could not be relayed, and will be retried: %s", key.tenant_id, error)
    if found:  # This passes keys to the new tasks, and announces the staged work that is left.
        unblock(effects, runtime.hints)
