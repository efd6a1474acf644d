"""One worker's turn for one tenant: claim, run, settle, for about a second."""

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

_LAID_DOWN_AT_ONCE = 1_000
"""How many due rows one claim looks through for those of paused rules."""


def run_slice(store: TenantStore, runtime: Runtime, token: str | None = None) -> SliceReport | None:
    """Work a tenant's due rows for about a slice's time; None where its slots are taken, or `token` is not held.

    A claim whose worker dies is found again when its lease is over (E28). Where rows are still due at the end the
    slice puts itself back at the tail of the queue, with its slot. Raises TransientError where the store does not
    answer; what was claimed is released, or comes back with its lease.
    """
    slots, hold = store.slots, runtime.limits.slot_hold
    slot = slots.take(Lane.SLICE, hold) if token is None else slots.rotate(Lane.SLICE, token, hold)
    if slot is None:
        return None
    report = SliceReport()
    with slice_in(store, runtime, slot, report):
        _work(store, runtime, slot, report)
    return report


@contextmanager
def slice_in(store: TenantStore, runtime: Runtime, slot: str, report: SliceReport) -> Iterator[None]:
    """Hold a slot for the block; at its end put the slice back at the tail of the queue where rows are still due.

    Else, and where the block raises, the slot is left.
    """
    try:
        yield
    except BaseException:
        release_slot(store, Lane.SLICE, slot)
        raise
    goes_on = report.more and store.slots.extend(Lane.SLICE, slot, runtime.limits.slot_hold)
    if goes_on and runtime.hints.slice(store.tenant_id, slot):
        return
    if release_slot(store, Lane.SLICE, slot) and not report.more:
        _look_again(store, runtime)


def _look_again(store: TenantStore, runtime: Runtime) -> None:
    """Offer a slice for what became due while all slots were held by slices that would claim no more.

    Whoever made it was refused a slot, and none of those slices has seen it.
    """
    try:
        due = store.effects.is_due()
    except TransientError as error:
        _log.info("tenant %s: a sweep will see what is due: %s", store.tenant_id, error)
        return
    if due:
        dispatch_slice(store, runtime)


def _work(store: TenantStore, runtime: Runtime, slot: str, report: SliceReport) -> None:
    limits, clock = runtime.limits, runtime.clock
    slice_seconds = limits.slice_time.total_seconds()
    ends = clock.monotonic() + slice_seconds
    crowded = False
    while not runtime.stopping():
        rows = runtime.pace.rows(store.tenant_id, limits.claim_batch, limits.slice_time)
        claim = store.effects.claim_due(rows, worker=runtime.worker, lease=limits.effect_lease, crowded=crowded)
        crowded = claim.lost > 0
        report.more = claim.more or claim.parked > 0
        if claim.effects:
            report.claimed += len(claim.effects)
            if claim.more:
                # More is due than one claim takes: let another worker have a share.
                dispatch_slice(store, runtime)
            work_claim(store, runtime, slot, claim, report, slice_ends=clock.monotonic() + slice_seconds)
        if not report.more or clock.monotonic() >= ends:
            return
    report.more = True


@dataclass(slots=True)
class SliceReport:
    """What a slice came to: rows claimed, settled, fenced out, given back unrun; `more` says that others are due."""

    claimed: int = 0
    settled: int = 0
    fenced_out: int = 0
    more: bool = False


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
    """Run the rows of a claim until the slice ends, and leave none of them in hand; `report` counts on.

    What they need is read first, unless it is `known`.
    """
    with bound(tenant=store.tenant_id, worker=runtime.worker, claim_id=claim.claim_id):
        _Work(store, runtime, slot, claim, report).take(slice_ends, known)


