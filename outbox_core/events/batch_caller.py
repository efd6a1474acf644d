"""Add a batch to the events whose data it has, so that their erasure finds its calls; see `causes.py`."""

from __future__ import annotations

from collections import defaultdict
from functools import cache, partial
from typing import TYPE_CHECKING

from outbox_core.common.ids import split_key
from outbox_core.engine.model.causes import SOURCE, RunningWork, batch_source, caused_by

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.store.store import Stores


def running_batch_of(stores: Stores, jobs: Sequence[Job]) -> RunningWork:
    """Return `current_work` for a batch."""
    effects = [job.effect for job in jobs]
    if len(effects) == 1:
        return RunningWork(jobs, effects[0].effect_id)
    batch = batch_source(effects[0].tenant_id, jobs[0].claim_id)
    return RunningWork(jobs, batch, cache(partial(_record_batch, stores, effects, batch)))


def _record_batch(stores: Stores, effects: Sequence[Effect], batch: str) -> None:
    from outbox_core.events.store.log import MongoEventLog  # noqa: PLC0415

    sources_by_tenant = defaultdict(set)
    for effect in effects:
        if source := caused_by(effect).get(SOURCE):
            sources_by_tenant[split_key(source)[0]].add(source)
    for tenant_id, sources in sources_by_tenant.items():
        stores(tenant_id).part(MongoEventLog).add_batch(sources, batch)
