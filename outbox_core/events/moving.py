"""Decide which waiting work a handover may move. A successor gets only the event, so nothing else must be lost."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.effects.repeats import RECEIPTS_OF
from outbox_core.events.bots import event_argument
from outbox_core.tasks.display import read_message

if TYPE_CHECKING:
    from outbox_core.effects.stored import StoredEffect
    from outbox_core.events.model import Event
    from outbox_core.events.retiring import Handover


def can_move(work: StoredEffect, event: Event, handover: Handover) -> bool:
    """Return whether the successors can take over a match or call, which was made for `event`."""
    if work.name != handover.sub_id or handover.stays(event):
        return False
    if not handover.is_task_gone:
        return is_untouched(work)
    if not _is_replaceable(work):
        return False
    if work.retries:
        return _has_only_argument(work, event)
    # A merged call has only one of its events, and each of them may need another successor.
    return not work.merged_calls or len(handover.successors) == 1


def is_untouched(work: StoredEffect) -> bool:
    """Return whether a match or call has not begun, and stands for one event. Only that leaves a task that exists."""
    return _is_replaceable(work) and not (work.retries or work.merged_calls)


def _is_replaceable(work: StoredEffect) -> bool:
    is_copy = work.is_task and work.first_call.task_id != work.task_id
    has_progress = work.steps or work.trace_entry(RECEIPTS_OF)
    return not (has_progress or work.is_replacement or work.is_revoked or is_copy or _may_have_other_callers(work))


def _may_have_other_callers(work: StoredEffect) -> bool:
    """A call that joins a unique task after its start is not recorded."""
    has_started = work.retries or work.attempts or work.waiting_since
    return bool((work.origin and work.origin.shared) or (work.unique_key and has_started))


def _has_only_argument(work: StoredEffect, event: Event) -> bool:
    """A retry can change its arguments. Those that are large, hidden or not JSON are taken to have changed."""
    call = read_message(work.message)
    return call.get("args") == [event_argument(event)] and not call.get("kwargs")
