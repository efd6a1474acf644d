"""Prune the events that are older than their retention."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.run.pruning import Pass, prune_tenants

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.operations.retention.store.pruning import MongoRetention
    from outbox_core.subscriptions.runtime import Runtime


def prune_events(store: MongoRetention, runtime: Runtime, start: Pass, keep: timedelta) -> None:
    """Continue a pass over the events that are older than `keep`."""

    def prune(tenant_id: str) -> bool:
        return store.prune_events(tenant_id, keep, runtime.limits.prune_batch)

    prune_tenants(runtime, start, store.event_tenants, prune)
