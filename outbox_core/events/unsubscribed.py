"""Stop the waiting tasks of a subscription that was disabled or removed."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from outbox_core.effects.pauses import PAUSE_COPY_AGE, Scope, holds
from outbox_core.events.subscriptions import Subscription

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.effects.job import Job, Stores
    from outbox_core.effects.model import StoredCall
    from outbox_core.store import TenantGroup


def revoke_unsubscribed(
    stores: Stores, jobs: Sequence[Job], pauses: Mapping[str, frozenset[Scope]], group: TenantGroup | None
) -> None:
    """Treat such claimed tasks as revoked, as a bot's launches are dropped."""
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
    for job, sub_id in dependent.items():
        subscription = found[job.effect.tenant_id].get(sub_id)
        if subscription is None or (isinstance(subscription, Subscription) and not subscription.enabled):
            job.effect = replace(job.effect, call=replace(cast("StoredCall", job.effect.call), revoked=True))


def _depends_on(job: Job, pauses: frozenset[Scope]) -> str:
    """Return the subscription to check before a task runs, if any. A task with steps must be able to finish."""
    effect = job.effect
    call = effect.call
    if not (call and call.origin and call.origin.dependent) or (call.workflow and call.workflow.steps):
        return ""
    was_just_checked = effect.claims == 1 and job.claimed_at - effect.created_at < PAUSE_COPY_AGE
    return "" if was_just_checked or holds(pauses, call.origin.sub_id, effect.bot_id) else call.origin.sub_id
