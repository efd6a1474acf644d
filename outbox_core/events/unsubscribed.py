"""Apply a subscription's removal, disabling or update to its waiting tasks, and record what it drops.

A drop is recorded in the event before the work ends, so that a backfill finds it after any crash. If the subscription
is enabled in between, the work runs after all. A backfill then sees its outcome for as long as that is stored.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from outbox_core.common.ids import split_key
from outbox_core.common.payload import copy_json
from outbox_core.effects.matches import call_id_of, launch_id_of
from outbox_core.effects.outcomes import Dropped, DropReason
from outbox_core.effects.pauses import PAUSE_COPY_AGE, Scope, holds
from outbox_core.errors import AccessDeniedError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.job import Job, Stores
    from outbox_core.effects.model import Effect, Origin, StoredCall
    from outbox_core.effects.outcomes import Outcome
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.store import TenantGroup

UNSUBSCRIBED = (DropReason.SUBSCRIPTION_DISABLED, DropReason.SUBSCRIPTION_NOT_FOUND)
"""The outcomes of the launches that a backfill replaces."""


def apply_subscriptions(
    stores: Stores, jobs: Sequence[Job], pauses: Mapping[str, frozenset[Scope]], group: TenantGroup | None
) -> None:
    """Revoke claimed tasks where a bot's launches would be dropped, and update provisional ones."""
    dependent = {job: sub_id for job in jobs if (sub_id := _depends_on(job, pauses[job.effect.tenant_id]))}
    if not dependent:
        return
    sub_ids: dict[str, set[str]] = defaultdict(set)
    for job, sub_id in dependent.items():
        sub_ids[job.effect.tenant_id].add(sub_id)
    if group is None:
        found = {tenant_id: stores(tenant_id).subscriptions.get(ids) for tenant_id, ids in sub_ids.items()}
    else:
        found = {tenant_id: data.subscriptions for tenant_id, data in group.launches({}, sub_ids).items()}
    dropped: dict[str, int] = {}
    for job, sub_id in dependent.items():
        subscription = found[job.effect.tenant_id].get(sub_id)
        call = _current_call(job, subscription)
        if call.revoked:
            dropped |= _launch_of_dropped_call(job.effect)
        job.effect = replace(job.effect, call=call)
    _record_drops(stores, dropped)


def record_dropped_launches(stores: Stores, jobs: Sequence[Job], outcomes: Sequence[Outcome | None]) -> None:
    """Record the launches that these outcomes will drop for lack of their subscription. May raise TransientError."""
    dropped = {}
    for job, outcome in zip(jobs, outcomes, strict=True):
        if isinstance(outcome, Dropped) and outcome.reason in UNSUBSCRIBED:
            dropped[job.effect.effect_id] = job.effect.seq
    _record_drops(stores, dropped)


def _launch_of_dropped_call(effect: Effect) -> dict[str, int]:
    """Return its launch's id and its event's number, unless it was revoked anyway or is not the launch's own call."""
    call = cast("StoredCall", effect.call)
    origin = cast("Origin", call.origin)
    launch_id = launch_id_of(effect.tenant_id, origin, effect.trace)
    return {launch_id: origin.seq} if call_id_of(launch_id) == effect.task_id and not call.revoked else {}


def _record_drops(stores: Stores, seq_by_launch_id: Mapping[str, int]) -> None:
    groups = defaultdict(list)
    for launch_id, seq in seq_by_launch_id.items():
        tenant_id, *_, name = split_key(launch_id)
        groups[tenant_id, name].append(seq)
    for (tenant_id, name), seqs in groups.items():
        with suppress(AccessDeniedError):  # The role of release 0.4.0 allows neither this nor a backfill.
            stores(tenant_id).log.mark_dropped(name, seqs)


def _current_call(job: Job, subscription: Subscription | str | None) -> StoredCall:
    call = cast("StoredCall", job.effect.call)
    origin = cast("Origin", call.origin)
    if isinstance(subscription, str):
        return call
    if subscription is None or not subscription.enabled:
        must_finish = call.workflow and call.workflow.steps
        return replace(call, revoked=True) if origin.dependent and not must_finish else call
    is_open = origin.provisional and not (origin.shared or call.retries) and subscription.bot_id == job.effect.bot_id
    return replace(call, vars=copy_json(subscription.vars)) if is_open else call


def _depends_on(job: Job, pauses: frozenset[Scope]) -> str:
    """Return the subscription to check before a task runs, if any."""
    effect = job.effect
    origin = effect.call.origin if effect.call else None
    if origin is None or holds(pauses, origin.sub_id, effect.bot_id):
        return ""
    was_just_checked = effect.claims == 1 and job.claimed_at - effect.created_at < PAUSE_COPY_AGE
    return origin.sub_id if origin.provisional or (origin.dependent and not was_just_checked) else ""
