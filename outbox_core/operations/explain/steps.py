"""Describe a task's steps, signals and wait from its stored document, which may be malformed."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import datetime, timedelta
from itertools import dropwhile
from typing import Any

from outbox_core.common.payload import stored_count, stored_text, stored_time
from outbox_core.common.redaction import redact_value, without_values
from outbox_core.effects.ending import waiting_calls
from outbox_core.effects.steps import StepKind
from outbox_core.operations.explain.model import SignalSummary, StepSummary, WaitSummary
from outbox_core.tasks.display import (
    hidden_in_task,
    hides_arguments,
    is_suspended,
    one_line,
    read_error,
    read_message,
    waits_forever,
)


def describe_steps(document: Mapping[str, Any], now: datetime | None) -> tuple[StepSummary, ...]:
    """Return the finished steps, in the order in which they were first stored."""
    hidden = hides_arguments(document)
    secrets = hidden_in_task(document) if document.get("steps") else []
    signals = _entries(document, "signals")
    until = stored_time(document, "done_at") or now
    finished = []
    for step in _entries(document, "steps").values():
        at = stored_time(step, "at")
        if step.get("kind") == StepKind.SLEEP:
            at = stored_time(step, "until")
            if at is None or not isinstance(until, datetime) or at > until:
                continue
        elif not step.keys() & {"value", "error", "signal"}:
            continue
        began = stored_time(step, "began")
        error_class, error = read_error(step["error"], secrets) if "error" in step else ("", "")
        summary = StepSummary(
            label=_label(step),
            kind=one_line(stored_text(step, "kind")),
            at=at,
            value="" if hidden else _step_value(step, signals, secrets),
            error=error,
            error_class=error_class,
            caught=step.get("caught") is True,
            duration=max(at - began, timedelta(0)) if at and began else None,
        )
        finished.append(summary)
    return tuple(finished)


def positions_from(document: Mapping[str, Any], label: str) -> tuple[int, ...]:
    """Return the positions of the step with this label and of those that were stored after it, or none."""
    later = dropwhile(lambda item: _label(item[1]) != label, _entries(document, "steps").items())
    return tuple(int(position) for position, _step in later if position.isdecimal())


def _label(step: Mapping[str, Any]) -> str:
    name = stored_text(step, "name")
    number = stored_count(step, "number")
    return one_line(f"{name} #{number}" if number > 1 else name)


def describe_signals(document: Mapping[str, Any]) -> tuple[SignalSummary, ...]:
    """Return the signals that no wait has taken, oldest first."""
    hidden = hides_arguments(document)
    taken = {str(step.get("signal")) for step in _entries(document, "steps").values()}
    return tuple(
        SignalSummary(
            signal_id=one_line(stored_text(signal, "signal_id")),
            name=one_line(stored_text(signal, "name")),
            value="" if hidden else _signal_value(signal),
        )
        for position, signal in _entries(document, "signals").items()
        if position not in taken
    )


def describe_wait(document: Mapping[str, Any]) -> WaitSummary | None:
    """Return what a suspended task waits for, or None for any other effect."""
    if not is_suspended(document):
        return None
    kind, _, name = document["waits_for"].partition(":")
    return WaitSummary(
        kind=one_line(kind),
        name=one_line(name),
        until=None if waits_forever(document) else stored_time(document, "not_before"),
        children=tuple(one_line(child) for call in waiting_calls(document) for child in call.children),
    )


def _entries(document: Mapping[str, Any], field: str) -> dict[str, Mapping[str, Any]]:
    """Return the readable steps or signals. Their keys are positions, so shorter ones come first."""
    stored = document.get(field)
    if not isinstance(stored, Mapping):
        return {}
    positions = sorted(stored, key=lambda position: (len(position), position))
    return {position: stored[position] for position in positions if isinstance(stored[position], Mapping)}


def _step_value(step: Mapping[str, Any], signals: Mapping[str, Mapping[str, Any]], secrets: Sequence[str]) -> str:
    if "signal" in step:
        return _signal_value(signals.get(str(step["signal"]), {}))
    values = read_message(step.get("value")).get("args")
    return _value_text(values[0], step.get("name"), secrets) if isinstance(values, list) and values else ""


def _signal_value(signal: Mapping[str, Any]) -> str:
    try:
        return _value_text(json.loads(stored_text(signal, "value")), signal.get("name"))
    except (ValueError, RecursionError):
        return ""


def _value_text(value: object, name: object, secrets: Sequence[str] = ()) -> str:
    """The name counts as the value's key, so the result of a step such as "fetch token" is hidden."""
    return one_line(without_values(json.dumps(redact_value(value, name), ensure_ascii=False), secrets))
