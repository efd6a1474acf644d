"""Show a stored call to an operator, without decoding anything but JSON."""

from __future__ import annotations

import json
from difflib import get_close_matches
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import encodable
from outbox_core.common.redaction import (
    hidden_values,
    leading_part,
    may_name_secret,
    redact,
    redact_value,
    start_of_cut_secret,
    without_values,
)
from outbox_core.engine.model.call_messages import ENCODED, read_message
from outbox_core.engine.model.states import SUSPEND

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from datetime import datetime

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.steps import StoredStep, Workflow


BASE64 = "base64:"
"""The prefix of a stored result whose serializer returns bytes."""

EMBEDDED = ("callbacks", "errbacks", "chain", "chord")
"""The fields of a request that hold signatures. As in Celery, they are encoded with the arguments."""

WITHOUT_CANVAS = "outbox_without_canvas"
"""Marks a copy of an ENCODED call. Only a worker can decode it, so the worker leaves out the EMBEDDED signatures."""

PARAMETERS = "outbox_parameters"
"""The field of a stored call that names the parameters of its positional arguments."""

SECRET_RESULT = "outbox_secret_result"  # noqa: S105 - the name of a header
"""The header of an undo's call whose first argument is a step's result with a secret."""

MAX_PAYLOAD_CHARS = 20_000
"""A page cuts arguments, results and event data at this length. Arguments are indented only if they still fit."""

STEP_SECRETS = "outbox_secrets"
"""The field of a step's outline that has the secrets in its chunks, which are not read for display.

`with_undone_secrets` also adds it to a call that is displayed.
"""

_REPRS = frozenset({"argsrepr", "kwargsrepr"})
_MAX_LINE_CHARS = 200


def parameters_of(call: Mapping[str, Any]) -> list[str]:
    """Return the names of a call's positional arguments, as far as its sender knew them."""
    names = call.get(PARAMETERS)
    return list(map(str, names)) if isinstance(names, list) else []


def masked_parameters(parameters: Sequence[str], request: Mapping[str, Any]) -> Sequence[str]:
    """Return the names by which a call's positional arguments are masked. They are its task's, except in an undo."""
    return ("secret", *parameters[1:]) if SECRET_RESULT in request else parameters


def hidden_in(call: Mapping[str, Any]) -> list[str]:
    """Return the values of a call's secret arguments."""
    args = call.get("args")
    kwargs = [call.get("kwargs"), {STEP_SECRETS: call[STEP_SECRETS]}] if STEP_SECRETS in call else call.get("kwargs")
    return hidden_values(args if isinstance(args, list) else [], kwargs, parameters_of(call))


def hidden_in_message(message: str) -> list[str]:
    """Like `hidden_in`, for a call that has not been decoded."""
    return hidden_in(read_message(message)) if ENCODED in message or may_name_secret(message) else []


def hidden_in_task(effect: StoredEffect) -> list[str]:
    """Return the values of a stored task's secret arguments, signals and steps."""
    hidden = hidden_in_message(effect.message)
    for step in effect.steps.values():
        if step.value:
            hidden += hidden_in_step(step.name, step.value)
    for signal in effect.signals.values():
        hidden += hidden_in_signal(signal.name, signal.value)
    for undo in effect.undos:
        if undo.result:
            hidden += hidden_in_step(undo.name, undo.result)
    return hidden


def hidden_in_steps(workflow: Workflow, steps: Sequence[StoredStep]) -> list[str]:
    """Return the secrets that a workflow's steps have returned, or have received in signals."""
    returned = [hidden_in_step(step.name, step.value) for step in steps if step.value]
    received = [hidden_in_signal(one.name, one.value) for one in map(workflow.signal_of, steps) if one]
    return [secret for secrets in returned + received for secret in secrets]


def hidden_in_signal(name: object, value: str) -> list[str]:
    """Like `hidden_in_step`, for a signal's value, which is plain JSON."""
    return hidden_in_step(name, f'{{"args": [{value}]}}')


def hidden_in_step(name: object, stored: object) -> list[str]:
    """Return the secrets in a step's stored value. The step's name counts as the value's key."""
    if ENCODED not in (text := f"{name} {stored}") and not may_name_secret(text):
        return []
    fields = read_message(stored)
    if isinstance(secrets := fields.get(STEP_SECRETS), list):
        return [secret for secret in secrets if isinstance(secret, str)]
    return hidden_values([fields.get("args")], None, [str(name)])


def read_error(stored: object, hidden: Iterable[str]) -> tuple[str, str]:
    """Return the class name of a step's stored failure, and a line of its message without secrets."""
    error_class, message = whole_error(stored, hidden)
    return one_line(error_class), one_line(message)


def whole_error(stored: object, hidden: Iterable[str]) -> tuple[str, str]:
    """Like `read_error`, with the whole message."""
    try:
        error = json.loads(str(stored))
        message = ", ".join(str(redact_value(one)) for one in error["args"])
        return error["classes"][0].rpartition(".")[2], without_values(message, hidden)
    except (ValueError, TypeError, LookupError, AttributeError, RecursionError):
        return "(unreadable)", ""


def one_line(text: str) -> str:
    """Return text as one short line. It is redacted first, because a cut secret is not recognized."""
    line = " ".join(encodable(redact(text)).split())
    return line if len(line) <= _MAX_LINE_CHARS else line[: _MAX_LINE_CHARS - 1] + "…"


def name_mask(task: StoredEffect) -> Callable[[str], str]:
    """Return a function that shows a name of the task's steps or signals as one line, without its secret arguments."""
    secrets = hidden_in_message(task.message)
    return lambda name: one_line(without_values(name, secrets))


def leading_line(value: object, redacted_text: Callable[[Any], str]) -> str:
    """Return `one_line(redacted_text(value))`. Of a large value, only the start is redacted if that fills the line."""
    start, room = leading_part(value)
    if room <= 0:
        text = redacted_text(start).rstrip('"]}')
        line = one_line(text[: start_of_cut_secret(text, ())])
        if len(line) == _MAX_LINE_CHARS and line.endswith("…"):
            return line
    return one_line(redacted_text(value))


def json_text(value: object, indent: int | None = None) -> str:
    """Return an argument, result or progress value as JSON, for people."""
    return json.dumps(value, indent=indent, ensure_ascii=False, default=str)


def similar_names(name: str, names: Collection[str]) -> list[str]:
    """Return up to three task names that may have been meant. People often leave out a name's module."""
    if name in names:
        return []
    by_function = {one.rpartition(".")[2]: one for one in sorted(names)}
    function = name.rpartition(".")[2]
    if function in by_function:
        return sorted(one for one in names if one.rpartition(".")[2] == function)[:3]
    near_functions = [by_function[one] for one in get_close_matches(function, by_function, cutoff=0.8)]
    return near_functions or get_close_matches(name, names, cutoff=0.8)


def hides_arguments(effect: StoredEffect) -> bool:
    """Return whether a stored call has `argsrepr` or `kwargsrepr`."""
    return not read_message(effect.message).keys().isdisjoint(_REPRS)


def first_step_time(effect: StoredEffect) -> datetime | None:
    """Return when the earliest of a task's steps began, or None if it has none."""
    times = [step.began or step.at for step in effect.steps.values()]
    if not times:  # A wait that has failed is not kept as a step.
        times = [entry.at for entry in effect.history if entry.edge == SUSPEND.name]
    return min(filter(None, times), default=None)
