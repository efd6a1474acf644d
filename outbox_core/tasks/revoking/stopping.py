"""Revoke tasks together with the tasks that they wait for, and those that have replaced them."""

from __future__ import annotations

from collections import defaultdict, deque
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import ALL_TENANTS, RANDOM_UUID, Id, as_id, is_event_id, split_key, task_key
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.awaited import left_by_failed
from outbox_core.engine.model.effect import DEFAULT_TENANT, Revoked
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.matches import may_be_call_id
from outbox_core.engine.model.operator_request import operator_request
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES
from outbox_core.engine.model.revocations import ALREADY_CALLED, LONGEST_TRANSACTION, applies
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import PAUSE_COPY_AGE
from outbox_core.engine.run.revocations import await_commit_or_polls
from outbox_core.engine.run.running import current_tenant, tenants_to_search
from outbox_core.engine.workflows.ending import storing_revoked
from outbox_core.engine.workflows.store.unread import report_unread_signals
from outbox_core.errors import OutboxError
from outbox_core.events.transaction import retry_transaction
from outbox_core.tasks.revoking.failed import revoke_failed
from outbox_core.tasks.revoking.owners import Owners, Target, is_generated, with_tenants
from outbox_core.tasks.sending.uncommitted import calls_known_as, recent_tenants, revoke_unwritten
from outbox_core.tasks.sql.merged import merged_into

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Store
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.runtime import TaskRuntime

_KEYS_PER_REVOKE = 10_000
_MAX_LIKELY_TENANTS = 50
_MAX_REMEMBERED = 1_000

_not_found: deque[str] = deque(maxlen=_MAX_REMEMBERED)
"""The latest ids that this process has revoked without finding their tasks."""


def valid_task_ids(task_ids: Iterable[Id]) -> list[str]:
    """Return those ids that a stored task can have."""
    return [task_id for task_id in map(as_id, task_ids) if is_event_id(task_id)]


def revoke_targets(
    store: Store,
    runtime: TaskRuntime,
    targets: Sequence[Target],
    owners: Owners,
    *,
    terminate: bool = False,
    remember_s: float = 0,
) -> list[Revoked]:
    """Revoke the calls that the caller means; see `with_tenants`.

    An unknown id is remembered for `remember_s` seconds, so that a later call with it is revoked too.
    """
    by_tenant = defaultdict(list)
    for task_id, tenant_id in with_tenants(targets, owners):
        by_tenant[tenant_id].append(task_id)
    if remember_s:  # This comes first, so that a call which is stored meanwhile is found below.
        _revoke_early(store, targets, owners, timedelta(seconds=remember_s))
    revoke = partial(revoke_tasks, store, runtime, terminate=terminate)
    return [task for tenant_id, task_ids in by_tenant.items() for task in revoke(task_ids, tenant_id)]


def _revoke_early(store: Store, targets: Sequence[Target], owners: Owners, keep: timedelta) -> None:
    """Remember the ids that no stored task has, as Celery does, so that later calls are cancelled."""
    keys = []
    for task_id, tenant_id in targets:
        searched = tenants_to_search(task_id, tenant_id)
        if not any(None in searched or owner in searched for owner in owners.stored[task_id]):
            # Not `is_generated`, as in `_key`: tenants may choose the same UUID5, and this cancels a later call.
            own = ALL_TENANTS if RANDOM_UUID.fullmatch(task_id) else current_tenant.get()
            keys.append(task_key(tenant_id or own, task_id))
    if keys:
        store.maintenance.remember_revoked(keys, keep)


def with_early_revocations(
    effects: MongoEffectStore, runtime: TaskRuntime, calls: Sequence[NewTask]
) -> Sequence[NewTask]:
    """Return the calls, and mark those whose ids have early revocations. A marked call is not merged with others."""
    keys = [task_key(call.tenant_id, call.task_id) for call in calls if call.has_given_id]
    if not keys:
        return calls
    deadline = runtime.clock.monotonic() + runtime.limits.gap_grace.total_seconds()
    revoked = retry_transient(runtime.clock, deadline, partial(effects.revoked_early, keys))
    return [
        replace(call, revoked=True, unique=None) if task_key(call.tenant_id, call.task_id) in revoked else call
        for call in calls
    ]


