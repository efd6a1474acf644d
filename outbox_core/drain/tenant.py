"""Drain a tenant's log: store an effect for every match, then advance the cursor."""

from __future__ import annotations

import logging
from contextlib import contextmanager
from dataclasses import dataclass, replace
from enum import Enum
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from outbox_core.dispatch import dispatch_slice, hint_effects, hint_later, release_slot
from outbox_core.domain.effect import DEAD_EVENT
from outbox_core.domain.errors import RowsRefusedError, TransientError
from outbox_core.domain.sequence import Mark, contiguous_length, missing_between, over_age, with_mark
from outbox_core.drain.planning import plan_batch
from outbox_core.ports.drain_progress import Kept
from outbox_core.ports.log_context import bound
from outbox_core.ports.slots import Lane
from outbox_core.ports.telemetry import Alarm, Count

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence
    from datetime import datetime

    from outbox_core.domain.effect import NewEffect
    from outbox_core.domain.event import LogEntry
    from outbox_core.drain.planning import Batch
    from outbox_core.ports.drain_progress import Cursor
    from outbox_core.ports.runtime import Runtime
    from outbox_core.ports.store import TenantStore

_log = logging.getLogger("outbox.drain")

_INITIAL_BACKOFF_S = 0.005
_MAX_BACKOFF_S = 0.25
_FILL_CHUNK = 1_000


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


class Preclaimer(Protocol):
    """Lets a worker insert new effects already claimed, which saves it a claim and a message."""

    @property
    def claimed(self) -> object | None:
        """The claim on inserted effects, or None while there are none."""

    def before_cursor_read(self) -> None:
        """Note that the drain is about to read the cursor again."""

    def preclaim(self, batches: Sequence[tuple[Batch, Sequence[LogEntry]]], now: datetime) -> Sequence[NewEffect]:
        """Return the batches' effects, with a lease on those that this worker will run."""

    def record_inserted(self, new_ids: Collection[str]) -> bool:
        """Record which effects were new, and return whether this worker holds all of them."""


def drain_tenant(store: TenantStore, runtime: Runtime, token: str | None = None) -> DrainReport | None:
    """Drain one tenant for about SLICE_TIME. Returns None if its drain slot is taken or `token` is not held.

    Concurrent drains are safe: effects are deduplicated by key, and only one drain advances the cursor (E13). Draining
    again after a crash produces the same effects (E14). Raises TransientError without advancing the cursor (E10). See
    docs/decisions/0001 for the order of writes.
    """
    return drain_into(None, store, runtime, token)


def drain_into(
    preclaimer: Preclaimer | None, store: TenantStore, runtime: Runtime, token: str | None = None
) -> DrainReport | None:
    """Like `drain_tenant`, but stop once `preclaimer` has a claim and leave the rest to another worker."""
    with bound(tenant=store.tenant_id, worker=runtime.worker):
        return _drain(preclaimer, store, runtime, token)


def _drain(
    preclaimer: Preclaimer | None, store: TenantStore, runtime: Runtime, token: str | None
) -> DrainReport | None:
    deadline = runtime.clock.monotonic() + runtime.limits.slice_time.total_seconds()
    backoff, created, advanced, report = _INITIAL_BACKOFF_S, 0, False, None
    entered = store.progress.enter(token, runtime.limits.slot_hold)
    while entered is not None:
        cursor, slot = entered
        report = drain_step(store, runtime, cursor, slot, preclaimer)
        has_claim = preclaimer is not None and preclaimer.claimed is not None
        if preclaimer is not None and not has_claim:
            preclaimer.before_cursor_read()
        created += report.rows
        advanced = advanced or report.step in {Step.ADVANCED, Step.CAUGHT_UP}
        must_stop = (
            has_claim or report.step is Step.BLOCKED or runtime.clock.monotonic() >= deadline or runtime.stopping()
        )
        if report.step is Step.CAUGHT_UP:
            entered = _clear_undrained(store, runtime, cursor, report.reached_seq, must_stop=must_stop)
        elif must_stop:
            _requeue(store, runtime, slot, report.step, advanced=advanced or has_claim)
            entered = None
        else:
            entered = _reload_cursor(store, runtime, slot, 0.0 if report.step is Step.ADVANCED else backoff)
        backoff = _INITIAL_BACKOFF_S if report.step is Step.ADVANCED else min(2 * backoff, _MAX_BACKOFF_S)
    return None if report is None else replace(report, rows=created)


