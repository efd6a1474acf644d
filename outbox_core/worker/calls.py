"""The work without an effect that a pool process does for the dispatcher."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.drain.group import drain_group

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.worker.entry_points import WorkerEntryPoints


def _drain(outbox: WorkerEntryPoints, tenant_ids: Sequence[str]) -> object:
    return drain_group(outbox.store, outbox.runtime, tenant_ids)


def _poll_consumer(outbox: WorkerEntryPoints, tenant_id: str, consumer_id: str) -> object:
    report = outbox.poll_consumer(tenant_id, consumer_id)
    return report is not None and report.more


POOL_CALLS: Mapping[str, Callable[..., Any]] = {"drain": _drain, "poll_consumer": _poll_consumer}
