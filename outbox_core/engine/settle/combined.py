"""Write a few outcomes, their follow-on tasks and the steps that they end with one command in a transaction.

This is a fast path. It assumes that no task is revoked, to be undone or stored already, and that no claim is lost. If
an assumption is wrong, the transaction is aborted, and `OutcomeWriter` starts again with a command for each write.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeAlias, cast

from outbox_core.common.ids import task_key
from outbox_core.common.limits import DONE_TTL
from outbox_core.engine.settle.starting import startable_calls
from outbox_core.engine.workflows.chord_writes import ChordEnded
from outbox_core.engine.workflows.chords import with_deferred_checks, without_needless_checks
from outbox_core.engine.workflows.resuming import resuming_call, resumption_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.effect import Enqueued, NewTask
    from outbox_core.engine.model.job import Finished
    from outbox_core.engine.settle.starting import Starting
    from outbox_core.engine.store.effects import MongoEffectStore
    from outbox_core.engine.store.protocols import Claims
    from outbox_core.engine.workflows.chord_writes import Part
    from outbox_core.engine.workflows.resuming import Resumption

StartReading: TypeAlias = "Callable[[Callable[[], Any]], Callable[[], Any]]"
"""Starts a read, and returns a function that gives its result. In a worker, the read runs in the background."""

_MAX_CALLS = 16
"""The most calls in one command. It stores them by upserts, which beyond this cost more than the commands saved."""


class Committed(NamedTuple):
    """What a transaction has stored together with a group of outcomes."""

    calls: Sequence[NewTask]
    """The follow-on calls."""
    checks: Mapping[tuple[str, str], NewTask]
    """The calls that check whether a chord has ended, by the ids of the tenant and the chord."""
    stored: Enqueued
    resumptions: Sequence[Resumption] = ()
    """The tasks that waited in `step.call`, and that the outcomes have resumed."""


class CombinedCommit:
    """One attempt to store a group of outcomes with the combined command."""

    def __init__(self, effects: MongoEffectStore, finished: Sequence[Finished]) -> None:
        self._effects = effects
        self._finished = finished
        resuming = [resuming_call(one.job.effect, one.follow_ons) for one in finished]
        self._resuming = {call.task_id: call for call in resuming if call}
        others = [call for one in finished for call in one.follow_ons if call.task_id not in self._resuming]
        self._calls, self._checks = with_deferred_checks(others)
        self._inserted = without_needless_checks(self._calls)

    def is_possible(self) -> bool:
        """Return whether the command can be tried: the calls are few and, as far as is known, only need inserting."""
        calls = [call for one in self._finished if (call := one.job.effect.call)]
        if len(self._inserted) > _MAX_CALLS or any(call.revoked or call.continues for call in calls):
            return False
        task_ids = [call.task_id for call in self._inserted] + [_part(one).caller_id for one in self._resuming.values()]
        needs_reads = any(call.key or call.unique or call.replaces or call.chunks for call in self._calls)
        return not needs_reads and len(set(task_ids)) == len(task_ids)

    def commit(
        self, transaction: Transaction, claims: Claims, starting: Starting, start_reading: StartReading
    ) -> Committed | None:
        """Write the outcomes and commit. Returns None if an assumption was wrong, and the caller must then abort."""
        effects = self._effects
        may_be_revoked = [call for call in self._inserted if call.revocation_keys()]
        revocations: Callable[[], Mapping[str, datetime]] = dict
        if may_be_revoked:
            revocations = start_reading(partial(effects.revocations_of, may_be_revoked))
        resumptions = self._write_chords(transaction, start_reading)
        if len(resumptions) < len(self._resuming):
            return None
        with starting([*startable_calls(self._inserted), *(one.startable for one in resumptions)]) as start:
            stored = effects.settle_with_calls(transaction, claims, self._inserted, resumptions, start.holders)
            revoked_at = revocations()
            if stored is None or any(call.is_revoked(revoked_at) for call in may_be_revoked):
                return None
            start.claimed = stored.claimed
            transaction.commit()
        return Committed(self._calls, self._checks, stored, resumptions)

    def _write_chords(self, transaction: Transaction, start_reading: StartReading) -> list[Resumption]:
        """Write to the chords, and end those of the resumed callers. Returns the callers that can be resumed."""
        effects = self._effects
        resuming = list(self._resuming.values())
        parts = {task_key(call.tenant_id, _part(call).caller_id): _part(call) for call in resuming}
        read_callers = start_reading(partial(effects.suspended_tasks, parts)) if parts else dict[str, Any]
        ends = [replace(call, chord_write=ChordEnded(_part(call).chord_id, True, DONE_TTL)) for call in resuming]
        effects.write_chords([*self._calls, *resuming, *ends], transaction)
        callers = read_callers()
        now = self._finished[0].job.now()
        found = [resumption_of(callers.get(effect_id), part, now) for effect_id, part in parts.items()]
        return [one for one in found if one is not None]


def _part(call: NewTask) -> Part:
    return cast("Part", call.chord_write)
