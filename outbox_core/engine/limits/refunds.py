"""Refund the rate that jobs did not use, and clear the expired calls that wait behind them."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from outbox_core.engine.limits.admission import Admission
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.outcomes import DropReason
from outbox_core.engine.model.stored_queues import broker_queue, is_left_queue
from outbox_core.engine.run.runnable import drop_reason, is_stored_call_expired
from outbox_core.errors import TransientError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.job import Job
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.handles import EngineStore

_PAGES = (20, 200, 200, 200, 200, 200)
"""The sizes of the pages of waiting calls that are read after one has expired, while most of each page has too."""


def refund(store: EngineStore, runtime: EngineRuntime, jobs: Sequence[Job]) -> None:
    """Refund the permits of jobs that never began. A failure only delays other calls, and is not retried."""
    groups: dict[object, list[Job]] = {}
    for job in jobs:
        groups.setdefault((job.claim_id, job.effect.tenant_id), []).append(job)
    for group in groups.values():
        effect = group[0].effect
        admission = Admission(store, runtime, effect.queue)
        if left_ids := [job.effect.effect_id for job in group if _was_left(job)]:
            # Once another claim has taken the effect, its permit would look reserved for several seconds.
            with suppress(TransientError):
                store.limiters.end_permits(admission.key(effect.tenant_id), group[0].claim_id, left_ids)
        if not admission.refund(effect.tenant_id, len(group), group[0].claimed_at):
            continue
        hint_queue(runtime.hints, effect.tenant_id, effect.queue)  # The next claim need not wait for the rate.
        if any(map(_has_expired, group)):
            with suppress(TransientError):
                _exempt_expired(admission, runtime, effect.queue, effect.tenant_id)


def _was_left(job: Job) -> bool:
    """Return whether the job's outcome moves it to the stored queue of the workers that have its task."""
    placement = job.settlement and job.settlement.placement
    return bool(placement and is_left_queue(placement.queue)) and not is_left_queue(job.effect.queue)


def _has_expired(job: Job) -> bool:
    return job.effect.call is not None and drop_reason(job.effect, job.now()) is DropReason.EXPIRED


def _exempt_expired(admission: Admission, runtime: EngineRuntime, queue: str, tenant_id: str) -> None:
    """Move expired calls out of the limit's queue, as a revocation does. Ordinary claims then drop them in batches."""
    limiters = admission.store.limiters
    effects = admission.store.tenant(tenant_id).effects
    limiter = limiters.read(admission.key(tenant_id))
    for size in _PAGES:
        waiting = effects.stored(row["_id"] for row in limiters.waiting([limiter], queue, size, [tenant_id]))
        expired = [effect_id for effect_id, row in waiting.items() if is_stored_call_expired(row, limiter.now)]
        if expired:
            limiters.exempt(queue, tenant_id, expired)
            hint_queue(runtime.hints, tenant_id, broker_queue(queue))
        if 2 * len(expired) <= size:
            return
