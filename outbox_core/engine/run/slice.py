"""Claim, run and settle one tenant's due effects in the calling thread, for local mode and `Outbox.run_slice`.

A slice is one call of `run_slice`. It does in sequence what a worker's dispatcher does in several threads.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.common.system import MAX_WAIT_S, Heartbeat, retry_transient
from outbox_core.engine.limits.claiming.refunds import refund
from outbox_core.engine.model.hints import hint_queue
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.pauses.scopes import holds_tenant
from outbox_core.engine.run.jobs import accept_claim, run_effect
from outbox_core.engine.settle.held import HeldJobs
from outbox_core.engine.telemetry.context import bound
from outbox_core.errors import WriteConflictError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.limits.claiming.admission import Admission
    from outbox_core.engine.model.effect import Claim
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.pauses.scopes import Scope
    from outbox_core.engine.runtime import EngineRuntime
    from outbox_core.engine.store.store import Stores, Tenant

_log = logging.getLogger("outbox.slice")


@dataclass(slots=True)
class SliceReport:
    """The counts of a slice's effects."""

    claimed: int = 0
    settled: int = 0
    fenced_out: int = 0
    """How many outcomes were refused, because the slice had lost its claim of the effect."""
    more: bool = False
    """Whether further effects may be due."""


def run_slice(
    store: Tenant, runtime: EngineRuntime, queue: str = "", admission: Admission | None = None
) -> SliceReport | None:
    """Run a tenant's due effects for about SLICE_TIME. Returns None if the tenant is paused.

    Expired leases are reclaimed first (E28). Raises TransientError if the store is unavailable; claimed effects are
    then released, or their leases expire. A queue with a limit needs `admission`.
    """
    pauses = store.pauses()
    if holds_tenant(pauses):
        return None
    stores: Stores = admission.store.tenant if admission else lambda _: store
    held = HeldJobs(stores, runtime)
    if admission is not None:
        held.on_unused = partial(refund, admission.store, runtime)
    report = SliceReport(more=True)
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    crowded = False
    forms = StoredQueue.parse(queue).forms(runtime.default_queue)
    with bound(tenant=store.tenant_id):
        store.effects.reclaim()
        while report.more and not runtime.stopping():
            claim = _claim(store, runtime, queue, admission, crowded=crowded)
            if claim is None:
                report.more = False
                break
            crowded = claim.lost > 0
            released = held.released
            held.writer.unblocked_queues.clear()
            report.claimed += len(claim.effects)
            _run_claim(stores, runtime, held, claim, {store.tenant_id: pauses})
            report.more = claim.more or claim.dead_lettered > 0 or held.released > released
            report.more |= admission is not None and admission.may_succeed()
            report.more |= not held.writer.unblocked_queues.isdisjoint(forms)
            if runtime.clock.monotonic() >= deadline:
                break
            if report.more:
                pauses = store.pauses()
                report.more = not holds_tenant(pauses)
            if report.more and admission is not None:  # An operator may have held the limit during that run.
                admission.read_controls()
    if report.more:
        hint_queue(runtime.hints, store.tenant_id, queue)
    report.settled = held.writer.settled
    report.fenced_out = held.writer.fenced_out
    return report


def _claim(
    store: Tenant, runtime: EngineRuntime, queue: str, admission: Admission | None, *, crowded: bool
) -> Claim | None:
    limits = runtime.limits
    if admission is None:
        return store.effects.claim_due(
            limits.claim_batch,
            worker=runtime.worker,
            lease=limits.effect_lease,
            crowded=crowded,
            queue=queue,
            default_queue=runtime.default_queue,
        )
    admitted = admission.claim([store.tenant_id], 1)  # Permits are taken only for effects that start at once.
    while admitted.claim is None and admitted.has_hidden_calls and not runtime.stopping():
        admitted = admission.claim([store.tenant_id], 1)
    if admitted.claim is None:
        for wait in admitted.waits:
            hinted = wait.queue if StoredQueue.parse(wait.queue).is_parked else queue
            hint_queue(runtime.hints, store.tenant_id, hinted, wait.seconds)
    return admitted.claim


def _run_claim(
    stores: Stores, runtime: EngineRuntime, held: HeldJobs, claim: Claim, pauses: Mapping[str, frozenset[Scope]]
) -> None:
    if not claim.effects:
        return
    try:
        with _Upkeep(held, runtime):
            _run_jobs(stores, runtime, held, accept_claim(stores, runtime, held, claim, pauses))
    finally:
        held.give_up_waiting()
        _patiently(runtime, held.flush)


def _run_jobs(stores: Stores, runtime: EngineRuntime, held: HeldJobs, jobs: Sequence[Job]) -> None:
    """Run the jobs in order, writing their outcomes after each SETTLE_INTERVAL (E50)."""
    interval_s = runtime.limits.settle_interval.total_seconds()
    written_at = runtime.clock.monotonic()
    for job in jobs:
        if runtime.clock.monotonic() - written_at >= interval_s:
            _patiently(runtime, partial(_write_unlocked_outcomes, held))
            written_at = runtime.clock.monotonic()
        if runtime.stopping():
            return
        if held.start(job):
            held.finish(job, run_effect(stores, runtime, job))


def _write_unlocked_outcomes(held: HeldJobs) -> None:
    with suppress(WriteConflictError):  # The next job does not wait for that outcome.
        held.write_outcomes()


def _patiently(runtime: EngineRuntime, write: Callable[[], None]) -> None:
    """Retry a write for the duration of one lease. If it were given up, each of its effects would use an attempt."""
    deadline = runtime.clock.monotonic() + runtime.limits.effect_lease.total_seconds()
    retry_transient(runtime.clock, deadline, write, retry_denied=True)


class _Upkeep(Heartbeat):
    """The thread that renews a running job's lease, releases jobs that wait too long, and stores earlier outcomes."""

    def __init__(self, held: HeldJobs, runtime: EngineRuntime) -> None:
        self._held = held
        self._clock = runtime.clock
        self._late_at = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
        super().__init__("outbox-heart")

    def _beat(self) -> None:
        while not self._stopped_within(MAX_WAIT_S):
            try:
                self._held.renew()
                self._held.renew_finished()
                if self._held.give_up_waiting(only_late=True) or self._clock.monotonic() >= self._late_at:
                    _write_unlocked_outcomes(self._held)
                self._held.release()
            except Exception:  # noqa: BLE001 - the next beat tries again
                _log.exception("the leases of a claim could not be maintained")
