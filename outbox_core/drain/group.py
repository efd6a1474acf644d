"""Drain several tenants, sharing each read and write between them.

The shared commands handle only the common case: a few new events that all match cleanly. A tenant with a backlog, a gap
or damaged data is drained by itself. Keys and the cursor's compare-and-set resolve races (E12, E13).
"""

from __future__ import annotations

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.domain.effect import DEAD_EVENT
from outbox_core.domain.errors import OutboxError, RowsRefusedError, TransientError, UnreachableError
from outbox_core.domain.sequence import contiguous_length
from outbox_core.drain.planning import plan_batch
from outbox_core.drain.tenant import Step, drain_batch
from outbox_core.hinting import hint_effects
from outbox_core.ports.log_context import bound
from outbox_core.ports.telemetry import Count

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.drain.planning import Batch
    from outbox_core.ports.drain_progress import Cursor, JournalEntry
    from outbox_core.ports.group import TenantGroup, Undrained
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import Store, TenantStore

_log = logging.getLogger("outbox.drain")

_BACKLOG = 100
"""A tenant with this many new events is drained by itself, in full batches."""


@dataclass(frozen=True, slots=True)
class _Plan:
    cursor: Cursor
    batch: Batch
    journal_entry: JournalEntry


def drain_group(store: Store, runtime: Runtime, tenant_ids: Sequence[str]) -> dict[str, Step]:
    """Drain one batch of each of these distinct tenants, and return the last step of those that are not paused.

    One tenant's error is logged and reported as BLOCKED. Raises TransientError if the store cannot be reached, or if
    every tenant failed with one.
    """
    group = store.group(tenant_ids)
    plans = _plan_all(store, runtime, group, len(tenant_ids))
    steps: dict[str, Step] = {}
    errors: dict[str, OutboxError] = {}
    try:
        steps = _apply(store, runtime, group, plans) if plans else {}
    except UnreachableError:
        raise
    except TransientError as error:
        errors = dict.fromkeys(plans, error)
    for tenant_id in [one for one in tenant_ids if one not in steps and one not in errors]:
        try:
            if report := drain_batch(store.tenant(tenant_id), runtime):
                steps[tenant_id] = report.step
        except UnreachableError:
            raise
        except OutboxError as error:
            errors[tenant_id] = error
    transient = [error for error in errors.values() if isinstance(error, TransientError)]
    if len(transient) == len(tenant_ids):
        raise transient[0]
    for tenant_id, cause in errors.items():
        if runtime.said.is_time(f"drain {tenant_id} {type(cause).__name__}", runtime.clock.monotonic()):
            _log.warning("a drain of tenant %s ended early and will be retried: %s", tenant_id, cause)
    return steps | dict.fromkeys(errors, Step.BLOCKED)


def _plan_all(store: Store, runtime: Runtime, group: TenantGroup, tenants: int) -> dict[str, _Plan]:
    limit = min(_BACKLOG, runtime.limits.event_batch // tenants + 1)
    plans = {}
    try:
        for tenant_id, read in group.read(limit).items():
            plan = _plan(store.tenant(tenant_id), runtime, read) if len(read.entries) < limit else None
            if plan is not None:
                plans[tenant_id] = plan
    except OutboxError as error:
        _log.debug("could not plan a shared drain; the remaining tenants are drained separately: %s", error)
    return plans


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
    return _Plan(cursor, batch, batch.journal_entry(runtime.entropy.token(), cursor, subscription_set_id))


def _apply(store: Store, runtime: Runtime, group: TenantGroup, plans: Mapping[str, _Plan]) -> dict[str, Step]:
    """Store the effects, then move the cursors. Omits a tenant if the store refused one of its effects."""
    now = min(plan.cursor.now for plan in plans.values())
    effects = [effect for plan in plans.values() for effect in plan.batch.rows]
    try:
        new_ids = group.effects.materialize(effects, now)
    except RowsRefusedError as error:
        new_ids = error.inserted
        refused = {effect.tenant_id for effect in effects if effect.effect_id in error.reasons}
        plans = {tenant_id: plan for tenant_id, plan in plans.items() if tenant_id not in refused}
    if new_ids:
        runtime.meters.count(Count.ROWS_MADE, len(new_ids))
    for tenant_id, plan in plans.items():
        created = [effect for effect in plan.batch.rows if effect.effect_id in new_ids]
        hint_effects(store.tenant(tenant_id), runtime, created, now)
    moved = group.commit({tenant_id: (plan.cursor, plan.journal_entry) for tenant_id, plan in plans.items()})
    runtime.meters.count(Count.EVENTS_DRAINED, sum(plans[tenant_id].batch.length for tenant_id in moved))
    behind = group.clear_undrained({tenant_id: plans[tenant_id].journal_entry.last_seq for tenant_id in moved})
    steps = dict.fromkeys(plans, Step.AGAIN)
    steps |= dict.fromkeys(moved, Step.CAUGHT_UP)
    steps |= dict.fromkeys(behind, Step.WAITING)  # For events that were not yet stored when the log was read.
    return steps
