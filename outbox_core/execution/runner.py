"""Run the effects of one claim and record their outcomes."""

from __future__ import annotations

import logging
import math
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_slice, hint_queue, hint_tasks, unblock
from outbox_core.domain.effect_lifecycle import State
from outbox_core.domain.errors import ClaimLostError, TransientError
from outbox_core.domain.queues import limited_bot
from outbox_core.execution.claim import ClaimHeartbeat, ClaimState, read_context
from outbox_core.execution.effect import execute_effect
from outbox_core.ports.log_context import bound
from outbox_core.ports.telemetry import Count
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import timedelta

    from outbox_core.domain.effect import Claim, Effect, Settlement
    from outbox_core.execution.claim import ExecutionContext
    from outbox_core.ports.effect_outbox import Settled
    from outbox_core.ports.group import EffectWriter
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.slice")

_FENCED_OUT = "was claimed by another worker; nothing is written"
_PAUSE_SCAN_LIMIT = 1_000
"""How many due effects one claim scans for those of paused subscriptions."""


@dataclass(slots=True)
class SliceReport:
    """Counts of a slice's claimed, settled and fenced-out effects. `more` is true if others are still due."""

    claimed: int = 0
    settled: int = 0
    fenced_out: int = 0
    more: bool = False


class ClaimRunner:
    """Runs a claim's effects, settles or releases them all, and adds the counts to `report`.

    `store_of` returns a tenant's handle. A claim for several tenants also needs `dispatch`, to queue their slices.
    """

    def __init__(
        self,
        store_of: Callable[[str], TenantStore],
        effects: EffectWriter,
        runtime: Runtime,
        claim: Claim,
        report: SliceReport,
        dispatch: Callable[[Sequence[str]], object] | None = None,
    ) -> None:
        self._stores = {tenant: store_of(tenant) for tenant in dict.fromkeys(one.tenant_id for one in claim.effects)}
        self._by_id = {effect.effect_id: effect for effect in claim.effects}
        self._effects = effects
        self._runtime = runtime
        self._claim = claim
        self._report = report
        self._looping = dispatch is None
        self._dispatch = dispatch or (lambda tenants: dispatch_slice(store_of(tenants[0]), runtime))
        self._released: list[str] = []
        self._with_keys = {effect.tenant_id for effect in claim.effects if effect.ordering_key}
        self._state = ClaimState(claim, runtime.clock, runtime.limits.effect_lease)

    def run(
        self,
        lookahead: timedelta,
        *,
        slot: str | None = None,
        slot_owner: TenantStore | None = None,
        contexts: Mapping[str, ExecutionContext] | None = None,
        deferred: Callable[[], None] = lambda: None,
    ) -> None:
        """Run the effects, extending `slot` meanwhile. Each tenant's context is read unless given.

        If they take twice `lookahead`, the heartbeat passes the unstarted ones to other workers and records the
        finished ones. `deferred` is called then, and again after the last effect, never concurrently.
        """

        def overrun() -> None:
            deferred()
            self._release(0.0)
            self.dispatch_released()
            self._write_settlements(0.0)

        with bound(worker=self._runtime.worker, claim_id=self._claim.claim_id):
            heartbeat = ClaimHeartbeat(
                self._effects,
                self._runtime,
                self._state,
                overrun_after=2 * lookahead,
                on_overrun=overrun,
                extend_slot=lambda: self._extend(slot, slot_owner),
            )
            started = self._runtime.clock.monotonic()
            try:
                with heartbeat:
                    given = contexts or {}
                    self._run_all({one: given.get(one) or self._read(store) for one, store in self._stores.items()})
                deferred()
            finally:
                self._runtime.pace.note_busy(started, self._runtime.clock.monotonic())
                self._settle_and_release()
            for tenant_id in sorted(self._with_keys):
                queues = unblock(
                    self._stores[tenant_id], self._runtime, self._by_id.keys(), busy=self._claim.more and self._looping
                )
                self._report.more |= self._runtime.queue in queues

    def _read(self, store: TenantStore) -> ExecutionContext:
        """Read a tenant's context, and pause its paused subscriptions' due effects so that they need not be claimed."""
        effects = [effect for effect in self._claim.effects if self._stores[effect.tenant_id] is store]
        context = read_context(store, effects)
        paused_sub_ids = {effect.sub_id for effect in effects if effect.call is None and context.is_paused(effect)}
        if paused_sub_ids and (self._claim.more or limited_bot(self._runtime.queue)):
            try:
                store.effects.lay_down(paused_sub_ids, _PAUSE_SCAN_LIMIT)
            except TransientError as error:
                _log.info(
                    "tenant %s: could not pause the queued effects of paused subscriptions: %s", store.tenant_id, error
                )
        return context

    def _run_all(self, contexts: Mapping[str, ExecutionContext]) -> None:
        """Run the effects in order, writing outcomes before SETTLE_INTERVAL of work would be unrecorded (E50)."""
        interval, unrecorded = self._runtime.limits.settle_interval.total_seconds(), 0.0
        writing: Future[None] | None = None
        with ThreadPoolExecutor(1, "outbox-settle") as writer:
            for effect in self._claim.effects:
                expected = self._runtime.pace.expected(effect.bot_id or effect.kind)
                if writing is not None:
                    with self._state.writing():
                        writing.result()
                if not self._state.has_settlements:
                    unrecorded = 0.0
                elif unrecorded + expected >= interval:
                    # Write while a bot that is known to be slow runs, unless its crash would affect other tenants.
                    overlap = interval / 2 <= expected < math.inf and len(self._stores) == 1
                    writing = self._start_write(writer if overlap else None)
                    unrecorded = 0.0
                if self._runtime.stopping():
                    break
                unrecorded += self._run_effect(effect, contexts[effect.tenant_id])
        if writing is not None:
            writing.result()

    def _start_write(self, writer: ThreadPoolExecutor | None) -> Future[None] | None:
        """Write the pending settlements, in the background if possible."""
        if writer is not None:
            with suppress(RuntimeError):  # No thread can start, or the interpreter is shutting down.
                return writer.submit(copy_context().run, self._write_settlements, self._state.lease_ends)
        with self._state.writing():
            self._write_settlements(self._state.lease_ends)
        return None

    def _run_effect(self, effect: Effect, context: ExecutionContext) -> float:
        """Run an effect unless it was released, and return the seconds that its work took."""
        if not self._state.start(effect.effect_id, self._time_limit(effect, context)):
            return 0.0
        settlement, started = None, self._runtime.clock.monotonic()
        try:
            with bound(
                tenant=effect.tenant_id,
                effect_id=effect.effect_id,
                event_id=effect.event_id,
                bot=effect.bot_id,
                attempt=str(effect.attempts + 1),
            ):
                settlement = execute_effect(self._stores[effect.tenant_id], self._runtime, self._state, effect, context)
        except ClaimLostError:
            self._report.fenced_out += 1
            self._runtime.meters.count(Count.FENCED_OUT)
            self._warn(effect.effect_id, _FENCED_OUT)
        finally:
            self._state.finish(effect.effect_id, settlement)
        if settlement is not None and settlement.run is not None:
            return (settlement.run.finished_at - settlement.run.started_at).total_seconds()
        return self._runtime.clock.monotonic() - started

    def _settle_and_release(self) -> None:
        deadline = self._state.lease_ends
        try:
            self._write_settlements(deadline)
        finally:
            self._release(deadline)

    def _release(self, deadline: float) -> None:
        """Release the unstarted effects, retrying until `deadline`."""
        unstarted = self._state.take_waiting()
        if not unstarted:
            return
        self._report.more = True
        # If their leases expired instead, each would lose an attempt and be retried in a claim of its own.
        retry_transient(
            self._runtime.clock, deadline, lambda: self._effects.release(self._claim, unstarted), retry_denied=True
        )
        self._state.mark_released()
        self._released += unstarted

    def dispatch_released(self) -> None:
        """Dispatch a slice for each tenant whose effects were released since the last call."""
        released, self._released = self._released, []
        if released:
            self._dispatch(sorted({self._by_id[effect_id].tenant_id for effect_id in released}))

    def _write_settlements(self, deadline: float) -> None:
        """Write pending settlements, retrying until `deadline`. On TransientError they stay pending."""
        settlements = self._state.take_settlements()
        if not settlements:
            return
        try:
            settled = retry_transient(
                self._runtime.clock,
                deadline,
                lambda: self._effects.settle(self._claim, settlements),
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
        for effect_id, settlement in settlements.items():
            if effect_id in settled.owned:
                meters.settled(self._by_id[effect_id], settlement)
                self._runtime.runs.settled(self._by_id[effect_id], settlement)
            if (placement := settlement.placement) and placement.key:
                self._with_keys.add(self._by_id[effect_id].tenant_id)
            elif placement:
                hint_queue(self._runtime, self._by_id[effect_id].tenant_id, placement.queue)
        self._log_settled(settlements, settled)
        hint_tasks(self._runtime, (one.retry for one in settlements.values() if one.retry), self._state.server_now())

    def _log_settled(self, settlements: Mapping[str, Settlement], settled: Settled) -> None:
        for effect_id, settlement in settlements.items():
            if effect_id in settled.fenced_out:
                self._warn(effect_id, _FENCED_OUT)
            elif settlement.edge.target is State.FAILED:
                self._warn(effect_id, f"was dead-lettered: {settlement.error}")

    def _warn(self, effect_id: str, text: str) -> None:
        with bound(tenant=self._by_id[effect_id].tenant_id, effect_id=effect_id):
            _log.warning("tenant %s: effect %s %s", self._by_id[effect_id].tenant_id, effect_id, text)

    def _extend(self, slot: str | None, owner: TenantStore | None) -> None:
        if slot is not None:
            for store in [owner] if owner else self._stores.values():
                store.slots.extend(self._runtime.lane, slot, self._runtime.limits.slot_hold)

    def _time_limit(self, effect: Effect, context: ExecutionContext) -> timedelta | None:
        if effect.call is not None:
            return None  # A task sets its own limit.
        subscription = context.subscriptions.get(effect.sub_id)
        bot = (
            None
            if subscription is None or isinstance(subscription, str)
            else self._runtime.bots.get(subscription.bot_id)
        )
        limits = self._runtime.limits
        return limits.effect_time_limit if bot is None else bot.limit(limits)
