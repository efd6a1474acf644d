"""Estimate the size of a worker's unwritten outcomes, and decide which claims must wait for them.

Claims are slowed separately for each kind of work, which is one task in one tenant and stored queue. One task whose
outcomes cannot be written then does not stop the others.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING

from outbox_core.common.limits import MAX_COMMAND_ROWS
from outbox_core.engine.settle.write_queue import Write
from outbox_core.engine.workflows.chord_writes import ChordStarted, Part

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.limits import Limits
    from outbox_core.engine.model.effect import NewTask
    from outbox_core.engine.model.job import Finished
    from outbox_core.engine.model.work_kind import WorkKind
    from outbox_core.engine.runtime import EngineRuntime

_MAX_PER_TRANSACTION = 100
_DOCUMENT_BYTES = 1_000
"""The estimated size of a document's small fields and of its entries in the indexes."""

_SLOWING_BYTES = 64_000_000
_CROWDED_FACTOR = 4
"""Once all unwritten outcomes reach this multiple of the threshold for one kind, a single late one slows its kind."""

_FULL_FACTOR = 16
_LEAST_CROWDED_COUNT = 2_000


@dataclass(frozen=True, slots=True)
class Slowdown:
    """The claims that wait until a worker has stored more of its outcomes."""

    kinds: frozenset[WorkKind] = frozenset()
    is_total: bool = False
    """Whether the worker claims nothing at all, which bounds its memory if very many kinds of work are affected."""


def outcome_write(runtime: EngineRuntime, finished: Finished) -> Write[Finished]:
    """Describe the write that stores an outcome."""
    calls = () if finished.committed else finished.follow_ons
    keys = {call.key.name for call in calls if call.key} | {call.unique.key for call in calls if call.unique}
    needs_transaction = bool(calls) or runtime.needs_transaction(finished)
    return Write(
        item=finished,
        work=finished.job.work,
        shares=(finished.committed, needs_transaction),
        max_count=_MAX_PER_TRANSACTION if needs_transaction else MAX_COMMAND_ROWS,
        size_bytes=0 if finished.committed else _outcome_bytes(finished),
        keys=tuple(sorted(keys)),
    )


def _outcome_bytes(finished: Finished) -> int:
    """Estimate how much an outcome writes. Large texts are JSON, in which a character is a byte."""
    settled = finished.settlement
    size = _DOCUMENT_BYTES + sum(map(len, (settled.result, settled.error, settled.traceback, settled.log)))
    if settled.retry is not None:
        size += len(settled.retry.message)
    if settled.run is not None:
        size += len(repr((settled.run.args, settled.run.result)))
    call = finished.job.effect.call
    if call is not None and finished.follow_ons:  # A transaction keeps the whole changed document in the cache.
        steps = call.workflow.steps.values() if call.workflow else ()
        size += len(call.message) + sum(len(step.value) for step in steps)
    return size + sum(map(_call_bytes, finished.follow_ons))


def _call_bytes(call: NewTask) -> int:
    size = _DOCUMENT_BYTES + len(call.message)
    if isinstance(call.chord_write, Part):
        size += len(call.chord_write.value)
    if isinstance(call.chord_write, ChordStarted):
        size += len(call.chord_write.body) + _DOCUMENT_BYTES * len(call.chord_write.shape)
    return size


def slowdown(writes: Sequence[Write[Finished]], now: float, limits: Limits) -> Slowdown:
    """Decide which claims must wait, given the unwritten outcomes, oldest first.

    A kind of work waits if it has CLAIM_BATCH unwritten outcomes and the oldest one's job started more than SLICE_TIME
    ago, or if its outcomes are very large.
    """
    crowded_count = max(_LEAST_CROWDED_COUNT, _CROWDED_FACTOR * limits.claim_batch)
    crowding = max(len(writes) / crowded_count, _total_bytes(writes) / (_CROWDED_FACTOR * _SLOWING_BYTES))
    slowing_count = 1 if crowding >= 1 else limits.claim_batch
    late_before = now - limits.slice_time.total_seconds()
    by_work = defaultdict(list)
    for write in writes:
        by_work[write.work].append(write)
    kinds = set()
    for work, own in by_work.items():
        is_late = own[0].item.job.started_at < late_before
        if (is_late and len(own) >= slowing_count) or _total_bytes(own) >= _SLOWING_BYTES:
            kinds.add(work)
    return Slowdown(frozenset(kinds), is_total=crowding >= _FULL_FACTOR / _CROWDED_FACTOR)


def _total_bytes(writes: Sequence[Write[Finished]]) -> int:
    return sum(write.size_bytes for write in writes)
