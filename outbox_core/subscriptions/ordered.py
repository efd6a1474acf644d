"""Launch tasks in the order of the log, if they have an ordering key or are debounced.

Only a pool process that has a task may compute its keys, so all launches of such a subscription wait for one key. The
first is claimed as usual. Its transaction also takes those after it, and the tasks of different keys then run side by
side. Tasks share their keys, so it takes the earlier launches of the other tasks that the process has too. It never
waits for them, because their queues may be busy or have no worker.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING

from outbox_core.boards.changes import stored_card
from outbox_core.engine.model.flow import BACKFILL_RANK, LAUNCH_KEYS
from outbox_core.engine.model.job import Result
from outbox_core.engine.model.outcomes import Delivered, Dropped, DropReason, Postponed, settlement
from outbox_core.events.subscriptions import DIRECT, mismatch
from outbox_core.events.transaction import commit_outcomes, run_in_transaction
from outbox_core.subscriptions.backfill import record_backfilled
from outbox_core.subscriptions.launching import check_launch, launch_task, read_context, remove_labels
from outbox_core.subscriptions.matching import launch_order
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions
from outbox_core.subscriptions.versions import declares

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.engine.store.store import Tenant
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.subscriptions.launching import EventJob
    from outbox_core.subscriptions.runtime import Runtime

_GROUP = 50
_OTHER_CODE_WAIT = timedelta(seconds=1)
_BACKFILL_GROUP = 15
"""A worker claims many tenants' groups of a backfill together, and live events wait for its next claim."""


def is_ordered_launch(runtime: Runtime, job: EventJob) -> bool:
    """Return whether a launch that has passed `check_launch` is one for `launch_in_order`."""
    return job.effect.ordering_key.startswith(LAUNCH_KEYS) and _calls_known_task(runtime, job.subscription)


def _calls_known_task(runtime: Runtime, subscription: Subscription) -> bool:
    name = subscription.bot_id
    return subscription.mode == DIRECT and not runtime.bots.get(name) and runtime.tasks.get(name) is not None


def launch_in_order(store: Tenant, runtime: Runtime, job: EventJob) -> Outcome | None:
    """Launch a group, and return the job's outcome, or None if another process's group has included it."""
    known = [one for one in store.part(MongoSubscriptions).enabled() if _calls_known_task(runtime, one)]
    has_key = runtime.flow(job.subscription.bot_id).ordering_key
    others = [one for one in known if has_key and runtime.flow(one.bot_id).ordering_key]
    subscriptions = {one.sub_id: one for one in (*others, job.subscription)}
    outcomes = run_in_transaction(store, runtime, partial(_launch_group, store, runtime, job, subscriptions))
    if outcomes is None:
        return Postponed(_OTHER_CODE_WAIT, "an earlier event needs a worker with other code")
    own: Outcome | None = Postponed(timedelta(0), "earlier events come first") if outcomes else None
    for member, outcome in outcomes.items():
        if member.effect.effect_id == job.effect.effect_id:
            job.result.committed = True
            own = outcome
        else:
            settled = settlement(member.effect, outcome, job.now(), runtime.limits, jitter=1.0)
            runtime.meters.settled(member.effect, settled, None)
    return own


def _launch_group(
    store: Tenant,
    runtime: Runtime,
    job: EventJob,
    subscriptions: Mapping[str, Subscription],
    opened: OutboxTransaction,
) -> dict[Job, Outcome] | None:
    """Return the outcomes that were committed, or None if the first launch must be left to another worker."""
    keys = [launch_order(one) for one in subscriptions.values() if not one.delay]
    backfill = job.effect.rank == BACKFILL_RANK
    size = _BACKFILL_GROUP if backfill else _GROUP
    waiting = store.effects.ordered_launches(opened.transaction, subscriptions.keys(), keys, size, backfill=backfill)
    effects = _group(job, waiting)
    if not effects:
        return {}
    effects = list(takewhile(lambda one: one is job.effect or _may_call(runtime, subscriptions, one), effects))
    if not effects:
        return None
    # A paused subscription's task is stored, so that it keeps its place among those of its key. The pause holds it.
    paused = {one.sub_id: replace(one, paused=False) for one in subscriptions.values() if one.paused}
    context = replace(read_context(store, effects, frozenset()), subscriptions={**subscriptions, **paused})
    record_backfilled(store, effects, context.events)
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    built: dict[EventJob, Outcome] = {}
    for effect in effects:  # No write precedes the application's code, so a process that it ends leaves no lock.
        member = replace(job, effect=effect, context=context, result=Result())
        ended = Delivered() if effect.effect_id in context.finished else check_launch(runtime, member)
        built[member] = ended or launch_task(runtime, member, provisional=effect.sub_id in paused)
        if runtime.clock.monotonic() >= deadline:
            break
    others = [one.effect.effect_id for one in built if one.effect is not job.effect]
    store.effects.join_claim(opened.transaction, job.claim, others)
    outcomes: dict[Job, Outcome] = {one: _with_labels(store, one, built[one], opened.transaction) for one in built}
    commit_outcomes(store, runtime, opened, outcomes)
    return outcomes


def _group(job: EventJob, waiting: Sequence[Effect]) -> list[Effect]:
    """End with the last launch of the job's subscription.

    Another launch may have caused a failed attempt. So the second attempt takes no later one, and the third no other.
    """
    own = job.effect
    last = max((one.seq for one in waiting if one.sub_id == own.sub_id and not own.attempts), default=own.seq)
    chosen = [own] if own.attempts > 1 else [one for one in waiting if one.seq <= last]
    return [own if one.effect_id == own.effect_id else one for one in chosen]


def _may_call(runtime: Runtime, subscriptions: Mapping[str, Subscription], launch: Effect) -> bool:
    """The key functions in this process may not understand an event that only another version of `on` matches."""
    subscription = subscriptions[launch.sub_id]
    if not subscription.declared or declares(runtime.tasks.get(subscription.bot_id), launch.attributes):
        return True
    return mismatch(subscription, launch.attributes) is not None


def _with_labels(store: Tenant, job: EventJob, outcome: Outcome, transaction: Transaction) -> Outcome:
    """Consume the labels of a launch that has a call. If they are gone, it is dropped instead."""
    if not (job.result.follow_ons and job.subscription.consume_labels) or job.effect.consume_marked:
        return outcome
    card = stored_card(store, job.effect.attributes.subject, transaction)
    dropped = remove_labels(store, job, card, transaction) if card and not card.gone else Dropped(DropReason.CARD_GONE)
    if dropped:
        job.result.follow_ons.clear()
    return dropped or outcome
