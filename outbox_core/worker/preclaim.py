"""Choose the effects that a turn inserts already claimed."""

from __future__ import annotations

import logging
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.domain.effect import Claim, InitialLease
from outbox_core.domain.errors import TransientError
from outbox_core.domain.event import Event
from outbox_core.execution.claim import ExecutionContext, may_be_recreated
from outbox_core.retry import retry_transient

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence
    from datetime import datetime

    from outbox_core.domain.effect import Effect, NewEffect
    from outbox_core.domain.event import LogEntry
    from outbox_core.drain.planning import Batch
    from outbox_core.ports.group import EffectWriter
    from outbox_core.ports.runtime import Runtime

_log = logging.getLogger("outbox.turn")


class PreclaimedEffects:
    """The effects that a turn inserts already claimed, if `admit` allows any. Implements `Preclaimer`.

    The lease is timed from before the cursor read, so it expires for this worker before it does on the server.
    """

    def __init__(self, effects: EffectWriter, runtime: Runtime, admit: Callable[[], bool] = lambda: True) -> None:
        self._effects = effects
        self._runtime = runtime
        self._admit = admit
        self.lookahead = runtime.limits.lookahead
        self.before_cursor_read()
        self._initial_lease = InitialLease(
            claim_id=runtime.entropy.token(), worker=runtime.worker, lease=runtime.limits.effect_lease
        )
        self._leased: dict[str, NewEffect] = {}
        self._claim: Claim | None = None
        self._contexts: dict[str, ExecutionContext] = {}

    def before_cursor_read(self) -> None:
        """Start timing the lease. The cursor read that follows supplies the effects' timestamp."""
        self._cursor_read_at = self._runtime.clock.monotonic()

    @property
    def claimed(self) -> Claim | None:
        """The claim, once effects are preclaimed. It is empty if none of them was new."""
        return self._claim

    @property
    def contexts(self) -> Mapping[str, ExecutionContext] | None:
        """Each tenant's context, or None after SLICE_TIME, when a subscription may have been disabled (E34)."""
        age = self._runtime.clock.monotonic() - self._cursor_read_at
        fresh = age < self._runtime.limits.slice_time.total_seconds()
        return self._contexts if fresh else None

    def preclaim(self, batches: Sequence[tuple[Batch, Sequence[LogEntry]]], now: datetime) -> Sequence[NewEffect]:
        """Return the batches' effects, with a lease on those that would start within `lookahead`.

        `now` is the server time of the cursor read, and becomes their creation time.
        """
        limits, pace = self._runtime.limits, self._runtime.pace
        effects = [effect for batch, _ in batches for effect in batch.rows]
        eligible = [effect for batch, entries in batches for effect in self._prepare(batch, entries, now)]
        if len(batches) == 1:  # Tenants never wait longer than CLAIM_AHEAD for each other.
            self.lookahead = pace.lookahead(limits, self._runtime.clock.monotonic())
        # Quick bots go first, so that they do not wait for slow ones.
        slow_s = limits.lookahead.total_seconds()
        eligible.sort(key=lambda effect: pace.expected(effect.bot_id or effect.kind) >= slow_s)
        bot_ids = [effect.bot_id or effect.kind for effect in eligible[: limits.claim_batch]]
        chosen = eligible[: pace.fitting(bot_ids, self.lookahead)]
        if not chosen or self._runtime.stopping() or not self._admit():
            return effects
        leased = {effect.effect_id: effect.held_by(self._initial_lease) for effect in chosen}
        self._leased |= leased
        self._created_at = now
        # Subtract the elapsed time, so that the worker's estimate never runs ahead of the server clock.
        since_read = self._runtime.clock.monotonic() - self._cursor_read_at
        self._claim = self._claim or self._build_claim((), now - timedelta(seconds=since_read))
        return [leased.get(effect.effect_id, effect) for effect in effects]

    def _prepare(self, batch: Batch, entries: Sequence[LogEntry], now: datetime) -> list[NewEffect]:
        """Keep what is needed to run one tenant's batch, and return its effects that may be preclaimed."""
        flows = map(self._runtime.flow, {subscription.bot_id for subscription in batch.rules})
        # Only a claim compares priorities with the effects that are already waiting.
        if not batch.rows or any(flow.priority and not flow.queue for flow in flows):
            return []
        events = {entry.event_id: entry for entry in entries if isinstance(entry, Event)}
        tenant_id, sub_ids = batch.rows[0].tenant_id, {effect.sub_id for effect in batch.rows}
        # Accumulate: a batch that is replanned shorter leaves behind effects that are already inserted.
        earlier = self._contexts[tenant_id].subscriptions if tenant_id in self._contexts else {}
        self._contexts[tenant_id] = ExecutionContext(
            finished=frozenset(),  # New effects have no runs.
            subscriptions={**earlier, **{one.sub_id: one for one in batch.rules if one.sub_id in sub_ids}},
            events=events,
            bindings=batch.bindings,
            just_matched=True,
        )
        # Leave possibly recreated effects to a normal claim, which checks for a finished run.
        maybe_drained = {event_id for event_id, event in events.items() if may_be_recreated(event, now)}
        runnable = [effect for effect in batch.rows if effect.is_immediate]
        return [effect for effect in runnable if effect.event_id not in maybe_drained]

    def record_inserted(self, new_ids: Collection[str]) -> bool:
        """Restrict the claim to newly inserted effects, and return whether it covers all of them."""
        if self._claim is not None:
            owned = tuple(effect.claimed(self._created_at) for key, effect in self._leased.items() if key in new_ids)
            self._claim = self._build_claim(owned, self._claim.claimed_at)
        return self._leased.keys() >= set(new_ids)

    def release(self) -> None:
        """Release the preclaimed effects, retrying until the lease expires."""
        claim = self._claim
        if claim is None:
            return
        try:
            retry_transient(
                self._runtime.clock, self._lease_ends, lambda: self._effects.release(claim, list(self._leased))
            )
        except TransientError as error:
            tenants = ", ".join(self._contexts)
            _log.warning(
                "tenant %s: could not release new effects; they run after their leases expire: %s", tenants, error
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