def _reload_cursor(store: TenantStore, runtime: Runtime, slot: str, backoff: float) -> tuple[Cursor, str]:
    if backoff:
        runtime.clock.sleep(backoff)
    with _release_on_error(store, slot):
        return store.progress.load(), slot


def _clear_undrained(
    store: TenantStore, runtime: Runtime, read: Cursor, reached_seq: int, *, must_stop: bool
) -> tuple[Cursor, str] | None:
    """Clear the undrained flag, or continue, now or in a later turn, if more sequence numbers were allocated meanwhile.

    The slot must already be free, because the next append after the flag is cleared starts a drain that needs it.
    """
    if store.log.clear_undrained(reached_seq):
        return None
    if not must_stop:
        handed_on = reached_seq > read.seq and hint_later(runtime, store.tenant_id, reached_seq - read.seq)
        return None if handed_on else store.progress.enter(None, runtime.limits.slot_hold)
    # Appends send no hint while the flag is set, so one in progress would otherwise wait for a tick.
    runtime.hints.turn(store.tenant_id)
    return None


def _requeue(store: TenantStore, runtime: Runtime, slot: str, step: Step, *, advanced: bool) -> None:
    """Queue a turn that continues in the same slot. A drain that made no progress is left to the next tick.

    Always a turn, because it drains only one batch; a drain would run for SLICE_TIME and leave its effects to slices.
    """
    if step is Step.ADVANCED and runtime.hints.turn(store.tenant_id, slot):
        return
    release_slot(store, Lane.DRAIN, slot)
    if advanced and step in {Step.WAITING, Step.AGAIN}:
        # Hint as in _clear_undrained. Without any progress, the gap is left to wait for GAP_GRACE.
        runtime.hints.turn(store.tenant_id)


@contextmanager
def _release_on_error(store: TenantStore, slot: str) -> Iterator[None]:
    try:
        yield
    except BaseException:
        release_slot(store, Lane.DRAIN, slot)
        raise


def drain_step(
    store: TenantStore, runtime: Runtime, cursor: Cursor, slot: str, preclaimer: Preclaimer | None
) -> DrainReport:
    """Materialize the contiguous entries after the cursor, or handle the gap that follows it.

    Releases the slot when caught up and on any error.
    """
    with _release_on_error(store, slot):
        entries = store.log.read_after(cursor.seq, runtime.limits.event_batch)
        length = contiguous_length(cursor.seq, [entry.seq for entry in entries])
        if length:
            at_log_end = length == len(entries) < runtime.limits.event_batch
            return _materialize(store, runtime, cursor, slot, entries[:length], preclaimer, at_log_end=at_log_end)
        report = _handle_gap(store, runtime, cursor, [entry.seq for entry in entries])
    if report.step is Step.CAUGHT_UP:
        release_slot(store, Lane.DRAIN, slot)
    return report


def _handle_gap(store: TenantStore, runtime: Runtime, cursor: Cursor, seqs: Sequence[int]) -> DrainReport:
    """Tombstone gaps older than GAP_GRACE (E04). Otherwise record the log head, to date the gap, and wait (E03)."""
    limits = runtime.limits
    head = store.log.head()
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
        _tombstone_gaps(store, runtime, missing)
        # Read again: the cursor advances only over entries that were read from the log.
        return DrainReport(Step.AGAIN, cursor.seq)
    mark = Mark(head.last_seq, head.now)
    marks = with_mark(cursor.marks, mark, cursor.seq, limits.mark_interval, limits.gap_grace)
    if marks != cursor.marks:
        store.progress.commit(cursor, seq=cursor.seq, marks=marks, poison=cursor.poison, entry=None)
    return DrainReport(Step.WAITING, cursor.seq)


