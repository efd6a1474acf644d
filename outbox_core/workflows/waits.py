"""`step.sleep`, `wait_for` and `receive`. A wait that cannot end yet is stored, and suspends the task.

`step.call` also waits; see `calling.py`.
"""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NoReturn

from outbox_core.common.check_catalogue import Check
from outbox_core.common.limits import as_duration
from outbox_core.engine.workflows.paths import step_label
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import InvalidInputError, StepTimeoutError
from outbox_core.tasks.signals.model import Signal
from outbox_core.workflows import unseen
from outbox_core.workflows.eager import EagerLog

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.common.limits import Duration
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.started import Call
    from outbox_core.workflows.log import StepLog

FOREVER = timedelta(days=36_500)
_DELIVERY_CHECK = timedelta(seconds=1)


def sleep(log: StepLog | EagerLog, step: StoredStep, duration: Duration | datetime) -> None:
    """End the run until the sleep is over. An eager call skips it, as Celery skips its countdown."""
    if step.until is None:
        step = _begin(log, replace(step, until=_moment(step, duration)))
    if not isinstance(log, EagerLog) and step.until and step.until > log.now():
        log.suspend(step, step.until)


def wait_for(log: StepLog | EagerLog, step: StoredStep, timeout: Duration | datetime | None) -> Any:
    """Return the value of the next signal of the step's name, even a late one, or raise StepTimeoutError."""
    if not step.has_result:
        step = _await_first(log, step, (step.name,), timeout, takes_late=True)
    if step.has_result:
        return log.result(step)
    if step.key not in log.table.steps:
        step = _begin(log, step)
    with log.running(step):
        raise StepTimeoutError(f"no signal {step.name!r} arrived in time")


def receive(
    log: StepLog | EagerLog,
    step: StoredStep,
    names: tuple[str, ...],
    timeout: Duration | datetime | None,
    *,
    close: bool,
    calls: Sequence[StepKey] = (),
) -> Signal | Call[Any] | None:
    """Return the oldest signal with one of the names, or the call that has ended before it, or else None.

    With `close`, a late signal counts, or it would be lost.
    """
    if calls and isinstance(log, EagerLog):
        return log.table.calls[calls[0]]
    if not step.has_result:
        step = _await_first(log, step, names, timeout, takes_late=close, calls=calls)
    if step.chosen and not isinstance(log, EagerLog):
        return _chosen_call(log, step, step.chosen, calls)
    if not (step.has_result or isinstance(log, EagerLog)):
        closes = close and not log.table.has_closed_inbox
        ended = replace(log.with_value(step, None), closes=closes)
        if not closes:
            log.writer.record(ended)
        elif not log.writer.close_inbox(ended):
            _suspend(log, step, names, calls, log.now())
    signal = log.table.workflow.signal_of(step)
    return None if signal is None else Signal(signal.name, json.loads(signal.value), signal.signal_id, signal.at)


def _chosen_call(log: StepLog, step: StoredStep, chosen: StepKey, calls: Sequence[StepKey]) -> Call[Any]:
    """Return the call that a `receive` has stored. A run that no longer passes it has left its path."""
    table = log.table
    if chosen not in calls and not table.path.may_skip:
        with log.gate.lock:
            log.path_checks.stop(
                Check.WORKFLOW_CHANGED, f"it reached step {step.label!r}", table.steps.get(chosen, step)
            )
    if chosen not in table.calls:
        problem = f"step {step.label!r} has returned the call {step_label(*chosen)!r}, which the task no longer starts"
        raise log.gate.refuse(InvalidInputError(f"{problem}; give the step a new name"))
    return table.calls[chosen]