class _Work:
    """One claim in hand: run its rows while the heart beats, then write what they came to."""

    def __init__(self, store: TenantStore, runtime: Runtime, slot: str, claim: Claim, report: SliceReport) -> None:
        self._store = store
        self._runtime = runtime
        self._slot = slot
        self._claim = claim
        self._report = report
        self._hand = ClaimState(claim, runtime.clock, runtime.limits.effect_lease)

    def take(self, slice_ends: float, given: ExecutionContext | None) -> None:
        """Run the rows until the slice ends, and leave none of them in hand."""
        heart = ClaimHeartbeat(
            self._store,
            self._runtime,
            self._hand,
            slice_ends=slice_ends,
            write_decided=lambda: self._write_decided(0.0),
            extend_slot=self._extend_slot,
        )
        try:
            with heart:
                known = given or read_context(self._store, self._claim)
                self._clear_the_line(known)
                for effect in self._claim.effects:
                    if self._runtime.stopping():
                        break
                    self._run(effect, known)
        finally:
            self._leave()

    def _clear_the_line(self, known: ExecutionContext) -> None:
        """Where more is due, pause what paused rules owe further down the line: no claim needs to meet it."""
        waiting = {effect.sub_id for effect in self._claim.effects if known.waits(effect)}
        if not waiting or not self._claim.more:
            return
        try:
            self._store.effects.lay_down(waiting, _LAID_DOWN_AT_ONCE)
        except TransientError as error:
            _log.info("tenant %s: rows of paused rules stay in the line: %s", self._store.tenant_id, error)

    def _run(self, effect: Effect, known: ExecutionContext) -> None:
        if not self._hand.start(effect.effect_id, self._limit_of(effect, known)):
            return
        decided = None
        attempt = str(effect.attempts + 1)
        try:
            with bound(effect_id=effect.effect_id, event_id=effect.event_id, bot=effect.bot_id, attempt=attempt):
                decided = execute_effect(self._store, self._runtime, self._hand, effect, known)
        except ClaimLostError:
            self._report.fenced_out += 1
            self._runtime.meters.count(Count.FENCED_OUT)
            _log_fenced_out(self._store.tenant_id, effect.effect_id)
        finally:
            self._hand.finish(effect.effect_id, decided)

    def _leave(self) -> None:
        unrun, give_up = self._hand.take_waiting(), self._hand.lease_ends
        try:
            self._write_decided(give_up)
        finally:
            self._report.more = self._report.more or self._hand.gave_back
            if unrun:
                # Left to their lease's end they would each pay an attempt, and run alone.
                retry_transient(
                    self._runtime.clock,
                    give_up,
                    lambda: self._store.effects.release(self._claim, unrun),
                    retry_denied=True,
                )
                self._hand.let_go()

    def _write_decided(self, give_up: float) -> None:
        """Write the outcomes; while the store does not answer, again until `give_up`, then they stay in hand."""
        decided = self._hand.take_decided()
        if not decided:
            return
        try:
            settled = retry_transient(
                self._runtime.clock,
                give_up,
                lambda: self._store.effects.settle(self._claim, decided),
                retry_denied=True,
            )
        except TransientError:
            self._hand.put_back(decided)
            raise
        self._report.settled += len(settled.owned)
        self._report.fenced_out += len(settled.fenced_out)
        meters = self._runtime.meters
        if settled.fenced_out:
            meters.count(Count.FENCED_OUT, len(settled.fenced_out))
        for edge, rows in Counter(decided[effect_id].edge.name for effect_id in settled.owned).items():
            meters.count(Count.SETTLED, rows, edge)
        _log_settled(self._store.tenant_id, decided, settled.owned, settled.fenced_out)

    def _extend_slot(self) -> None:
        self._store.slots.extend(Lane.SLICE, self._slot, self._runtime.limits.slot_hold)

    def _limit_of(self, effect: Effect, known: ExecutionContext) -> timedelta:
        rule = known.rules.get(effect.sub_id)
        bot = None if rule is None or isinstance(rule, str) else self._runtime.bots.get(rule.bot_id)
        limits = self._runtime.limits
        return limits.effect_time_limit if bot is None else bot.limit(limits)


def _log_settled(
    tenant_id: str, decided: Mapping[str, Settlement], owned: frozenset[str], fenced_out: frozenset[str]
) -> None:
    for effect_id in sorted(fenced_out):
        _log_fenced_out(tenant_id, effect_id)
    for effect_id in sorted(owned):
        if decided[effect_id].edge.target is State.FAILED:
            with bound(effect_id=effect_id):
                _log.warning("tenant %s: effect %s is parked: %s", tenant_id, effect_id, decided[effect_id].error)


def _log_fenced_out(tenant_id: str, effect_id: str) -> None:
    with bound(effect_id=effect_id):
        _log.warning("tenant %s: effect %s was claimed by another worker; nothing is written", tenant_id, effect_id)
