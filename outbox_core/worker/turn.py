"""Run a turn: drain a tenant's next events and run their effects in the same worker."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.dispatch import release_slot
from outbox_core.domain.effect import DEAD_EVENT, Claim, InitialLease
from outbox_core.domain.errors import TransientError
from outbox_core.domain.event import Event
from outbox_core.drain.tenant import drain_into
from outbox_core.execution.claim import ExecutionContext, may_be_recreated
from outbox_core.execution.slice import SliceReport, slice_in, work_claim
from outbox_core.ports.slots import Lane
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from outbox_core.domain.effect import Effect, NewEffect
    from outbox_core.domain.event import LogEntry
    from outbox_core.domain.subscription import Subscription
    from outbox_core.drain.planning import Batch
    from outbox_core.drain.tenant import DrainReport
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.turn")


@dataclass(frozen=True, slots=True)
class TurnReport:
    """The reports of a turn's drain and, if it claimed effects, its slice."""

    drained: DrainReport
    worked: SliceReport | None


def run_turn(store: TenantStore, runtime: Runtime, token: str | None = None) -> TurnReport | None:
    """Drain until there are new effects, then run them. Returns None under the same conditions as `drain_tenant`.

    The effects are inserted already claimed, so they start as soon as the cursor advances. The rest of the log is
    requeued first. After a crash their leases expire as usual (E28). Raises TransientError, after releasing the new
    effects, if the store is unavailable.
    """
    preclaimer = PreclaimedEffects(store, runtime)
    try:
        drained = drain_into(preclaimer, store, runtime, token)
    except BaseException:
        preclaimer.release()
        raise
    if drained is None:
        return None
    if preclaimer.claimed is None:
        return TurnReport(drained, None)
    slot, claim, context = preclaimer.claimed
    report = SliceReport(claimed=len(claim.effects))
    slice_ends = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    with slice_in(store, runtime, slot, report):
        if claim.effects:
            work_claim(store, runtime, slot, claim, report, slice_ends=slice_ends, context=context)
    return TurnReport(drained, report)


class PreclaimedEffects:
    """The effects that a turn inserts already claimed, and the slice slot they run in. Implements `Preclaimer`.

    The lease is timed from before the cursor read, so it expires for this worker before it does on the server.
    """

    def __init__(self, store: TenantStore, runtime: Runtime) -> None:
        limits = runtime.limits
        self._store = store
        self._runtime = runtime
        self._subscriptions: dict[str, Subscription] = {}
        self.before_cursor_read()
        self._initial_lease = InitialLease(
            claim_id=runtime.entropy.token(), worker=runtime.worker, lease=limits.effect_lease
        )
        self._leased: dict[str, NewEffect] = {}
        self._claim: Claim | None = None
        self._context = ExecutionContext(finished=frozenset(), subscriptions={}, events={}, bindings={})
        self._slot: str | None = None

    def before_cursor_read(self) -> None:
        """Start timing the lease. The cursor read that follows supplies the effects' timestamp."""
        self._cursor_read_at = self._runtime.clock.monotonic()

    @property
    def claimed(self) -> tuple[str, Claim, ExecutionContext | None] | None:
        """The slot, claim and context once effects are preclaimed. The claim is empty if none of them was new.

        A context older than SLICE_TIME is omitted, because a subscription may have been disabled since (E34).
        """
        if self._slot is None or self._claim is None:
            return None
        age = self._runtime.clock.monotonic() - self._cursor_read_at
        fresh = age < self._runtime.limits.slice_time.total_seconds()
        return self._slot, self._claim, self._context if fresh else None

    def preclaim(self, batch: Batch, entries: Sequence[LogEntry], now: datetime) -> Sequence[NewEffect]:
        """Return the batch's effects, with a lease on as many as fit in a slice, or on none if no slot is free.

        `now` is the server time of the cursor read, and becomes their creation time.
        """
        events = {entry.event_id: entry for entry in entries if isinstance(entry, Event)}
        # Leave possibly recreated effects to a normal claim, which checks for a finished run.
        maybe_drained = {event_id for event_id, event in events.items() if may_be_recreated(event, now)}
        limits, pace = self._runtime.limits, self._runtime.pace
        runnable = [effect for effect in batch.rows if effect.kind != DEAD_EVENT and not effect.paused]
        eligible = [effect for effect in runnable if effect.event_id not in maybe_drained][: limits.claim_batch]
        chosen = eligible[: pace.fitting([effect.bot_id or effect.kind for effect in eligible], limits.slice_time)]
        if not chosen or self._runtime.stopping() or not self._take_slot():
            return batch.rows
        leased = {effect.effect_id: effect.held_by(self._initial_lease) for effect in chosen}
        self._leased |= leased
        self._created_at = now
        # Subtract the elapsed time, so that the worker's estimate never runs ahead of the server clock.
        since_read = self._runtime.clock.monotonic() - self._cursor_read_at
        self._claim = self._claim or self._build_claim((), now - timedelta(seconds=since_read))
        sub_ids = {effect.sub_id for effect in chosen}
        # Accumulate: a batch that is replanned shorter leaves behind effects that are already inserted.
        self._subscriptions |= {
            subscription.sub_id: subscription for subscription in batch.rules if subscription.sub_id in sub_ids
        }
        self._context = ExecutionContext(
            finished=frozenset(),  # New effects have no runs.
            subscriptions=self._subscriptions,
            events=events,
            bindings=batch.bindings,
            just_matched=True,
        )
        return [leased.get(effect.effect_id, effect) for effect in batch.rows]

    def record_inserted(self, new_ids: Collection[str]) -> bool:
        """Restrict the claim to newly inserted effects, and return whether it covers all of them."""
        if self._claim is not None:
            owned = tuple(effect.claimed(self._created_at) for key, effect in self._leased.items() if key in new_ids)
            self._claim = self._build_claim(owned, self._claim.claimed_at)
        return self._leased.keys() >= set(new_ids)

    def release(self) -> None:
        """Release the slot and the preclaimed effects, retrying until the lease expires."""
        if self._slot is not None:
            release_slot(self._store, Lane.SLICE, self._slot)
        claim = self._claim
        if claim is None:
            return
        try:
            retry_transient(
                self._runtime.clock, self._lease_ends, lambda: self._store.effects.release(claim, list(self._leased))
            )
        except TransientError as error:
            _log.warning(
                "tenant %s: could not release new effects; they run after their leases expire: %s",
                self._store.tenant_id,
                error,
            )

    def _build_claim(self, effects: tuple[Effect, ...], now: datetime) -> Claim:
        return Claim(
            claim_id=self._initial_lease.claim_id,
            worker=self._initial_lease.worker,
            effects=effects,
            claimed_at=now,
            lease_ends=self._lease_ends,
            more=False,
        )

    @property
    def _lease_ends(self) -> float:
        return self._cursor_read_at + self._initial_lease.lease.total_seconds()

    def _take_slot(self) -> bool:
        if self._slot is None:
            try:
                self._slot = self._store.slots.take(Lane.SLICE, self._runtime.limits.slot_hold)
            except TransientError as error:
                _log.info(
                    "tenant %s: could not take a slot; a later slice runs the new effects: %s",
                    self._store.tenant_id,
                    error,
                )
        return self._slot is not None
