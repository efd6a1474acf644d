"""Describe a task's steps, signals and wait from its stored document, which may be malformed."""

from __future__ import annotations

import json
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import dropwhile
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.redaction import redact_value, without_values
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.states import State
from outbox_core.engine.mongo.client import UnlessIndexIsPending
from outbox_core.engine.workflows.signal_lines import line_of_entity, line_of_task
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.operations.explain.model import QuestionSummary, SignalSummary, StartedCall, StepSummary, WaitSummary
from outbox_core.tasks.display import hidden_in_task, hides_arguments, name_mask, one_line, read_error

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Mapping, Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import SignalEntry, StepEntry
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.steps import Signal

REVOKED = "revoked by the workflow"

_NAMED_CALLS = 3
_SHOWN_REPLIES = 20
_SHOWN_WAITING = 20
_REDACTED_CHARS = 1_000_000
_SHORT_CHARS = 1_000
"""Redacting is slow, so a longer result is described by its size if `_REDACTED_CHARS` of results follow it."""


class EarlierSteps(NamedTuple):
    """The steps of a long workflow that are not shown."""

    end: int = 0
    """The position after the last of them."""
    number: int = 0
    secrets: Sequence[str] = ()
    """The secrets that they have returned."""

    def later_steps(self, task: StoredEffect) -> dict[str, StepEntry]:
        """Return the steps of a task that follow them, by position."""
        return {at: step for at, step in task.steps.items() if not at.isdecimal() or int(at) >= self.end}


NONE_EARLIER = EarlierSteps()


def describe_steps(
    task: StoredEffect, now: datetime | None, earlier: EarlierSteps = NONE_EARLIER
) -> tuple[StepSummary, ...]:
    """Return the finished steps after the `earlier` ones, in the order in which they were first stored."""
    hidden = hides_arguments(task)
    steps = earlier.later_steps(task)
    secrets = [*earlier.secrets, *hidden_in_task(task)] if steps else []
    signals = task.signals
    asked = {signal.signal_id: signal.name for signal in signals.values()}
    until = task.done_at or now
    mask = name_mask(task)
    finished = []
    unreached = task.unreached_steps
    revoked = task.revoked_calls
    later_chars = sum(len(step.value) for step in steps.values())
    for position, step in steps.items():
        later_chars -= len(step.value)
        is_sized = later_chars > _REDACTED_CHARS and len(step.value) > _SHORT_CHARS
        name = asked.get(step.reply_to, step.name)  # The reply to a signal such as "get token" is a secret too.
        value = f"({len(step.value):,} bytes)" if is_sized else one_line(step_value(step, name, signals, secrets))
        at = step.at
        if step.kind == StepKind.SLEEP:
            at = step.until
            if at is None or until is None or at > until:
                continue
        elif not step.has_result:
            continue
        began = step.began
        error_class, error = read_error(step.error, secrets) if step.has_error else ("", "")
        note = _note(step, signals, mask)
        if step.started_id and step.has_error and (step.name, step.number) in revoked:
            note = REVOKED
        elif step.started_id and step.has_error and not step.caught and task.state != State.DONE:
            note = "not raised in the workflow yet"
        summary = StepSummary(
            label=mask(step.label),
            kind=one_line(step.kind),
            at=at,
            value="" if hidden else value,
            error=error,
            error_class=error_class,
            caught=step.caught,
            duration=max(at - began, timedelta(0)) if at and began else None,
            is_unreached=position in unreached,
            note=note,
            is_started=bool(step.started_id),
        )
        finished.append(summary)
    return tuple(finished)


def positions_from(task: StoredEffect, label: str) -> tuple[int, ...]:
    """Return the positions of the step with this label and of those that were stored after it, or none.

    A started call that was set aside has kept its position.
    """
    steps = {step.position: step for step in task.still_set_aside if step.started_id}
    steps |= {int(position): step for position, step in task.steps.items() if position.isdecimal()}
    first = find_step(task, [steps[position] for position in sorted(steps)], label)
    return tuple(dropwhile(lambda position: steps[position] is not first, sorted(steps)))