def revoke_tasks(
    store: Store,
    runtime: TaskRuntime,
    task_ids: Sequence[str],
    tenant_id: str | None,
    *,
    terminate: bool = False,
    without_undo: bool = False,
    in_bulk: bool = False,
) -> list[Revoked]:
    """Revoke tasks of one tenant or of any, and return those that were unfinished, or had failed and still had undos.

    `terminate` and `without_undo` also apply to their replacements and the tasks that they wait for, at any depth.
    So does `in_bulk`, with which workers drop and undo the tasks after their other work.
    """
    if not task_ids:
        return []
    revoke_unwritten(task_ids, tenant_id)
    task_ids = [*task_ids, *calls_known_as(set(task_ids), tenant_id)]
    revoke = partial(_revoke, store, runtime, terminate=terminate, without_undo=without_undo, in_bulk=in_bulk)
    revoked = revoke(task_ids, tenant_id)
    remaining = [*revoked, *(_stopped_earlier(store, task_ids, tenant_id, revoked) if terminate else ())]
    seen = {(task.tenant_id, task.task_id) for task in remaining}
    while remaining:
        task = remaining.pop()
        dependents = [*task.dependents, *left_by_failed(store.tenant(task.tenant_id).effects.relatives, task.called)]
        if new := [task_id for task_id in dependents if (task.tenant_id, task_id) not in seen]:
            seen.update((task.tenant_id, task_id) for task_id in new)
            found = revoke(new, task.tenant_id)
            remaining += [*found, *(_stopped_earlier(store, new, task.tenant_id, found) if terminate else ())]
    return revoked


def _stopped_earlier(
    store: Store, task_ids: Sequence[str], tenant_id: str | None, revoked: Sequence[Revoked]
) -> list[Revoked]:
    """Return those of the tasks that an earlier stop has ended, because the tasks that they called may still run."""
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    ended = _others(task_ids, revoked)
    tenants = {task.tenant_id for task in store.part(MongoResults).tasks(ended, tenant_id)} if ended else ()
    return [
        Revoked(task.tenant_id, task.task_id, str(task.queue), claimed=False, dependents=tuple(task.dependent_tasks))
        for tenant in tenants
        for task in store.tenant(tenant).effects.relatives(ended)
        if task.outcome in CANCELLED_OUTCOMES
    ]


