"""Apply a subscription's removal, disabling or update to its waiting tasks.

A call that is dropped because its subscription was disabled or removed is recorded in its event. The record commits
with the call's outcome, so a backfill replaces exactly the calls that have ended in this way.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, cast

from outbox_core.common.payload import copy_json
from outbox_core.engine.model.matches import call_id_of, launch_id_of
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.repeats import LaunchName
from outbox_core.engine.pauses.scopes import PAUSE_COPY_AGE, Scope, holds
from outbox_core.errors import AccessDeniedError, UnstorableRowError
from outbox_core.events.store.log import MongoEventLog
from outbox_core.events.subscriptions import Subscription, mismatch
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Effect, Origin, StoredCall
    from outbox_core.engine.model.job import Finished, Job
    from outbox_core.engine.store.store import Group, Stores

UNSUBSCRIBED = (DropReason.SUBSCRIPTION_DISABLED, DropReason.SUBSCRIPTION_NOT_FOUND)
"""The outcomes of the launches that a backfill replaces."""


def drop_reason(subscription: Subscription | str | None, launch: Effect | None = None) -> DropReason | None:
    """Return why a subscription no longer wants a launch, or its stored calls if no launch is given.

    A declared subscription keeps its launches even if it was disabled or changed. A launch that has consumed its labels
    still runs after the match terms change. An unreadable subscription, which is given as its error, drops nothing.
    """
    if subscription is None:
        return DropReason.SUBSCRIPTION_NOT_FOUND
    if isinstance(subscription, str) or (launch and subscription.declared):
        return None
    if not subscription.enabled:
        return DropReason.SUBSCRIPTION_DISABLED
    if launch and not launch.consume_marked and mismatch(subscription, launch.attributes) is not None:
        return DropReason.SUBSCRIPTION_EDITED
    return None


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
    if drop_reason(subscription):
        must_finish = call.workflow and call.workflow.steps
        return replace(call, revoked=True) if origin.dependent and not must_finish else call
    if not isinstance(subscription, Subscription):
        return call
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


class Drop(NamedTuple):
    """A launch that was dropped, or whose call was, and the sequence number of its event."""

    launch_id: str
    seq: int


def drop_of(finished: Finished) -> Drop | None:
    """Return the drop to record with an outcome. A copy that `outbox tasks again` has made has none."""
    effect = finished.job.effect
    outcome = finished.settlement.outcome
    if effect.call is None:
        return Drop(effect.effect_id, effect.seq) if outcome in UNSUBSCRIBED else None
    origin = effect.call.origin
    if not (origin and finished.job.is_unsubscribed and outcome == DropReason.REVOKED):
        return None
    launch_id = launch_id_of(effect.tenant_id, origin, effect.trace)
    return Drop(launch_id, origin.seq) if call_id_of(launch_id) == effect.task_id else None


def record_drops(stores: Stores, transaction: Transaction, finished: Sequence[Finished]) -> None:
    """Record the drops among these outcomes. Raises UnstorableRowError if the database role does not allow that."""
    groups = defaultdict(list)
    for one in finished:
        if drop := drop_of(one):
            groups[one.job.effect.tenant_id, LaunchName.parse(drop.launch_id)].append(drop.seq)
    try:
        for (tenant_id, name), seqs in groups.items():
            stores(tenant_id).part(MongoEventLog).mark_dropped(str(name), seqs, transaction)
    except AccessDeniedError as error:
        raise UnstorableRowError(
            "its subscription is disabled or removed, but the worker's role cannot record the drop in the event; "
            "run `outbox schema --roles`, and then retry it"
        ) from error