def find_step(task: StoredEffect, steps: Collection[StepEntry], label: str) -> StepEntry | None:
    """Return the first step with a real or masked label, or None if masking has given that label to different steps."""
    mask = name_mask(task)
    found = [step for step in steps if label in {one_line(step.label), mask(step.label)}]
    return found[0] if len({one_line(step.label) for step in found}) == 1 else None


def describe_signals(task: StoredEffect, waiting: Sequence[Signal] = ()) -> tuple[SignalSummary, ...]:
    """Return the signals of a task's window that no wait has taken, oldest first, and then the `waiting` ones."""
    hidden = hides_arguments(task)
    taken = {step.signal_position for step in task.steps.values()}
    mask = name_mask(task)
    unread: list[SignalEntry | Signal] = [signal for at, signal in task.signals.items() if at not in taken]
    return tuple(
        SignalSummary(
            signal_id=one_line(signal.signal_id),
            name=mask(signal.name),
            value="" if hidden else one_line(signal_value(signal.value, signal.name, ())),
        )
        for signal in (*unread, *waiting)
    )


def unread_signals(store: Tenant, task: StoredEffect) -> tuple[tuple[SignalSummary, ...], int]:
    """Return the oldest of a task's unread signals, and the number of all, including those in its lines."""
    waiting, others = waiting_signals(store, task)
    shown = describe_signals(task, waiting)
    return shown, len(shown) + others


def waiting_signals(store: Tenant, task: StoredEffect) -> tuple[list[Signal], int]:
    """Return the oldest signals in a task's lines, and the number of the others."""
    lines = [line_of_task(task.task_id)] if task.is_task and not task.is_erased else []
    if lines and task.unique_key:
        entity = store.effects.entity(task.unique_key)
        if task.task_id == (entity.call.task_id if entity.call else entity.last_id):
            lines.append(line_of_entity(task.unique_key))
    waiting: list[Signal] = []
    others = 0
    with UnlessIndexIsPending():  # No worker has started yet.
        for line in lines:
            first, has_more = store.effects.waiting_signals(line, _SHOWN_WAITING)
            waiting += [one.signal for one in first]
            if has_more:
                others += max(store.effects.count_waiting(line, with_size=False).signals - len(first), 0)
    return waiting, others


def describe_questions(task: StoredEffect, earlier: EarlierSteps = NONE_EARLIER) -> tuple[QuestionSummary, ...]:
    """Return the questions without a reply, oldest first, and then the last ones that have a reply."""
    signals = task.signals
    replies = {step.reply_to: step for step in task.steps.values() if step.reply_to}
    waiting = [at for at, signal in signals.items() if signal.is_question and signal.signal_id not in replies]
    answered = [at for at, signal in signals.items() if signal.signal_id in replies][-_SHOWN_REPLIES:]
    if not (waiting or answered):
        return ()
    hidden = hides_arguments(task)
    secrets = [*earlier.secrets, *hidden_in_task(task)]
    taken = {step.signal_position for step in task.steps.values()}
    mask = name_mask(task)
    questions = []
    for position in (*waiting, *answered):
        signal = signals[position]
        reply = replies.get(signal.signal_id)
        question = QuestionSummary(
            signal_id=one_line(signal.signal_id),
            name=mask(signal.name),
            value="" if hidden else one_line(signal_value(signal.value, signal.name, secrets)),
            state=(_note(reply, signals, mask) or "answered") if reply else "read" if position in taken else "unread",
            reply=one_line(step_value(reply, signal.name, signals, secrets)) if reply and not hidden else "",
        )
        questions.append(question)
    return tuple(questions)


def awaited_calls(task: StoredEffect) -> dict[str, StepEntry]:
    """Return the calls that would end the wait in which a task's last run has ended, by position."""
    found = task.waiting_step if task.waits_for and task.is_unfinished else None
    if found is None:
        return {}
    position, step = found
    if step.kind == StepKind.CALL:
        return {position: step}
    steps = task.steps
    return {at: steps[at] for at in step.awaited if at in steps}


