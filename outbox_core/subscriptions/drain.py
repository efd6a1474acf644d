"""Drain tenants' logs: store an effect for every match, then advance the cursor.

The shared commands handle only the common case: a few new events that all match cleanly. A tenant with a backlog, a gap
or damaged data is drained by itself, so that the rules for those exist once. Keys and the cursor's compare-and-set
resolve races.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.limits import DIRECT_GAP_GRACE, MAX_MARKS
from outbox_core.engine.model.effect import DEAD_EVENT
from outbox_core.engine.store.unblocking import hint_effects
from outbox_core.engine.telemetry.context import bound
from outbox_core.engine.telemetry.meters import Alarm, Count
from outbox_core.errors import OutboxError, RowsRefusedError, TransientError, UnreachableError
from outbox_core.events.model import Mark, contiguous_length, missing_between, over_age, with_mark
from outbox_core.events.store.log import MongoDrainProgress, MongoEventLog
from outbox_core.events.store.model import JournalEntry
from outbox_core.subscriptions.matching import match_events
from outbox_core.subscriptions.notices import report_drained
from outbox_core.subscriptions.store.group import MongoGroup
from outbox_core.subscriptions.store.subscriptions import MongoSubscriptions

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.model.effect import NewEffect
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.store import Group, Store, Tenant
    from outbox_core.events.model import LogEntry
    from outbox_core.events.store.model import Cursor, Head
    from outbox_core.subscriptions.matching import MatchedEvents
    from outbox_core.subscriptions.runtime import Runtime
    from outbox_core.subscriptions.store.group import Undrained

    Materialize = Callable[[MongoEffectStore, Sequence[NewEffect], datetime, Mapping[str, Undrained]], frozenset[str]]


_log = logging.getLogger("outbox.drain")

_INITIAL_BACKOFF_S = 0.005
_MAX_BACKOFF_S = 0.25
_FILL_CHUNK = 1_000

_BACKLOG = 100
"""A tenant with this many new events is drained by itself, in full batches."""


class Step(Enum):
    """The result of one drain step."""

    ADVANCED = "advanced"
    CAUGHT_UP = "caught up"
    WAITING = "waiting for a missing number"
    AGAIN = "read again"
    BLOCKED = "before an event that fails"


@dataclass(frozen=True, slots=True)
class DrainReport:
    """The result of a drain: its last step, the cursor position, and the number of effects created (`rows`)."""

    step: Step
    reached_seq: int
    rows: int = 0


def drain_tenant(store: Tenant, runtime: Runtime) -> DrainReport | None:
    """Drain one tenant for about SLICE_TIME. Returns None if it is paused.

    Concurrent drains are safe: effects are deduplicated by key, and only one drain advances the cursor. Draining
    again after a crash produces the same effects. Raises TransientError without advancing the cursor.

    A batch reads the cursor, the events and the subscriptions, in that order, so that it sees every subscription that
    is older than its events (E07). It is planned completely before these writes, and a crash may follow any of them:

    1. Insert the effects. The next drain would repeat the batch, and their keys deduplicate it.
    2. Copy a full buffer of journal entries from the cursor to the journal. The copy is idempotent.
    3. Move the cursor by compare-and-set. A poll finds the pending effects.
    """
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    backoff = _INITIAL_BACKOFF_S
    created = 0
    advanced = False
    last = None
    while report := drain_batch(store, runtime):
        created += report.rows
        advanced = advanced or report.step is Step.ADVANCED
        last = replace(report, rows=created)
        if report.step in {Step.CAUGHT_UP, Step.BLOCKED}:
            break
        if runtime.clock.monotonic() >= deadline or runtime.stopping():
            if advanced:  # Without any progress, a gap is left to wait for GAP_GRACE.
                runtime.hints.turn(store.tenant_id)
            break
        if report.step is Step.ADVANCED:
            backoff = _INITIAL_BACKOFF_S
        else:
            runtime.clock.sleep(backoff)
            backoff = min(2 * backoff, _MAX_BACKOFF_S)
    return last


def drain_batch(store: Tenant, runtime: Runtime) -> DrainReport | None:
    """Take one step from the current cursor, and clear the undrained flag at the end. Returns None if paused."""
    with bound(tenant=store.tenant_id, worker=runtime.worker):
        cursor = store.part(MongoDrainProgress).load()
        if cursor.paused:
            return None
        report = drain_step(store, runtime, cursor)
        if report.step is Step.CAUGHT_UP and not store.part(MongoEventLog).clear_undrained(report.reached_seq):
            # More sequence numbers were allocated meanwhile.
            return replace(report, step=Step.ADVANCED if report.reached_seq > cursor.seq else Step.WAITING)
        return report


def drain_step(store: Tenant, runtime: Runtime, cursor: Cursor) -> DrainReport:
    """Materialize the contiguous entries after the cursor, or handle the gap that follows it."""
    entries = store.part(MongoEventLog).read_after(cursor.seq, runtime.limits.event_batch)
    ready = _before_first_gap(cursor, entries)
    if not ready:
        return _handle_gap(store, runtime, cursor, [entry.seq for entry in entries])
    at_log_end = len(ready) == len(entries) < runtime.limits.event_batch
    return _materialize(store, runtime, cursor, ready, at_log_end=at_log_end)


def _before_first_gap(cursor: Cursor, entries: Sequence[LogEntry]) -> Sequence[LogEntry]:
    return entries[: contiguous_length(cursor.seq, [entry.seq for entry in entries])]


def _handle_gap(store: Tenant, runtime: Runtime, cursor: Cursor, seqs: Sequence[int]) -> DrainReport:
    """Tombstone gaps older than GAP_GRACE. Otherwise record the log head, to date the gap, and wait."""
    limits = runtime.limits
    head = store.part(MongoEventLog).head()
    if head.last_seq < cursor.seq:
        detail = f"counter {head.last_seq}, cursor {cursor.seq}"
        runtime.meters.alarm(Alarm.COUNTER_BELOW_CURSOR, store.tenant_id, detail)
        _log.error(
            "tenant %s: sequence counter %d is below its cursor at %d, possibly after restoring an older backup;"
            " draining is blocked because events below the cursor would be skipped",
            store.tenant_id,
            head.last_seq,
            cursor.seq,
        )
        return DrainReport(Step.BLOCKED, cursor.seq)
    if not seqs and head.last_seq <= cursor.seq:
        return DrainReport(Step.CAUGHT_UP, cursor.seq)
    # Entries beyond a full batch were not read, so they cannot be assumed missing.
    read_up_to = seqs[-1] if len(seqs) == limits.event_batch else head.last_seq
    fill_up_to = min(over_age(cursor.marks, cursor.now, limits.gap_grace), read_up_to)
    gaps = missing_between(cursor.seq, seqs, fill_up_to)
    # Bounded, because a corrupted counter may be arbitrarily far ahead.
    missing = list(islice((seq for first, last in gaps for seq in range(first, last + 1)), _FILL_CHUNK))
    if missing:
        return DrainReport(_tombstone_gaps(store, runtime, missing), cursor.seq)
    first_gap = range(cursor.seq + 1, seqs[0] if seqs else 0)
    if unused := _left_by_moves(head, first_gap):
        with suppress(TransientError):
            store.part(MongoEventLog).fill(unused, check_first=True)
            return DrainReport(Step.AGAIN, cursor.seq)
    mark = Mark(head.last_seq, head.now)
    marks = with_mark(cursor.marks, mark, cursor.seq, limits.mark_interval, limits.gap_grace)
    marks = _with_direct_gap(marks, head, first_gap, limits.gap_grace)
    if marks != cursor.marks:
        store.part(MongoDrainProgress).commit(cursor, seq=cursor.seq, marks=marks, poison=cursor.poison, entry=None)
    return DrainReport(Step.WAITING, cursor.seq)


def _left_by_moves(head: Head, gap: range) -> list[int]:
    """Return the numbers that were allocated for staged events. Later events need not wait for those.

    A staged event stays stored until it is in the log, and a move that finds its number taken starts again.
    """
    overlaps = (range(max(gap.start, moved.start), min(gap.stop, moved.stop)) for moved in head.moved)
    return list(islice(chain.from_iterable(overlaps), _FILL_CHUNK))


def _with_direct_gap(marks: tuple[Mark, ...], head: Head, gap: range, grace: timedelta) -> tuple[Mark, ...]:
    """Add a mark that expires after DIRECT_GAP_GRACE, if the gap begins with the numbers of a direct append.

    Such a writer that is only slow takes new numbers, whereas a transaction would fail.
    """
    noted = next((one for one in head.direct if gap.start in one), None)
    if noted is None or not gap:
        return marks
    mark = Mark(min(gap.stop, noted.stop) - 1, head.now + DIRECT_GAP_GRACE - grace)
    if grace <= DIRECT_GAP_GRACE or any(one.last_seq >= mark.last_seq and one.at <= mark.at for one in marks):
        return marks
    return (mark, *marks)[:MAX_MARKS]


def _tombstone_gaps(store: Tenant, runtime: Runtime, missing: Sequence[int]) -> Step:
    """Other tenants' drains share the thread, so this does not wait for a transaction that holds a number."""
    try:
        filled = store.part(MongoEventLog).fill(missing, check_first=True)
    except TransientError as error:
        _log.info(
            "tenant %s: could not tombstone the gaps starting at %d; will retry: %s", store.tenant_id, missing[0], error
        )
        return Step.WAITING
    if filled:
        runtime.meters.count(Count.HOLES_FILLED, filled)
        _log.warning(
            "tenant %s: tombstoned %d sequence numbers starting at %d, whose events were not stored in time",
            store.tenant_id,
            filled,
            missing[0],
        )
    # Read again, because a late writer may have won. The cursor advances only over entries that were read.
    return Step.AGAIN


