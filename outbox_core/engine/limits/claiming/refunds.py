"""Give back what jobs no longer use of their limits, and clear the expired calls that wait behind them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.engine.limits.charges import cost_of
from outbox_core.engine.limits.claiming.rules import Rules
from outbox_core.engine.limits.limiters import TENANT_LIMIT, Unused
from outbox_core.engine.limits.lines import ANY_TENANT
from outbox_core.engine.limits.quotas import HoldOnly, limit_of
from outbox_core.engine.limits.survey import Source
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.run.runnable import drop_reason, is_stored_call_expired
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from outbox_core.engine.limits.lasting import LastingPermit
    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.hints import Hints
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Store

_PAGES = (20, 200, 200, 200, 200, 200)
"""The sizes of the pages of waiting calls that are read after one has expired, while most of each page has too."""


def note_freed(runtime: EngineRuntime, effect: Effect) -> None:
    """Have the next claim read the lines of the limiters whose permits an effect has freed, and announce that claim."""
    rules = Rules(runtime, str(effect.queue))
    if rules.may_park:
        refs = rules.refs(effect.tenant_id, effect.charges)
        runtime.backlogs[rules.queue].freed.extend(ref for ref in refs if ref.quota.is_divided)
    runtime.hints.permit_freed(effect.tenant_id, str(effect.queue))


def announce_finished(
    effects: MongoEffectStore, hints: Hints, tenant_id: str, permits: Collection[LastingPermit]
) -> None:
    """Wake the calls that wait for the lasting permits of finished calls. A failure only delays them."""
    divided = {permit for permit in permits if limit_of(permit.limiter) != permit.limiter}
    if divided:
        with suppress(TransientError):
            effects.wake_lines(sorted({permit.limiter for permit in divided}))
    for queue in {permit.queue for permit in divided}:
        hint_queue(hints, ANY_TENANT, str(StoredQueue.parse(queue).parked))
    for queue in {permit.queue for permit in permits}:
        hints.permit_freed(tenant_id, queue)


def refund(store: Store, runtime: EngineRuntime, jobs: Sequence[Job]) -> None:
    """Refund the permits of jobs that never began. A failure only delays other calls, and is not retried."""
    groups: dict[object, list[Job]] = {}
    for job in jobs:
        groups.setdefault((job.claim_id, job.effect.tenant_id), []).append(job)
    for group in groups.values():
        with suppress(TransientError):
            _refund_claim(store, runtime, group)


def _refund_claim(store: Store, runtime: EngineRuntime, jobs: Sequence[Job]) -> None:
    first = jobs[0]
    effect = first.effect
    unused = []
    for job in jobs:
        # Once another claim has taken an effect that was left, its permit would look reserved for several seconds.
        unused += unused_by(runtime, job, first.claimed_at, ends_permits=_was_left(job))
    if unused:
        store.limiters.give_back(unused)
    refunded = [one.key for one in unused if one.cost]
    if not refunded:
        return
    for key in refunded:
        runtime.controls.note_wait(key, first.claimed_at, 0.0)
    note_freed(runtime, effect)
    hint_queue(runtime.hints, effect.tenant_id, str(effect.queue))  # The next claim need not wait for the rate.
    if any(map(_has_expired, jobs)):
        _exempt_expired(store, runtime, effect.queue, effect.tenant_id)


def unused_by(runtime: EngineRuntime, job: Job, since: datetime, *, ends_permits: bool = False) -> list[Unused]:
    """Return what to give back for a job whose permits were granted at or after `since`."""
    effect = job.effect
    effect_ids = [effect.effect_id] if ends_permits else []
    unused = []
    for ref in Rules(runtime, str(effect.queue)).refs(effect.tenant_id, effect.charges):
        quota = runtime.controls.stored.applied(ref.quota)
        may_have_rate = quota.rate or (quota.is_divided and quota.limits)  # A tenant's override is not known here.
        cost = cost_of([effect.charges], quota.key) if may_have_rate and quota.key != TENANT_LIMIT else 0.0
        if (cost or effect_ids) and not isinstance(quota, HoldOnly):
            unused.append(Unused(ref.key, job.claim_id, effect_ids, cost, since))
    return unused


def _was_left(job: Job) -> bool:
    """Return whether the job's outcome moves it to the stored queue of the workers that have its task or version."""
    placement = job.settlement and job.settlement.placement
    if not placement or job.effect.queue.is_left:
        return False
    queue = StoredQueue.parse(placement.queue)
    return queue.is_left or queue.version != job.effect.queue.version


def _has_expired(job: Job) -> bool:
    return job.effect.call is not None and drop_reason(job.effect, job.now()) is DropReason.EXPIRED


def _exempt_expired(store: Store, runtime: EngineRuntime, queue: StoredQueue, tenant_id: str) -> None:
    """Move expired calls out of the limit's queue, as a revocation does. Ordinary claims then drop them in batches."""
    effects = store.tenant(tenant_id).effects
    now = store.maintenance.estimated_now()
    source = Source(str(queue))
    for size in _PAGES:
        waiting = effects.stored(row["_id"] for row in store.surveys.waiting(source, [tenant_id], size, now))
        expired = [effect_id for effect_id, row in waiting.items() if is_stored_call_expired(row, now)]
        if expired:
            store.limiters.exempt(str(queue), expired, str(queue.shared))
            hint_queue(runtime.hints, tenant_id, queue.name)
        if 2 * len(expired) <= size:
            return
