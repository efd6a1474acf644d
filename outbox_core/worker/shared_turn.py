"""Run one turn for the tenants of a hint, sharing each read and write between them.

It handles only the common case: a few new events that all match cleanly. A tenant with a backlog, a gap or damaged data
gets a turn of its own. No drain slot is taken; keys and the cursor's compare-and-set resolve races (E12, E13).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from outbox_core.dispatch import dispatch_tenants, hint_effects, hint_later
from outbox_core.domain.effect import DEAD_EVENT
from outbox_core.domain.errors import OutboxError, RowsRefusedError
from outbox_core.domain.sequence import contiguous_length
from outbox_core.drain.planning import plan_batch
from outbox_core.execution.runner import ClaimRunner, SliceReport
from outbox_core.ports.log_context import bound
from outbox_core.ports.slots import Lane
from outbox_core.ports.telemetry import Count
from outbox_core.worker.preclaim import PreclaimedEffects
from outbox_core.worker.turn import run_turn

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.domain.event import LogEntry
    from outbox_core.drain.planning import Batch
    from outbox_core.ports.drain_progress import Cursor, JournalEntry
    from outbox_core.ports.group import Undrained
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_log = logging.getLogger("outbox.turn")

_BACKLOG = 100
"""A tenant with this many new events is drained in full batches, by its own turn."""


@dataclass(frozen=True, slots=True)
class _Plan:
    cursor: Cursor
    entries: Sequence[LogEntry]
    batch: Batch
    journal_entry: JournalEntry


def run_shared_turn(store: Store, runtime: Runtime, tenant_ids: Sequence[str]) -> None:
    """Drain these distinct tenants and run their new effects. Raises TransientError as `run_turn` does."""
    turn = _SharedTurn(store, runtime, tenant_ids)
    others = turn.plan()
    if len(others) == len(tenant_ids) == 1:
        run_turn(store.tenant(others[0]), runtime)
        return
    dispatch_tenants(store, runtime, Lane.DRAIN, others)
    if len(others) < len(tenant_ids):
        turn.insert()
        turn.run()


class _SharedTurn:
    def __init__(self, store: Store, runtime: Runtime, tenant_ids: Sequence[str]) -> None:
        self._store = store
        self._runtime = runtime
        self._tenant_ids = tenant_ids
        self._group = store.group(tenant_ids)
        self._preclaimer = PreclaimedEffects(self._group.effects, runtime)
        self._plans: dict[str, _Plan] = {}

    def plan(self) -> Sequence[str]:
        """Plan a batch for each tenant, and return those that need their own turn."""
        limits = self._runtime.limits
        if limits.tenant_slots:  # Only a tenant's own turn takes a slice slot.
            return self._tenant_ids
        limit = min(_BACKLOG, limits.event_batch // len(self._tenant_ids) + 1)
        try:
            for tenant_id, read in self._group.read(limit).items():
                if len(read.entries) < limit and (plan := _plan(self._store.tenant(tenant_id), self._runtime, read)):
                    self._plans[tenant_id] = plan
        except OutboxError as error:
            _log.info("could not plan a shared turn; the remaining tenants get their own: %s", error)
        return [tenant_id for tenant_id in self._tenant_ids if tenant_id not in self._plans]

    def insert(self) -> None:
        """Store the effects, and dispatch slices for those that this worker has not claimed."""
        now = min(plan.cursor.now for plan in self._plans.values())
        effects = self._preclaimer.preclaim([(plan.batch, plan.entries) for plan in self._plans.values()], now)
        try:
            new_ids = self._group.effects.materialize(effects, now)
        except RowsRefusedError as error:
            new_ids = error.inserted
            refused = sorted({effect.tenant_id for effect in effects if effect.effect_id in error.reasons})
            self._plans = {tenant_id: plan for tenant_id, plan in self._plans.items() if tenant_id not in refused}
            dispatch_tenants(self._store, self._runtime, Lane.DRAIN, refused)
        except BaseException:
            self._preclaimer.release()
            raise
        self._preclaimer.record_inserted(new_ids)
        if new_ids:
            self._runtime.meters.count(Count.ROWS_MADE, len(new_ids))
        due = (one for one in effects if one.effect_id in new_ids and one.hold is None and one.is_immediate)
        dispatch_tenants(self._store, self._runtime, Lane.SLICE, sorted({effect.tenant_id for effect in due}))
        for tenant_id, plan in self._plans.items():
            hint_effects(self._store.tenant(tenant_id), self._runtime, plan.batch.rows, now)

    def run(self) -> None:
        """Run the claimed effects and advance the cursors.

        The effects are already durable, so quick bots need not wait for the cursors. Slow bots do, because a tenant's
        next append sends no hint until its flag is cleared.
        """
        runtime, claim = self._runtime, self._preclaimer.claimed
        if claim is None or not claim.effects:
            self._advance()
            return
        expected = sum(runtime.pace.expected(effect.bot_id or effect.kind) for effect in claim.effects)
        if expected >= runtime.limits.settle_interval.total_seconds():
            self._advance()
        dispatch = partial(dispatch_tenants, self._store, runtime, Lane.SLICE)
        runner = ClaimRunner(self._store.tenant, self._group.effects, runtime, claim, SliceReport(), dispatch)
        runner.run(self._preclaimer.lookahead, contexts=self._preclaimer.contexts, deferred=self._advance)
        runner.dispatch_released()

    def _advance(self) -> None:
        """Move the cursors and clear the flags, once. If another drain moved a cursor first, that drain continues."""
        plans, self._plans = self._plans, {}
        if not plans:
            return
        try:
            moved = self._group.commit({tenant: (plan.cursor, plan.journal_entry) for tenant, plan in plans.items()})
            self._runtime.meters.count(Count.EVENTS_DRAINED, sum(plans[tenant].batch.length for tenant in moved))
            behind = self._group.clear_undrained({tenant: plans[tenant].journal_entry.last_seq for tenant in moved})
        except OutboxError as error:
            _log.info("could not advance the cursors of a shared turn; each tenant gets its own: %s", error)
            dispatch_tenants(self._store, self._runtime, Lane.DRAIN, list(plans))
            return
        for tenant_id in sorted(behind):
            if not hint_later(self._runtime, tenant_id, plans[tenant_id].batch.length):
                self._runtime.hints.turn(tenant_id)


def _plan(store: TenantStore, runtime: Runtime, read: Undrained) -> _Plan | None:
    """Plan the entries up to the first gap. Returns None if there are none, or a gap or failure must be recorded."""
    cursor = read.cursor
    entries = read.entries[: contiguous_length(cursor.seq, [entry.seq for entry in read.entries])]
    if not entries or cursor.marks or cursor.poison.counts:
        return None
    with bound(tenant=store.tenant_id):
        batch = plan_batch(store, runtime, cursor, entries, {}, read.subscriptions)
    if batch.length < len(entries) or any(effect.kind == DEAD_EVENT for effect in batch.rows):
        return None
    subscription_set_id = store.subscriptions.remember(batch.rules)
    return _Plan(cursor, entries, batch, batch.journal_entry(runtime.entropy.token(), cursor, subscription_set_id))