def _materialize(
    store: Tenant, runtime: Runtime, cursor: Cursor, entries: Sequence[LogEntry], *, at_log_end: bool
) -> DrainReport:
    matched, entry, new_ids = _insert_effects(store, runtime, cursor, entries)
    if entry is None:
        if matched.poison != cursor.poison:
            store.part(MongoDrainProgress).commit(
                cursor, seq=cursor.seq, marks=cursor.marks, poison=matched.poison, entry=None
            )
        return DrainReport(Step.BLOCKED, cursor.seq)
    reached_seq = entries[matched.length - 1].seq
    marks = tuple(mark for mark in cursor.marks if mark.last_seq > reached_seq)
    poison = matched.poison.above(reached_seq)
    advanced = store.part(MongoDrainProgress).commit(cursor, seq=reached_seq, marks=marks, poison=poison, entry=entry)
    hint_effects(store.effects, runtime.hints, [one for one in matched.effects if one.effect_id in new_ids], cursor.now)
    if new_ids:
        runtime.meters.count(Count.EFFECTS_CREATED, len(new_ids))
    if not advanced:
        return DrainReport(Step.AGAIN, cursor.seq, len(new_ids))
    runtime.meters.count(Count.EVENTS_DRAINED, matched.length)
    report_drained(runtime, entries, matched)
    caught_up = at_log_end and matched.length == len(entries)
    return DrainReport(Step.CAUGHT_UP if caught_up else Step.ADVANCED, reached_seq, len(new_ids))


