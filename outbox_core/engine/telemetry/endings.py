"""Count the calls that are cancelled, and measure how long workflows took.

A worker counts the ends that it stores as outcomes. An operator, a deadline or a revocation can also end a call that no
worker has claimed, and the store that writes such an end counts it. Either counts only after the commit, so a crash can
lose a count, but nothing is counted twice.

A workflow is a call that has used steps or was replaced. One that fails has ended. If it is retried, it is measured
again from its beginning, but not if it is cancelled.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.effect import BEGINNING, Beginning, read_beginning
from outbox_core.engine.model.outcomes import CANCELLED_OUTCOMES, RAISED
from outbox_core.engine.model.states import State
from outbox_core.engine.model.stored import StoredEffect
from outbox_core.engine.telemetry.meters import Count

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from datetime import datetime

    from outbox_core.engine.model.effect import Enqueued, NewTask
    from outbox_core.engine.model.job import Job
    from outbox_core.engine.model.outcomes import Settlement
    from outbox_core.engine.telemetry.meters import Meters, WorkflowOutcome

CANCELLED_FIELDS = {
    **dict.fromkeys(("bot_id", "state", "created_at", "first_created_at", BEGINNING), 1),
    "steps": {"$gt": ["$steps", None]},
}
"""The projection that `count_cancelled` needs. It only tells whether there are steps, because they can be large."""


def count_outcome(meters: Meters, job: Job, settlement: Settlement) -> None:
    """Count the outcome that a worker has stored for a job, if the call ends with it."""
    if not settlement.is_end:
        return
    effect, call = job.effect, job.effect.call
    ending: WorkflowOutcome
    if settlement.outcome in CANCELLED_OUTCOMES:
        ending = "cancelled"
        _count_cancellation(meters, effect.name)
    elif settlement.edge.target is State.FAILED:
        ending = "failed"
    else:
        ending = "raised" if settlement.outcome == RAISED else "succeeded"
    if call is None:
        return
    has_steps = job.result.has_steps or (call.workflow and call.workflow.steps)
    if has_steps or settlement.replaced_by or call.beginning:
        own = Beginning(effect.name, effect.first_created_at or effect.created_at)
        _measure(meters, call.beginning or own, ending, job.now())


def count_cancelled(meters: Meters, documents: Iterable[Mapping[str, Any]], now: datetime) -> None:
    """Count calls that were cancelled without a claim, given their documents from before that."""
    for document in documents:
        call = StoredEffect(document)
        _count_cancellation(meters, call.name)
        was_replaced = BEGINNING in document or call.state == State.DONE  # A done call waited for its canvas.
        is_workflow = was_replaced or document.get("steps")
        if is_workflow and call.state != State.FAILED and (beginning := read_beginning(document)):
            _measure(meters, beginning, "cancelled", now)


def count_left_signals(meters: Meters, calls: Iterable[NewTask], stored: Enqueued) -> None:
    """Count as failures the calls that were stored as failed, which hold the signals that an entity has left."""
    for call in calls:
        if call.error and call.task_id not in stored.duplicates:
            meters.left_signal(call)


def _count_cancellation(meters: Meters, name: str) -> None:
    if name and not is_built_in(name):
        meters.count(Count.CANCELLED, 1, name)


def _measure(meters: Meters, beginning: Beginning, ending: WorkflowOutcome, now: datetime) -> None:
    if not is_built_in(beginning.name):
        meters.workflow_ended(beginning.name, ending, max(0.0, (now - beginning.at).total_seconds()))
