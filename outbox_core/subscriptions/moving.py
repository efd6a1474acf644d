"""Decide which waiting work a handover may move to a successor.

When `confirm` is renamed to `invoice`, a *handover* (see `retiring.py`) cancels the waiting work of `confirm`, and
gives its events to `invoice`, the *successor*. The work is a call, or a *match*, which a worker has yet to turn into a
call.

The successor gets only the event and the *receipts*, which record the `run_once` writes that a call has made. Work is
therefore not moved if it has any other state, such as steps, or if the move could repeat or skip such a write.
`operations/handover.py` carries out the moves.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.outcomes import CANCELLED
from outbox_core.engine.model.repeats import RECEIPTS_OF, REPEAT, LaunchName
from outbox_core.engine.model.states import CANCEL, RERUN, RUN_NOW, State
from outbox_core.events.model import event_argument
from outbox_core.events.subscriptions import mismatch

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.events.model import Event
    from outbox_core.events.subscriptions import Subscription
    from outbox_core.subscriptions.deliveries import Delivery
    from outbox_core.subscriptions.retiring import Handover

WHY_CANCELLED = "the task no longer subscribes to its event"
"""The reason in the history of work that a handover has cancelled. It identifies such work, so it must not change."""

_EDGES_WITHOUT_RUN = {CANCEL.name, RERUN.name, RUN_NOW.name}


class Move(NamedTuple):
    """An event, and the matches and calls for it that one transaction replaces with the successors' work."""

    event: Event
    work: Sequence[StoredEffect]

    @property
    def has_begun(self) -> bool:
        """Whether any of the work may have made `run_once` writes."""
        return any(map(may_have_started, self.work))

    @property
    def receipts(self) -> str:
        """The effect id whose receipts the successor must use, or ""."""
        return next((receipts_of(one) for one in self.work if may_have_started(one)), "")

    @property
    def repeat(self) -> str:
        """The token with which an operator has asked for the event again, or ""."""
        names = (LaunchName(one.name, one.trace_entry(REPEAT)) for one in self.work)
        return max(name.before_drops(self.event.backfilled_launches).repeat for name in names)


def successors_for(event: Event, handover: Handover) -> list[Subscription]:
    """Return the successors that take over an event."""
    return [one for one in handover.successors if mismatch(one, event.attributes) is None]


def can_move(work: StoredEffect, event: Event, handover: Handover) -> bool:
    """Return whether a successor can replace a match or call, given only `event`. Receipts are checked separately.

    While a live worker has `confirm`, its retries and merged calls are not moved, because they can still run there.
    """
    if work.name != handover.sub_id or not work.is_unfinished:
        return False
    if handover.stays(event) or not successors_for(event, handover):
        return False
    if not handover.is_task_gone:
        return is_untouched(work)
    if not _is_replaceable(work):
        return False
    if work.retries:
        return _has_only_argument(work, event)
    # A merged call has only one of its events, and each of them may need another successor.
    return not work.merged_calls or len(handover.successors) == 1


def with_others(move: Move, handover: Handover, others: Iterable[tuple[Handover, Delivery]]) -> Move | None:
    """Return `move` with the event's work for the other replaced tasks, or None if none of the work may move.

    When `confirm` and `notify` are merged into `invoice`, `invoice` makes the writes of both, but can use the receipts
    of only one. So neither call may have started. Both are cancelled together, because a remaining one could start
    later.
    """
    work = list(move.work)
    for other, delivery in others:
        if _may_have_written(delivery) or (delivery.is_unfinished and move.has_begun):
            return None
        if delivery.work and delivery.is_unfinished and handover.cancels:
            if not (other.cancels and can_move(delivery.work, move.event, other)):
                return None
            work.append(delivery.work)
    return Move(move.event, work)


def _may_have_written(delivery: Delivery) -> bool:
    """Return whether a delivery may have made writes, or could make them after an operator's retry.

    Work that a handover has cancelled does not count.
    """
    if delivery.work and may_have_started(delivery.work):
        return not was_handed_over(delivery.work)
    return delivery.is_failed or (delivery.may_have_succeeded and not delivery.is_unfinished)


def can_pass_receipts(move: Move, handover: Handover, earlier: Iterable[Delivery]) -> bool:
    """Return whether exactly one call will have the receipts of the started work in `move`.

    If `confirm` is split into `invoice` and `notify` and both had its receipts, one would skip its write because the
    other has made one with the same name. `earlier` has the successors' existing deliveries of the event. A successor
    that already has the event gets no new call, and so no receipts.
    """
    if not handover.cancels or len(successors_for(move.event, handover)) != 1:
        return False
    for delivery in earlier:
        work = delivery.work
        has_or_gets_them = work and (was_handed_over(work) or receipts_of(work) == move.receipts)
        is_repeated = move.repeat not in {"", delivery.name.repeat} and not delivery.is_unfinished
        if not (has_or_gets_them or is_repeated):
            return False
    return True


def was_handed_over(work: StoredEffect) -> bool:
    """Return whether a handover has cancelled a match or call."""
    last_reasons = [entry.why for entry in work.history[-1:]]
    return work.outcome == CANCELLED and last_reasons == [WHY_CANCELLED]


def is_untouched(work: StoredEffect) -> bool:
    """Return whether a match or call stands for exactly one event, and is not a retry.

    Only untouched work is moved away from a task that a live worker still has.
    """
    return _is_replaceable(work) and not (work.retries or work.merged_calls)


def has_started(work: StoredEffect) -> bool:
    """Return whether a call, or one whose receipts it has inherited, shows signs of a run.

    The number of attempts does not tell, because a killed run may use none.
    """
    has_ended_run = any(entry.edge not in _EDGES_WITHOUT_RUN for entry in work.history)
    has_run = work.is_task and (has_ended_run or work.waiting_since or work.run_times or work.was_interrupted)
    return bool(has_run or work.trace_entry(RECEIPTS_OF))


def may_have_started(work: StoredEffect) -> bool:
    """Return whether a call has started, or may have run under a claim that has ended.

    A run under a released claim can end without any of the signs that `has_started` checks.
    """
    ended_claims = work.claims - (work.state == State.CLAIMED)
    return has_started(work) or (work.is_task and ended_claims > work.unused_claims)


def receipts_of(work: StoredEffect) -> str:
    """Return the effect id under which a call stores its receipts."""
    return work.trace_entry(RECEIPTS_OF) or work.effect_id


def _is_replaceable(work: StoredEffect) -> bool:
    """Return whether work has no state or caller that would be lost if it were cancelled and made anew."""
    is_copy = work.is_task and work.first_call.task_id != work.task_id
    has_progress = work.steps or work.has_undo or work.is_replacement
    return not (has_progress or work.is_revoked or is_copy or _may_have_other_callers(work))


def _may_have_other_callers(work: StoredEffect) -> bool:
    """Return whether other senders may rely on a call.

    Every unique call that has started counts, because a call that joins it after its start is not recorded.
    """
    return bool((work.origin and work.origin.shared) or (work.unique_key and has_started(work)))


def _has_only_argument(work: StoredEffect, event: Event) -> bool:
    """Return whether the event is still the call's only argument, which a retry can change.

    Arguments that are large, hidden or not JSON are assumed to have changed.
    """
    call = read_message(work.message)
    return call.get("args") == [event_argument(event)] and not call.get("kwargs")