def _insert_effects(
    store: Tenant, runtime: Runtime, cursor: Cursor, entries: Sequence[LogEntry]
) -> tuple[MatchedEvents, JournalEntry | None, frozenset[str]]:
    """Match events and insert their effects. Returns the matched events, any journal entry, and the new effect ids.

    An effect that the store permanently rejects fails its event.
    """
    refused: dict[int, str] = {}
    new_ids: frozenset[str] = frozenset()
    while True:
        matched = match_events(store, runtime, cursor, entries, refused)
        entry = _prepare_journal_entry(store, runtime, matched) if matched.length else None
        try:
            new_ids |= store.effects.materialize(matched.effects, cursor.now) if matched.effects else frozenset()
        except RowsRefusedError as error:
            new_ids |= error.inserted
            newly_refused = {effect.seq: error.reasons[effect.effect_id] for effect in _refused(matched, error)}
            if newly_refused.keys() <= refused.keys():
                raise TransientError(f"the store rejected effects that were already excluded: {error}") from error
            refused |= newly_refused
            continue
        for effect in matched.effects:
            if effect.kind == DEAD_EVENT and effect.effect_id in new_ids:
                runtime.meters.alarm(Alarm.DEAD_EVENT, store.tenant_id, effect.error)
                _log.error(
                    "tenant %s: event %d was dead-lettered as %s: %s",
                    store.tenant_id,
                    effect.seq,
                    effect.effect_id,
                    effect.error,
                )
        return matched, entry, new_ids


def _prepare_journal_entry(store: Tenant, runtime: Runtime, matched: MatchedEvents) -> JournalEntry:
    """Store the batch's subscription set, and return the journal entry that refers to it.

    Call it before storing the effects, so that they can be explained even if the batch is never committed.
    """
    return JournalEntry(
        rules=store.part(MongoSubscriptions).remember(matched.context.enabled),
        entry_id=runtime.entropy.token(),
        follows=matched.cursor.entry_id,
        first_seq=matched.cursor.seq + 1,
        last_seq=matched.cursor.seq + matched.length,
        rows=len(matched.effects),
        skips=matched.skips,
        boards=tuple(sorted(matched.context.bindings)),
    )


def _refused(matched: MatchedEvents, error: RowsRefusedError) -> list[NewEffect]:
    return [effect for effect in matched.effects if effect.effect_id in error.reasons]