def _revoke(
    store: Store, runtime: TaskRuntime, task_ids: Sequence[str], tenant_id: str | None, **how: bool
) -> list[Revoked]:
    from outbox_core.engine.store.workers import may_have_workers  # noqa: PLC0415 - a sender does not need it
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415
    from outbox_core.tasks.store.unreached import MongoUnreached  # noqa: PLC0415

    # First, for uncommitted calls and the steps of a chain that are not stored yet.
    of_any_tenant = [task_key(ALREADY_CALLED, one) for one in task_ids if tenant_id is None and not is_generated(one)]
    store.maintenance.remember_revoked([*(_key(one, tenant_id) for one in task_ids), *of_any_tenant])
    # Before the tasks, because a match may make its call meanwhile.
    revoked = _revoke_matches(store, runtime, task_ids, tenant_id)
    tenants = store.maintenance.unfinished_tenants() if tenant_id is None else [tenant_id]
    size = max(1, _KEYS_PER_REVOKE // len(task_ids))
    groups = (store.group(tenants[start : start + size]) for start in range(0, len(tenants), size))
    revoked += [task for group in groups for task in group.effects.revoke(task_ids, **how)]
    cancel = partial(revoke_failed, store, runtime, terminate=how["terminate"], without_undo=how["without_undo"])
    revoked += cancel(_others(task_ids, revoked), tenant_id)
    others = _others(task_ids, revoked)
    _not_found.extend(others)
    if others:  # A canvas may reach them, or an operator retry them, at any later time.
        store.part(MongoUnreached).keep_revoked([_key(task_id, tenant_id) for task_id in others])
    if others and may_have_workers(store.workers):
        effects = store.group(_likely_tenants(tenants) if tenant_id is None else tenants).effects
        await_commit_or_polls(effects, runtime.clock, others)
        revoked += effects.revoke(others, **how)
    for merged in set(merged_into(store.part(MongoResults), others, tenant_id).values()):
        store.maintenance.remember_revoked([task_key(merged.tenant_id, merged.task_id)])
        unfinished = store.tenant(merged.tenant_id).effects.revoke([merged.task_id], **how)
        revoked += unfinished or cancel([merged.task_id], merged.tenant_id)
    for task in revoked:
        if task.replaced:  # No worker drops it.
            tenant = store.tenant(task.tenant_id)
            result = storing_revoked(
                runtime.entropy, task.tenant_id, StoredQueue.parse(task.queue), [[task.task_id, "", ""]]
            )
            tenant.effects.enqueue([result])
            report_unread_signals(tenant, [task.task_id])
        hint_queue(runtime.hints, task.tenant_id, task.queue)
    return revoked


def _key(task_id: str, tenant_id: str | None) -> str:
    """Return a revocation's key. Any tenant may choose an id later, so only a generated one is revoked in all."""
    return task_key(tenant_id or (ALL_TENANTS if is_generated(task_id) else DEFAULT_TENANT), task_id)


def _others(task_ids: Sequence[str], revoked: Sequence[Revoked]) -> list[str]:
    return sorted(set(task_ids).difference(task.task_id for task in revoked))


def end_own_revoked(store: Store, runtime: TaskRuntime, calls: Sequence[NewTask]) -> None:
    """End the delayed calls that this process has revoked before their commit. Never raises a store error."""
    if task_ids := list({call.task_id for call in calls}.intersection(_not_found.copy())):
        with suppress(OutboxError):  # The sweep ends them.
            _end_revoked(store, runtime, task_ids)


def end_lately_revoked(store: Store, runtime: TaskRuntime) -> None:
    """End the delayed calls that any process has revoked before their commit."""
    keys = store.maintenance.revoked_within(LONGEST_TRANSACTION, _MAX_REMEMBERED)
    if task_ids := list({split_key(key)[-1] for key in keys}):
        _end_revoked(store, runtime, task_ids)


def _end_revoked(store: Store, runtime: TaskRuntime, task_ids: Sequence[str]) -> None:
    """A worker would drop these calls only when they are due, and they would hold their ordering keys until then.

    This also ends a call whose sender has read the early revocations just before its own was stored.
    """
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    waiting = [task for task in store.part(MongoResults).tasks(task_ids) if task.is_unfinished and not task.is_revoked]
    for tenant_id in {task.tenant_id for task in waiting}:
        effects = store.tenant(tenant_id).effects
        own = effects.relatives([task.task_id for task in waiting if task.tenant_id == tenant_id])
        times = effects.revocation_times([task.effect_id for task in own])
        revoked = [task for task in own if task.in_transaction and applies(times.get(task.effect_id), task.created_at)]
        early = effects.revoked_early([task.effect_id for task in own])
        revoked += [task for task in own if task.effect_id in early and not task.claim_id]
        revoke_tasks(store, runtime, sorted({task.task_id for task in revoked}), tenant_id)


def await_polls_if_unknown(store: Store, runtime: TaskRuntime, task_ids: Sequence[str]) -> None:
    """Wait until every worker has read these revocations, if one may be of an uncommitted call of any tenant."""
    from outbox_core.engine.store.workers import may_have_workers  # noqa: PLC0415 - a sender does not need it
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    task_ids = [task_id for task_id in task_ids if None in tenants_to_search(task_id)]
    has_tenants = task_ids and any(tenant_id != DEFAULT_TENANT for tenant_id in store.maintenance.tenants("", 2))
    if not has_tenants or not may_have_workers(store.workers):
        return
    if set(task_ids) - {task.task_id for task in store.part(MongoResults).tasks(task_ids)}:
        runtime.clock.sleep(PAUSE_COPY_AGE.total_seconds())


def _likely_tenants(unfinished: Sequence[str]) -> list[str]:
    """Return the tenants in which to look for an uncommitted call. No read shows which tenants have one."""
    tenants = dict.fromkeys([current_tenant.get(), DEFAULT_TENANT, *recent_tenants(), *unfinished])
    return list(tenants)[:_MAX_LIKELY_TENANTS]


def _revoke_matches(
    store: Store, runtime: TaskRuntime, task_ids: Sequence[str], tenant_id: str | None
) -> list[Revoked]:
    """Cancel the unfinished matches whose calls would have these ids."""
    from outbox_core.tasks.store.matches import MongoMatches  # noqa: PLC0415
    from outbox_core.tasks.store.results import MongoResults  # noqa: PLC0415

    call_ids = list(filter(may_be_call_id, task_ids))
    if not call_ids:
        return []
    called = {task.task_id for task in store.part(MongoResults).tasks(call_ids, tenant_id)}
    matches = store.part(MongoMatches).with_ids([call_id for call_id in call_ids if call_id not in called], tenant_id)
    cancelled = [match for match in matches if match.is_unfinished and _cancel_match(store, runtime, match)]
    return [Revoked(match.tenant_id, match.task_id, match.queue.name, claimed=False) for match in cancelled]


def _cancel_match(store: Store, runtime: TaskRuntime, match: StoredEffect) -> bool:
    from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects  # noqa: PLC0415

    tenant = store.tenant(match.tenant_id)
    request = operator_request("outbox", "its task was cancelled", runtime.entropy.token())

    def write(opened: OutboxTransaction) -> bool:
        return bool(
            tenant.part(MongoAdministeredEffects).cancel_matches(opened.transaction, [match.effect_id], request)
        )

    return retry_transaction(tenant, runtime, write)
