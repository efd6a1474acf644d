"""Run a slice: claim, run and settle one tenant's due effects for about SLICE_TIME."""

from __future__ import annotations

import logging
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_slice, release_slot
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import ClaimLostError, TransientError
from outbox_core.execution.claim import ClaimHeartbeat, ClaimState, read_context
from outbox_core.execution.effect import execute_effect
from outbox_core.ports.log_context import bound
from outbox_core.ports.slots import Lane
from outbox_core.ports.telemetry import Count
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from datetime import timedelta

    from outbox_core.domain.effect import Claim, Effect, Settlement
    from outbox_core.execution.claim import ExecutionContext
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.slice")

_PAUSE_SCAN_LIMIT = 1_000
"""How many due effects one claim scans for those of paused subscriptions."""


@dataclass(slots=True)
class SliceReport:
    """Counts of a slice's claimed, settled and fenced-out effects. `more` is true if others are still due."""

    claimed: int = 0
    settled: int = 0
    fenced_out: int = 0
    more: bool = False


def run_slice(store: TenantStore, runtime: Runtime, token: str | None = None) -> SliceReport | None:
    """Run a tenant's due effects for about SLICE_TIME. Returns None if no slot is free or `token` is not held.

    If effects are still due afterwards, the slice is requeued with its slot. A crashed worker's effects are reclaimed
    when their leases expire (E28). Raises TransientError if the store is unavailable; claimed effects are then released
    or left to expire.
    """
    slots, hold = store.slots, runtime.limits.slot_hold
    slot = slots.take(Lane.SLICE, hold) if token is None else slots.rotate(Lane.SLICE, token, hold)
    if slot is None:
        return None
    report = SliceReport()
    with slice_in(store, runtime, slot, report):
        _claim_loop(store, runtime, slot, report)
    return report


def _claim_loop(store: TenantStore, runtime: Runtime, slot: str, report: SliceReport) -> None:
    limits, clock = runtime.limits, runtime.clock
    slice_seconds = limits.slice_time.total_seconds()
    deadline = clock.monotonic() + slice_seconds
    crowded = False
    while not runtime.stopping():
        batch_size = runtime.pace.rows(store.tenant_id, limits.claim_batch, limits.slice_time)
        claim = store.effects.claim_due(batch_size, worker=runtime.worker, lease=limits.effect_lease, crowded=crowded)
        crowded = claim.lost > 0
        report.more = claim.more or claim.parked > 0
        if claim.effects:
            report.claimed += len(claim.effects)
            if claim.more:
                # Share the backlog with another worker.
                dispatch_slice(store, runtime)
            work_claim(store, runtime, slot, claim, report, slice_ends=clock.monotonic() + slice_seconds)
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
    context: ExecutionContext | None = None,
) -> None:
    """Run a claim's effects until the slice ends, settle or release them all, and add the counts to `report`.

    `context` is read from the store unless given.
    """
    with bound(tenant=store.tenant_id, worker=runtime.worker, claim_id=claim.claim_id):
        _ClaimRunner(store, runtime, slot, claim, report).run(slice_ends, context)