class _Plan(NamedTuple):
    matched: MatchedEvents
    entry: JournalEntry
    read: Undrained


def _materialize_pending(
    writer: MongoEffectStore, effects: Sequence[NewEffect], now: datetime, _reads: Mapping[str, Undrained]
) -> frozenset[str]:
    return writer.materialize(effects, now)


def drain_group(
    store: Store, runtime: Runtime, tenant_ids: Sequence[str], materialize: Materialize = _materialize_pending
) -> dict[str, Step]:
    """Drain one batch of each of these distinct tenants, and return the last step of those that are not paused.

    One tenant's error is logged and reported as BLOCKED. Raises TransientError if the store cannot be reached, or if
    every tenant failed with one. `materialize` inserts the effects of the shared commands, and returns the new ids.
    """
    group = store.group(tenant_ids)
    plans = _plan_all(store, runtime, group.part(MongoGroup), tenant_ids)
    steps: dict[str, Step] = {}
    errors: dict[str, OutboxError] = {}
    try:
        steps = _apply(runtime, group, plans, materialize) if plans else {}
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
        if runtime.log_throttle.is_time(f"drain {tenant_id} {type(cause).__name__}", runtime.clock.monotonic()):
            _log.warning("a drain of tenant %s ended early and will be retried: %s", tenant_id, cause)
    return steps | dict.fromkeys(errors, Step.BLOCKED)


def _plan_all(store: Store, runtime: Runtime, group: MongoGroup, tenant_ids: Sequence[str]) -> dict[str, _Plan]:
    limit = min(_BACKLOG, runtime.limits.event_batch // len(tenant_ids) + 1)
    plans = {}
    try:
        reads = group.read(limit)
        unread = [tenant_id for tenant_id in tenant_ids if tenant_id not in reads]
        if len(unread) > 1 and group.add_cursors(unread):
            reads = group.read(limit)
        for tenant_id, read in reads.items():
            plan = _plan(store.tenant(tenant_id), runtime, read) if len(read.entries) < limit else None
            if plan is not None:
                plans[tenant_id] = plan
    except OutboxError as error:
        _log.debug("could not plan a shared drain; the remaining tenants are drained separately: %s", error)
    return plans


def _plan(store: Tenant, runtime: Runtime, read: Undrained) -> _Plan | None:
    """Plan the entries up to the first gap. Returns None if there are none, or a gap or failure must be recorded."""
    cursor = read.cursor
    entries = _before_first_gap(cursor, read.entries)
    if not entries or cursor.marks or cursor.poison.counts:
        return None
    with bound(tenant=store.tenant_id):
        matched = match_events(store, runtime, cursor, entries, {}, read.subscriptions)
    if matched.length < len(entries) or any(effect.kind == DEAD_EVENT for effect in matched.effects):
        return None
    return _Plan(matched, _prepare_journal_entry(store, runtime, matched), read)


def _apply(runtime: Runtime, group: Group, plans: Mapping[str, _Plan], materialize: Materialize) -> dict[str, Step]:
    """Store the effects, then move the cursors. Omits a tenant if the store refused one of its effects."""
    now = min(plan.matched.cursor.now for plan in plans.values())
    effects = [effect for plan in plans.values() for effect in plan.matched.effects]
    try:
        new_ids = materialize(group.effects, effects, now, {tenant_id: plan.read for tenant_id, plan in plans.items()})
    except RowsRefusedError as error:
        new_ids = error.inserted
        plans = {tenant_id: plan for tenant_id, plan in plans.items() if not _refused(plan.matched, error)}
    if new_ids:
        runtime.meters.count(Count.EFFECTS_CREATED, len(new_ids))
    hint_effects(
        group.effects,
        runtime.hints,
        [one for one in effects if one.effect_id in new_ids and one.tenant_id in plans],
        now,
    )
    moved = group.part(MongoGroup).commit(
        {tenant_id: (plan.matched.cursor, plan.entry) for tenant_id, plan in plans.items()}
    )
    runtime.meters.count(Count.EVENTS_DRAINED, sum(plans[tenant_id].matched.length for tenant_id in moved))
    for tenant_id in moved:
        report_drained(runtime, plans[tenant_id].read.entries, plans[tenant_id].matched)
    behind = group.part(MongoGroup).clear_undrained({tenant_id: plans[tenant_id].entry.last_seq for tenant_id in moved})
    steps = dict.fromkeys(plans, Step.AGAIN)
    steps |= dict.fromkeys(moved, Step.CAUGHT_UP)
    steps |= dict.fromkeys(behind, Step.WAITING)  # For events that were not yet stored when the log was read.
    return steps