def _await_first(
    log: StepLog | EagerLog,
    step: StoredStep,
    names: tuple[str, ...],
    timeout: Duration | datetime | None,
    *,
    takes_late: bool,
    calls: Sequence[StepKey] = (),
) -> StoredStep:
    """Return a wait as ended by a signal or a call, or without a result if its time is over. Otherwise end the run."""
    is_new = step.key not in log.table.steps
    if is_new and timeout is not None:
        step = replace(step, until=_moment(step, timeout))
    if isinstance(log, EagerLog):
        return step
    step = replace(step, signal_names=(), awaited=())
    # A wait whose time is counted from now, or that only looks, takes everything that its run can see.
    has_deadline = isinstance(timeout, datetime) or not (is_new or step.until == step.began)
    deadline = step.until if has_deadline else None
    ended = (call for key in calls if (call := log.table.steps[key]).has_result)
    first = min((call for call in ended if not (deadline and call.at > deadline)), key=attrgetter("at"), default=None)
    deadline = first.at if first else None if takes_late else deadline
    take = partial(log.table.take_signal, step, names, deadline)
    if taken := take() or (names and not first and log.lingering.wait(take, step.until)):
        if calls and taken.taken and taken.taken.at and unseen.has_earlier_call(log, calls, taken.taken.at):
            _suspend(log, step, names, calls, log.now() + _DELIVERY_CHECK)
        log.turn.before_signal()
        log.writer.require_room(taken)
        return log.writer.record_taken(taken)
    now = log.now()
    if first:
        is_second = unseen.has_earlier_call(log, calls, first.at)
        if is_second or (names and unseen.may_have_earlier_signal(log, names, first.at)):
            _suspend(log, step, names, calls, now + _DELIVERY_CHECK)
        return log.writer.record_taken(replace(log.with_value(step, None), chosen=first.key))
    if log.table.has_closed_inbox and not calls:
        return replace(step, until=min(step.until or now, now))
    if step.until is None or step.until > now:
        _suspend(log, step, names, calls, step.until or now + FOREVER)
    searched = names
    if log.table.workflow.has_line:  # A late signal does not pass a full window.
        deadline = deadline or step.receives_until
    elif takes_late and step.kind is StepKind.RECEIVE:  # Closing would fail the waiting signals of other names.
        searched = ()
    if (
        ((names or takes_late) and unseen.may_have_waiting_signal(log, now - step.until, searched, deadline))
        or unseen.has_earlier_call(log, calls, step.until)
        or unseen.has_received_more(log)
    ):
        _suspend(log, step, names, calls, now + _DELIVERY_CHECK)
    return step


def _suspend(
    log: StepLog, step: StoredStep, names: tuple[str, ...], calls: Sequence[StepKey], until: datetime
) -> NoReturn:
    table = log.table
    stored = table.steps.get(step.key)
    awaited = tuple(table.positions[key] for key in calls)
    step = replace(step, signal_names=names if step.kind is StepKind.RECEIVE else (), awaited=awaited)
    if stored is None and calls and table.path.is_waiting_alone and not table.workflow.has_line:
        log.output.require_stored()  # As in `_begin`.
        log.suspend(step, until, is_stored=False)
    if stored is None or (stored.signal_names, stored.awaited) != (step.signal_names, awaited):
        _begin(log, step)
    if lines := table.workflow.waiting_lines:
        log.writer.flush()
        log.writer.patiently(partial(log.run.store.effects.wake_holders, lines))
    log.suspend(step, until)


def _begin(log: StepLog | EagerLog, step: StoredStep) -> StoredStep:
    """Store a new wait with its end, so that later runs do not start it again."""
    if isinstance(log, EagerLog):
        log.table.note_stored(step)
        return step
    log.output.require_stored()  # The next run would not know that this run's output was refused.
    return log.writer.record(step)


def _moment(step: StoredStep, given: Duration | datetime) -> datetime:
    """As in Celery, a time without a zone is in UTC."""
    if isinstance(given, datetime):
        return given.astimezone(UTC) if given.tzinfo else given.replace(tzinfo=UTC)
    if isinstance(given, timedelta) and given < timedelta(0):
        return step.at
    if isinstance(given, int | float) and given < 0:
        return step.at
    return step.at + as_duration(given, f"step {step.label!r}")
