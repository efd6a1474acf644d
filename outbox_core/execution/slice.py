"""Run a slice: claim, run and settle one tenant's due effects for about SLICE_TIME."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_slice, hint_slice, release_slot
from outbox_core.domain.errors import TransientError
from outbox_core.domain.queues import limited_bot
from outbox_core.execution.runner import ClaimRunner, SliceReport
from outbox_core.ports.log_context import bound

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.domain.effect import Claim
    from outbox_core.execution.admission import Admission
    from outbox_core.execution.claim import ExecutionContext
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.slice")

__all__ = ["SliceReport", "run_admitted", "run_slice", "slice_in", "work_claim"]


def run_slice(
    store: TenantStore, runtime: Runtime, token: str | None = None, admission: Admission | None = None
) -> SliceReport | None:
    """Run a tenant's due effects for about SLICE_TIME. Returns None if no slot is free or `token` is not held.

    If effects are still due afterwards, the slice is requeued. A crashed worker's effects are reclaimed
    when their leases expire (E28). Raises TransientError if the store is unavailable; claimed effects are then released
    or left to expire. A queue with a limit needs `admission`.
    """
    # Without TENANT_SLOTS, slots bound only the queued messages, so a slice gives up its own as it starts.
    slots, hold = store.slots, runtime.limits.slot_hold if runtime.limits.tenant_slots else timedelta(0)
    admitted = slots.take(runtime.lane, hold) if token is None else slots.rotate(runtime.lane, token, hold)
    if admitted is None:
        return None
    return run_admitted(store, runtime, admitted if hold else None, admission)


def run_admitted(
    store: TenantStore, runtime: Runtime, slot: str | None, admission: Admission | None = None
) -> SliceReport:
    """Run a slice that holds `slot` or needs none."""
    report = SliceReport()
    with bound(tenant=store.tenant_id), slice_in(store, runtime, slot, report):
        _claim_loop(store, runtime, slot, report, admission)
    return report


def _claim_loop(
    store: TenantStore, runtime: Runtime, slot: str | None, report: SliceReport, admission: Admission | None
) -> None:
    limits, clock = runtime.limits, runtime.clock
    deadline = clock.monotonic() + limits.slice_time.total_seconds()
    store_of = admission.store.tenant if admission else lambda _: store
    crowded = False
    while not runtime.stopping():
        lookahead = runtime.pace.lookahead(limits, clock.monotonic())
        batch_size = runtime.pace.rows(store.tenant_id, limits.claim_batch, lookahead)
        if admission is None:
            claim = store.effects.claim_due(
                batch_size, worker=runtime.worker, lease=limits.effect_lease, crowded=crowded, queue=runtime.queue
            )
        elif permitted := admission.claim():
            claim = permitted
        else:
            report.more = False
            return
        crowded = claim.lost > 0
        report.more = claim.more or claim.parked > 0 or admission is not None
        if claim.effects:
            if claim.more and not report.claimed:
                # Each slice dispatches one more, until every idle process has one.
                dispatch_slice(store, runtime)
            report.claimed += len(claim.effects)
            effects = store_of(claim.effects[0].tenant_id).effects
            ClaimRunner(store_of, effects, runtime, claim, report).run(lookahead, slot=slot, slot_owner=store)
        if not report.more or clock.monotonic() >= deadline:
            return
    report.more = True


def work_claim(
    store: TenantStore,
    runtime: Runtime,
    slot: str,
    claim: Claim,
    report: SliceReport,
    *,
    slice_ends: float,
    known: ExecutionContext | None = None,
) -> None:
    """Run a claim, releasing the effects that have not started by `slice_ends`. Kept for callers of release 0.1.0."""
    remaining = timedelta(seconds=max(0.0, slice_ends - runtime.clock.monotonic()))
    contexts = None if known is None else {store.tenant_id: known}
    ClaimRunner(lambda _: store, store.effects, runtime, claim, report).run(remaining / 2, slot=slot, contexts=contexts)


@contextmanager
def slice_in(store: TenantStore, runtime: Runtime, slot: str | None, report: SliceReport) -> Iterator[None]:
    """Requeue the slice after the block if more is due. Otherwise, or on error, release its slot if it has one."""
    if slot is None:
        yield
        if report.more:
            dispatch_slice(store, runtime)
        return
    try:
        yield
    except BaseException:
        release_slot(store, runtime.lane, slot)
        raise
    requeue = report.more and store.slots.extend(runtime.lane, slot, runtime.limits.slot_hold)
    if requeue and hint_slice(runtime, store.tenant_id, slot):
        return
    if release_slot(store, runtime.lane, slot) and not report.more and not limited_bot(runtime.queue):
        _dispatch_if_due(store, runtime)


def _dispatch_if_due(store: TenantStore, runtime: Runtime) -> None:
    """Dispatch a slice for effects that became due while every slot was held by a finishing slice.

    Their creator could not get a slot, and none of those slices saw them.
    """
    try:
        due = store.effects.is_due(runtime.queue)
    except TransientError as error:
        _log.info("tenant %s: could not check for due effects; the sweep tick will retry: %s", store.tenant_id, error)
        return
    if due:
        dispatch_slice(store, runtime)