def _tombstone_gaps(store: TenantStore, runtime: Runtime, missing: Sequence[int]) -> None:
    try:
        filled = store.log.fill(missing)
    except TransientError as error:
        _log.info(
            "tenant %s: could not tombstone the gaps starting at %d; will retry: %s", store.tenant_id, missing[0], error
        )
        return
    if filled:
        runtime.meters.count(Count.HOLES_FILLED, filled)
        _log.warning(
            "tenant %s: tombstoned %d sequence numbers starting at %d, missing for longer than OUTBOX_GAP_GRACE",
            store.tenant_id,
            filled,
            missing[0],
        )


def _materialize(
    store: TenantStore,
    runtime: Runtime,
    cursor: Cursor,
    slot: str,
    entries: Sequence[LogEntry],
    preclaimer: Preclaimer | None,
    *,
    at_log_end: bool,
) -> DrainReport:
    batch, subscription_set_id, new_ids = _insert_effects(store, runtime, cursor, entries, preclaimer)
    waiting = [effect for effect in batch.rows if not effect.is_immediate]
    due_ids = new_ids - {effect.effect_id for effect in waiting}
    all_preclaimed = preclaimer is not None and preclaimer.record_inserted(due_ids)
    if not batch.length:
        if batch.poison != cursor.poison:
            store.progress.commit(cursor, seq=cursor.seq, marks=cursor.marks, poison=batch.poison, entry=None)
        return DrainReport(Step.BLOCKED, cursor.seq)
    reached_seq = entries[batch.length - 1].seq
    entry = batch.journal_entry(runtime.entropy.token(), cursor, subscription_set_id)
    marks = tuple(mark for mark in cursor.marks if mark.last_seq > reached_seq)
    caught_up = at_log_end and batch.length == len(entries)
    advanced = store.progress.commit(
        cursor,
        seq=reached_seq,
        marks=marks,
        poison=batch.poison.above(reached_seq),
        entry=entry,
        slot=Kept(slot) if caught_up else Kept(slot, runtime.limits.slot_hold),
    )
    if due_ids and not all_preclaimed:
        dispatch_slice(store, runtime)
    hint_effects(store, runtime, waiting, cursor.now)
    if new_ids:
        runtime.meters.count(Count.ROWS_MADE, len(new_ids))
    if not advanced:
        return DrainReport(Step.AGAIN, cursor.seq, len(new_ids))
    runtime.meters.count(Count.EVENTS_DRAINED, reached_seq - cursor.seq)
    return DrainReport(Step.CAUGHT_UP if caught_up else Step.ADVANCED, reached_seq, len(new_ids))


def _insert_effects(
    store: TenantStore, runtime: Runtime, cursor: Cursor, entries: Sequence[LogEntry], preclaimer: Preclaimer | None
) -> tuple[Batch, str, frozenset[str]]:
    """Plan a batch and insert its effects. Returns the batch, its subscription set's id, and the new effect ids.

    An effect that the store permanently rejects fails its event (E15). The subscription set is stored first, so that an
    effect can be explained even if its batch is never committed.
    """
    refused: dict[int, str] = {}
    new_ids: frozenset[str] = frozenset()
    while True:
        batch = plan_batch(store, runtime, cursor, entries, refused)
        subscription_set_id = store.subscriptions.remember(batch.rules) if batch.length else ""
        effects = batch.rows if preclaimer is None else preclaimer.preclaim([(batch, entries)], cursor.now)
        try:
            new_ids |= store.effects.materialize(effects, cursor.now) if effects else frozenset()
        except RowsRefusedError as error:
            new_ids |= error.inserted
            newly_refused = {
                effect.seq: error.reasons[effect.effect_id]
                for effect in batch.rows
                if effect.effect_id in error.reasons
            }
            if newly_refused.keys() <= refused.keys():
                raise TransientError(f"the store rejected effects that were already excluded: {error}") from error
            refused |= newly_refused
            continue
        for effect in batch.rows:
            if effect.kind == DEAD_EVENT and effect.effect_id in new_ids:
                runtime.meters.alarm(Alarm.DEAD_EVENT, store.tenant_id, effect.error)
                _log.error(
                    "tenant %s: event %d was dead-lettered as %s: %s",
                    store.tenant_id,
                    effect.seq,
                    effect.effect_id,
                    effect.error,
                )
        return batch, subscription_set_id, new_ids