def describe_started(task: StoredEffect) -> tuple[StartedCall, ...]:
    """Return the started calls that are in progress. They go on if the task has failed, unless it is undone."""
    calls = {at: step for at, step in task.steps.items() if step.is_in_progress}
    if not calls or task.state == State.DONE or task.undone_by:
        return ()
    awaited = awaited_calls(task)
    mask = name_mask(task)
    revoked = task.revoked_calls
    return tuple(
        StartedCall(
            label=mask(step.label),
            call_id=one_line(step.started_id),
            began=step.began,
            is_awaited=position in awaited,
            is_revoked=(step.name, step.number) in revoked,
        )
        for position, step in calls.items()
    )


def started_labels(task: StoredEffect) -> tuple[str, ...]:
    """Return the labels of the started calls that a task waits for."""
    return tuple(map(name_mask(task), (call.label for call in awaited_calls(task).values() if call.started_id)))


def sources_text(signal_names: Sequence[str], calls: Sequence[str]) -> str:
    """Name what would end a wait, as in "the signal 'cancel' or the call 'render'"."""
    named = [*map(repr, calls[:_NAMED_CALLS])]
    if len(calls) > _NAMED_CALLS:
        named.append(f"one of {len(calls) - _NAMED_CALLS:,} more")
    parts = {"signal": [*map(repr, signal_names)], "call": named}
    return " or ".join(f"the {noun} {' or '.join(names)}" for noun, names in parts.items() if names) or "a signal"


def describe_wait(task: StoredEffect) -> WaitSummary | None:
    """Return what a suspended task waits for, or None for any other effect."""
    if not task.is_suspended:
        return None
    kind, _, name = task.waits_for.partition(":")
    calls = awaited_calls(task).values() if kind == StepKind.CALL else ()
    mask = name_mask(task)
    wait = WaitSummary(
        signal_names=tuple(map(mask, task.awaited_signals)),
        kind=one_line(kind),
        name=mask(name),
        until=None if task.waits_forever else task.not_before,
        children=tuple(one_line(child) for call in calls if not call.has_result for child in call.children),
        calls=started_labels(task),
    )
    if task.open_wait and task.open_wait.held_at:
        timeout = found[1].until if (found := task.waiting_step) else None
        return replace(wait, until=timeout, held_at=mask(task.open_wait.held_at), next_try=task.not_before)
    return wait


def describe_patches(task: StoredEffect) -> dict[str, bool]:
    """Return the answers of `patched`, by name."""
    return {one_line(name): is_new for name, is_new in sorted(task.patches.items())}


def step_value(step: StepEntry, name: str, signals: Mapping[str, SignalEntry], secrets: Sequence[str]) -> str:
    """Return a step's whole result without secrets. `name` is the step's, or that of the signal which it answers."""
    if step.signal_position is not None:
        signal = signals.get(step.signal_position)
        return signal_value(signal.value, signal.name, secrets) if signal else ""
    values = read_message(step.value).get("args")
    if step.kind == StepKind.RECEIVE or not (isinstance(values, list) and values):
        return ""
    return _value_text(values[0], name, secrets)


def _note(step: StepEntry, signals: Mapping[str, SignalEntry], mask: Callable[[str], str]) -> str:
    if step.kind == StepKind.RECEIVE and step.value:
        timeout = "timed out, so it closed the inbox" if step.closes else "timed out"
        return f"call {mask(step.chosen)!r}" if step.chosen else timeout
    if step.kind == StepKind.RECEIVE and (signal := signals.get(step.signal_position or "")):
        return f"signal {mask(signal.name)!r}"
    if step.kind == StepKind.REPLY and read_message(step.value).get("is_error"):
        return "refused"
    return "started" if step.kind == StepKind.START and step.value else ""


def signal_value(text: str, name: str, secrets: Sequence[str]) -> str:
    """Return a signal's whole value without secrets."""
    try:
        return _value_text(json.loads(text), name, secrets)
    except (ValueError, RecursionError):
        return ""


def _value_text(value: object, name: object, secrets: Sequence[str] = ()) -> str:
    """The name counts as the value's key, so the result of a step such as "fetch token" is hidden."""
    return without_values(json.dumps(redact_value(value, name), ensure_ascii=False), secrets)
