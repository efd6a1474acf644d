"""Apply a subscription's removal, disabling or update to its waiting tasks."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from outbox_core.common.payload import copy_json
from outbox_core.engine.pauses.scopes import PAUSE_COPY_AGE, Scope, holds
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import Origin, StoredCall
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.store import Group, Stores
    from outbox_core.events.subscriptions import Subscription


def apply_subscriptions(
    stores: Stores, jobs: Sequence[Job], pauses: Mapping[str, frozenset[Scope]], group: Group | None
) -> None:
    """Revoke claimed tasks where a bot's launches would be dropped, and update provisional ones."""
    dependent = {job: sub_id for job in jobs if (sub_id := _depends_on(job, pauses[job.effect.tenant_id]))}
    if not dependent:
        return
    sub_ids: dict[str, set[str]] = defaultdict(set)
    for job, sub_id in dependent.items():
        sub_ids[job.effect.tenant_id].add(sub_id)
    if group is None:
        found = {tenant_id: stores(tenant_id).part(MongoSubscriptions).get(ids) for tenant_id, ids in sub_ids.items()}
    else:
        found = {
            tenant_id: data.subscriptions for tenant_id, data in group.part(MongoGroup).launches({}, sub_ids).items()
        }
    for job, sub_id in dependent.items():
        subscription = found[job.effect.tenant_id].get(sub_id)
        call = _current_call(job, subscription)
        was_revoked = cast("StoredCall", job.effect.call).revoked
        job.is_unsubscribed = call.revoked and not was_revoked
        job.effect = replace(job.effect, call=call)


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
