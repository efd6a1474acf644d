"""Look for signals, and for ends of calls, that have happened but have not reached a run.

A wait must return what came first. Both pass through other tasks, which may be waiting behind other work.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from outbox_core.engine.workflows.chords import ChordState
from outbox_core.engine.workflows.signal_lines import ENTITY_LINES, line_of_entity, line_of_task

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import datetime, timedelta

    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.workflows.log import StepLog

_SEARCHED = 20
"""How many of the first waiting signals with its names a wait checks for one that was sent in time."""


def may_have_waiting_signal(
    log: StepLog, overdue: timedelta, names: tuple[str, ...], deadline: datetime | None
) -> bool:
    """Look outside the window for a signal that may be in time, in the order in which one passes these places."""
    store = log.run.store
    task_id = log.run.effect.task_id
    key = log.run.call.unique_key
    if log.task.app.outbox._has_unrelayed_signal(log.run.effect, key, overdue):  # noqa: SLF001 - not for applications
        return True
    lines = [line_of_task(task_id), *([line_of_entity(key)] if key else ())]
    for line in dict.fromkeys([*lines, *log.table.workflow.waiting_lines]):
        waiting, _has_more = log.writer.patiently(partial(store.effects.waiting_signals, line, _SEARCHED, names))
        if line.startswith(ENTITY_LINES):  # It can also have signals to the ids of earlier calls.
            waiting = [one for one in waiting if one.task_id in {"", task_id}]
        if any(not one.signal.is_after(deadline) for one in waiting):
            return True
    return False


def has_received_more(log: StepLog) -> bool:
    """Return whether a signal or a call's result has reached the task that its run has not seen."""
    current = log.writer.patiently(partial(log.run.store.effects.recipient, log.run.effect.task_id))
    return current is not None and current.received != log.table.workflow.received


def may_have_earlier_signal(log: StepLog, names: tuple[str, ...], moment: datetime) -> bool:
    """Look for a signal that was sent by a moment, but that the run has not seen. Other arrivals do not count."""
    if may_have_waiting_signal(log, log.now() - moment, names, moment):
        return True
    current = log.writer.patiently(partial(log.run.store.effects.caller, log.run.effect.task_id))
    signals = current.workflow.signals.items() if current else ()
    unseen = (signal for position, signal in signals if position not in log.table.workflow.signals)
    return any(signal.name in names and not signal.is_after(moment) for signal in unseen)


def has_earlier_call(log: StepLog, calls: Sequence[StepKey], moment: datetime) -> bool:
    """Return whether one of these calls had ended before a moment, although its step has no result in this run."""
    effects, tenant_id, open_until = log.run.store.effects, log.run.effect.tenant_id, log.table.open_until
    steps = [step for key in calls if not (step := log.table.steps[key]).has_result]
    if unknown := [step for step in steps if open_until.setdefault(step.key, step.at) < moment]:
        now = log.now()
        checks = log.writer.patiently(partial(effects.chord_checks, [(tenant_id, step.chord_id) for step in unknown]))
        for step in unknown:
            check = checks.get((tenant_id, step.chord_id))
            is_complete = check is not None and check.state is not ChordState.WAITING
            chord = log.writer.patiently(partial(effects.chord, step.chord_id)) if is_complete else None
            open_until[step.key] = (chord and chord.ended_at) or max(now, moment)
    return any(open_until[step.key] < moment for step in unknown)