class _ClaimRunner:
    """Runs the claimed effects, renewing their leases, and records the outcomes."""

    def __init__(self, store: TenantStore, runtime: Runtime, slot: str, claim: Claim, report: SliceReport) -> None:
        self._store = store
        self._runtime = runtime
        self._slot = slot
        self._claim = claim
        self._report = report
        self._state = ClaimState(claim, runtime.clock, runtime.limits.effect_lease)

    def run(self, slice_ends: float, preloaded: ExecutionContext | None) -> None:
        heartbeat = ClaimHeartbeat(
            self._store,
            self._runtime,
            self._state,
            slice_ends=slice_ends,
            write_settlements=lambda: self._write_settlements(0.0),
            extend_slot=self._extend_slot,
        )
        try:
            with heartbeat:
                context = preloaded or read_context(self._store, self._claim)
                self._pause_queued_effects(context)
                for effect in self._claim.effects:
                    if self._runtime.stopping():
                        break
                    self._run_effect(effect, context)
        finally:
            self._settle_and_release()

    def _pause_queued_effects(self, context: ExecutionContext) -> None:
        """Pause the other due effects of paused subscriptions in bulk, so that they need not be claimed first."""
        paused_sub_ids = {effect.sub_id for effect in self._claim.effects if context.is_paused(effect)}
        if not paused_sub_ids or not self._claim.more:
            return
        try:
            self._store.effects.lay_down(paused_sub_ids, _PAUSE_SCAN_LIMIT)
        except TransientError as error:
            _log.info(
                "tenant %s: could not pause the queued effects of paused subscriptions: %s",
                self._store.tenant_id,
                error,
            )

    def _run_effect(self, effect: Effect, context: ExecutionContext) -> None:
        if not self._state.start(effect.effect_id, self._time_limit(effect, context)):
            return
        settlement = None
        attempt = str(effect.attempts + 1)
        try:
            with bound(effect_id=effect.effect_id, event_id=effect.event_id, bot=effect.bot_id, attempt=attempt):
                settlement = execute_effect(self._store, self._runtime, self._state, effect, context)
        except ClaimLostError:
            self._report.fenced_out += 1
            self._runtime.meters.count(Count.FENCED_OUT)
            _log_fenced_out(self._store.tenant_id, effect.effect_id)
        finally:
            self._state.finish(effect.effect_id, settlement)

    def _settle_and_release(self) -> None:
        unstarted, deadline = self._state.take_waiting(), self._state.lease_ends
        try:
            self._write_settlements(deadline)
        finally:
            self._report.more = self._report.more or self._state.released_any
            if unstarted:
                # If their leases expired instead, each would lose an attempt and be retried in a claim of its own.
                retry_transient(
                    self._runtime.clock,
                    deadline,
                    lambda: self._store.effects.release(self._claim, unstarted),
                    retry_denied=True,
                )
                self._state.mark_released()

    def _write_settlements(self, deadline: float) -> None:
        """Write pending settlements, retrying until `deadline`. On TransientError they stay pending."""
        settlements = self._state.take_settlements()
        if not settlements:
            return
        try:
            settled = retry_transient(
                self._runtime.clock,
                deadline,
                lambda: self._store.effects.settle(self._claim, settlements),
                retry_denied=True,
            )
        except TransientError:
            self._state.restore_settlements(settlements)
            raise
        self._report.settled += len(settled.owned)
        self._report.fenced_out += len(settled.fenced_out)
        meters = self._runtime.meters
        if settled.fenced_out:
            meters.count(Count.FENCED_OUT, len(settled.fenced_out))
        for edge, count in Counter(settlements[effect_id].edge.name for effect_id in settled.owned).items():
            meters.count(Count.SETTLED, count, edge)
        _log_settled(self._store.tenant_id, settlements, settled.owned, settled.fenced_out)

    def _extend_slot(self) -> None:
        self._store.slots.extend(Lane.SLICE, self._slot, self._runtime.limits.slot_hold)

    def _time_limit(self, effect: Effect, context: ExecutionContext) -> timedelta:
        subscription = context.subscriptions.get(effect.sub_id)
        bot = (
            None
            if subscription is None or isinstance(subscription, str)
            else self._runtime.bots.get(subscription.bot_id)
        )
        limits = self._runtime.limits
        return limits.effect_time_limit if bot is None else bot.limit(limits)


@contextmanager
def slice_in(store: TenantStore, runtime: Runtime, slot: str, report: SliceReport) -> Iterator[None]:
    """Hold a slot during the block, then requeue the slice if more is due. Otherwise, or on error, release the slot."""
    try:
        yield
    except BaseException:
        release_slot(store, Lane.SLICE, slot)
        raise
    requeue = report.more and store.slots.extend(Lane.SLICE, slot, runtime.limits.slot_hold)
    if requeue and runtime.hints.slice(store.tenant_id, slot):
        return
    if release_slot(store, Lane.SLICE, slot) and not report.more:
        _dispatch_if_due(store, runtime)


def _dispatch_if_due(store: TenantStore, runtime: Runtime) -> None:
    """Dispatch a slice for effects that became due while every slot was held by a finishing slice.

    Their creator could not get a slot, and none of those slices saw them.
    """
    try:
        due = store.effects.is_due()
    except TransientError as error:
        _log.info("tenant %s: could not check for due effects; the sweep tick will retry: %s", store.tenant_id, error)
        return
    if due:
        dispatch_slice(store, runtime)


def _log_settled(
    tenant_id: str, settlements: Mapping[str, Settlement], owned: frozenset[str], fenced_out: frozenset[str]
) -> None:
    for effect_id in sorted(fenced_out):
        _log_fenced_out(tenant_id, effect_id)
    for effect_id in sorted(owned):
        if settlements[effect_id].edge.target is State.FAILED:
            with bound(effect_id=effect_id):
                _log.warning(
                    "tenant %s: effect %s was dead-lettered: %s", tenant_id, effect_id, settlements[effect_id].error
                )


def _log_fenced_out(tenant_id: str, effect_id: str) -> None:
    with bound(effect_id=effect_id):
        _log.warning("tenant %s: effect %s was claimed by another worker; nothing is written", tenant_id, effect_id)
