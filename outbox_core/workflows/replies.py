"""`step.reply`: a step whose value is the answer to a signal. `tasks/signals/asking.py` reads it."""

from __future__ import annotations

from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING

from outbox_core.common.ids import as_id
from outbox_core.common.payload import require_json, to_json
from outbox_core.engine.workflows.steps import plain_message
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.signals.model import Signal
from outbox_core.tasks.task import outbox_of
from outbox_core.workflows.eager import EagerLog

if TYPE_CHECKING:
    from outbox_core.common.ids import Id
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.workflows.log import StepLog

_SHOWN_CHARS = 100


def reply_step(signal: Signal | Id) -> tuple[str, str]:
    """Return the name of the step that replies to a signal, and the signal's id."""
    signal_id = signal.id if isinstance(signal, Signal) else as_id(signal)
    if not isinstance(signal_id, str) or not signal_id:
        raise InvalidInputError(f"reply takes a signal that `receive` has returned, or its id; got {signal!r:.80}")
    is_shown = len(signal_id) <= _SHOWN_CHARS and signal_id.isprintable()
    return f"reply to {signal_id if is_shown else sha256(ascii(signal_id).encode()).hexdigest()}", signal_id


def reply(log: StepLog | EagerLog, step: StoredStep, signal_id: str, value: object, error: str | None) -> None:
    """Store a reply. It is JSON whatever the task's serializer, because the process that asks may lack the task."""
    if step.has_result:
        return
    what = f"step {step.label!r}: the reply"
    if error is not None and (value is not None or not isinstance(error, str)):
        raise log.gate.refuse(InvalidInputError(f"{what} must be either a value, or a text as `error`"))
    answer = value if error is None else error
    try:
        require_json(answer, what, outbox_of(log.task).runtime.limits.max_event_bytes)
    except InvalidInputError as refusal:
        log.gate.refuse(refusal)
        raise
    if not isinstance(log, EagerLog):
        text = plain_message(to_json(answer, what), headers=None if error is None else {"is_error": True})
        ended = replace(step, value=text, reply_to=signal_id if step.number == 1 else "")  # The first reply counts.
        log.before_work(shares_write=True)
        log.writer.require_room(ended)
        log.writer.record(ended)
