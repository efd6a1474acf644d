"""Decide which waiting work a handover may move. A successor gets only the event and the `run_once` receipts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.outcomes import CANCELLED
from outbox_core.effects.repeats import RECEIPTS_OF
from outbox_core.effects.states import CANCEL, RERUN, RUN_NOW
from outbox_core.events.bots import event_argument
from outbox_core.events.subscriptions import mismatch
from outbox_core.tasks.display import read_message

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.effects.stored import StoredEffect
    from outbox_core.events.deliveries import Delivery
    from outbox_core.events.model import Event
    from outbox_core.events.retiring import Handover

WHY_CANCELLED = "the task no longer subscribes to its event"
_EDGES_WITHOUT_RUN = {CANCEL.name, RERUN.name, RUN_NOW.name}


def can_move(work: StoredEffect, event: Event, handover: Handover) -> bool:
    """Return whether the successors can take over a match or call, which was made for `event`."""
    if work.name != handover.sub_id or handover.stays(event):
        return False
    if has_started(work) and not _leaves_one_call(event, handover):
        return False
    if not handover.is_task_gone:
        return is_untouched(work)
    if not _is_replaceable(work):
        return False
    if work.retries:
        return _has_only_argument(work, event)
    # A merged call has only one of its events, and each of them may need another successor.
    return not work.merged_calls or len(handover.successors) == 1


def others_allow_move(work: StoredEffect, others: Sequence[Delivery]) -> bool:
    """Return whether work can move, given its event's deliveries to the other tasks that no longer subscribe to it.

    A successor replaces them all, but can use the receipts of only one. So once any has started, all stay.
    """
    for other in others:
        if other.work and has_started(other.work) and not was_handed_over(other.work):
            return False
        if other.is_unfinished and has_started(work):
            return False
        if other.may_have_succeeded and not other.is_unfinished:
            return False
    return True


def was_handed_over(work: StoredEffect) -> bool:
    """Return whether a handover has cancelled a match or call."""
    last_reasons = [entry.why for entry in work.history[-1:]]
    return work.outcome == CANCELLED and last_reasons == [WHY_CANCELLED]


def is_untouched(work: StoredEffect) -> bool:
    """Return whether a match or call is no retry, and stands for one event. Only that leaves a task that exists."""
    return _is_replaceable(work) and not (work.retries or work.merged_calls)


def has_started(work: StoredEffect) -> bool:
    """Return whether a call, or one that it stands for, shows signs of a run. A killed run may use no attempt."""
    has_ended_run = any(entry.edge not in _EDGES_WITHOUT_RUN for entry in work.history)
    has_run = work.is_task and (has_ended_run or work.waiting_since or work.run_times or work.was_interrupted)
    return bool(has_run or work.trace_entry(RECEIPTS_OF))


def receipts_to_pass(work: StoredEffect, event: Event, handover: Handover) -> str:
    """Return the effect id whose receipts the successor must use, or "". A released claim may have run unrecorded."""
    if not _leaves_one_call(event, handover):
        return ""
    own_receipts = work.effect_id if work.is_task and work.claims else ""
    return work.trace_entry(RECEIPTS_OF) or own_receipts


def _leaves_one_call(event: Event, handover: Handover) -> bool:
    """If two calls shared receipts, one would skip its write because the other has made one with the same name."""
    receivers = [one for one in handover.successors if mismatch(one, event.attributes) is None]
    return handover.cancels and len(receivers) == 1


def _is_replaceable(work: StoredEffect) -> bool:
    is_copy = work.is_task and work.first_call.task_id != work.task_id
    return not (work.steps or work.is_replacement or work.is_revoked or is_copy or _may_have_other_callers(work))


def _may_have_other_callers(work: StoredEffect) -> bool:
    """A call that joins a unique task after its start is not recorded."""
    return bool((work.origin and work.origin.shared) or (work.unique_key and has_started(work)))


def _has_only_argument(work: StoredEffect, event: Event) -> bool:
    """A retry can change its arguments. Those that are large, hidden or not JSON are taken to have changed."""
    call = read_message(work.message)
    return call.get("args") == [event_argument(event)] and not call.get("kwargs")
