"""Read one of a task's values in full, without secrets. Lists and summaries show only a line of it."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from outbox_core.common.redaction import redact
from outbox_core.engine.model.chunks import is_large, joined, listed_chunks
from outbox_core.errors import EffectNotFoundError, InvalidInputError
from outbox_core.operations.explain.steps import find_step, signal_value, step_value, waiting_signals
from outbox_core.operations.schedules.reading import find_schedule
from outbox_core.operations.tasks.detail import argument_texts, result_text
from outbox_core.operations.tasks.latest_steps import secrets_of
from outbox_core.operations.tasks.lookup import with_all_steps, with_arguments
from outbox_core.operations.tasks.model import error_text, message_arguments_text
from outbox_core.operations.tasks.progress import whole_progress
from outbox_core.tasks.display import hides_arguments, json_text, one_line, whole_error
from outbox_core.tasks.parameters import KnownParameters
from outbox_core.tasks.periodic.firing import stored_call
from outbox_core.tasks.periodic.stored import StoredSchedule

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.model.stored_entries import SignalEntry, StepEntry
    from outbox_core.engine.store.store import Store, Tenant
    from outbox_core.engine.workflows.steps import Signal

PARTS = ("arguments", "result", "progress", "step", "error", "signal", "reply")
_MAX_INDENTED_CHARS = 100_000


def whole_value(store: Store, task: StoredEffect, part: str, name: str) -> str:
    """Return one of the PARTS. `name` is the label of a step, or the id of a signal.

    Raises EffectNotFoundError if the task has no such value, or hides it.
    """
    if part not in PARTS:
        raise InvalidInputError(f"part: {part!r:.40} must be one of {', '.join(PARTS)}")
    tenant = store.tenant(task.tenant_id)
    (task,) = with_arguments(store, [task])
    if is_large(task.message):
        task = task.with_message(_with_chunks(tenant, task.message))
    secrets = secrets_of(store, task)
    text = ""
    if part == "arguments":
        arguments, indented = argument_texts(task)
        text = indented or arguments
    elif part == "progress":
        text = whole_progress(store, [task]).get(task.effect_id, "")
    elif part == "error":
        step = _step(with_all_steps(store, task), name)
        text = (
            ": ".join(whole_error(step.error, secrets))
            if step and step.has_error
            else error_text(task, task.last_error)
        )
    elif not hides_arguments(task):
        text = _indented(redact(_data(tenant, with_all_steps(store, task), part, name, secrets)))
    if not text:
        raise EffectNotFoundError(f"the task {task.task_id!r} has no such value now")
    return text


def schedule_arguments(store: Store, schedule_id: str) -> str:
    """Return the arguments of a schedule's calls. Raises ScheduleNotFoundError or InvalidInputError."""
    call = stored_call(StoredSchedule.of(find_schedule(store, schedule_id, None)).definition)
    return message_arguments_text(store.part(KnownParameters).in_message(call.bot_id, call.message))


def _data(tenant: Tenant, task: StoredEffect, part: str, name: str, secrets: Sequence[str]) -> str:
    """Return a value that `argsrepr` would hide."""
    if part == "result":
        return result_text(task, secrets)
    if part == "signal":
        signals: list[SignalEntry | Signal] = [*task.signals.values(), *waiting_signals(tenant, task)[0]]
        signal = next((one for one in signals if one_line(one.signal_id) == name), None)
        return signal_value(signal.value, signal.name, secrets) if signal else ""
    if part == "reply":
        step = next((one for one in task.steps.values() if one.reply_to and one_line(one.reply_to) == name), None)
    else:
        step = _step(task, name)
    if step is None:
        return ""
    asked = {signal.signal_id: signal.name for signal in task.signals.values()}
    if is_large(step.value):
        step = step.with_value(_with_chunks(tenant, step.value))
    return step_value(step, asked.get(step.reply_to, step.name), task.signals, secrets)


def _step(task: StoredEffect, label: str) -> StepEntry | None:
    return find_step(task, (*task.steps.values(), *task.set_aside_steps), label)


def _with_chunks(tenant: Tenant, text: str) -> str:
    """Return the text that an outline stands for, or the outline if it is damaged or a chunk has expired."""
    try:
        outline = json.loads(text)
        return json.dumps(joined(outline, tenant.effects.chunks(listed_chunks(outline)), json.loads))
    except (LookupError, TypeError, ValueError, RecursionError):
        return text


def _indented(text: str) -> str:
    try:
        return json_text(json.loads(text), indent=2) if len(text) <= _MAX_INDENTED_CHARS else text
    except (ValueError, RecursionError):
        return text
