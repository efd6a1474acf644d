"""The signals that wait outside their recipient's document, and the calls in which they wait.

A task's document has a *window* of its unread signals. Every other signal is a call of `DELIVER` or `SIGNAL_ENTITY`
under an ordering key of its recipient. These calls are the recipient's *line*. A transaction only inserts one, and a
direct sender joins the line if that is not empty or the window is full. Only the holder of the key runs, and it moves
a page of the line into the window; see `running/moving_signals.py`.

An entity has one line for all its calls, so that signals to its signature and to its id keep their order. A call's
own line has only the signals that were sent before it was known to be an entity's, and so goes first.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, NamedTuple

from outbox_core.common.ids import TASKS, join_key
from outbox_core.common.tags import TRACED_TAGS
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.effect import NewTask
from outbox_core.engine.model.flow import OrderingKey
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.engine.workflows.steps import DELIVER, SIGNAL_ENTITY, Signal, plain_message

if TYPE_CHECKING:
    from collections.abc import Container

    from outbox_core.engine.model.stored import StoredEffect
    from outbox_core.engine.workflows.steps import Workflow

MAX_UNREAD = 100_000
MAX_UNREAD_BYTES = 256 * 1024 * 1024
"""Beyond these, in its window and its line together, a recipient takes only signals from transactions."""

LINES = join_key(TASKS, "signal:")
"""The beginning of each line's ordering key."""

ENTITY_LINES = f"{LINES}entity:"

_SENDING = timedelta(seconds=1)
"""A position is a time in microseconds. It is allocated a moment before its signal is stored."""


class Amount(NamedTuple):
    """A number of signals, and the bytes of their values."""

    signals: int = 0
    size: int = 0

    def minus(self, other: Amount) -> Amount:
        """Return what is left of this amount without the other."""
        return Amount(self.signals - other.signals, self.size - other.size)


@dataclass(frozen=True, slots=True)
class WaitingSignal:
    """A signal in a line."""

    effect_id: str
    signal: Signal
    task_id: str = ""
    """Its recipient, or "" if it was sent to a signature."""
    left_by: str = ""
    """The entity's call that has ended without reading it, if any."""
    is_for_new_call: bool = False
    """Whether its sender has seen that the entity had no call."""
    was_retried: bool = False
    """Whether it has failed, and an operator has sent it again."""
    awaits_relay: datetime | None = None
    """When it was stored, if earlier signals may still wait in PostgreSQL."""
    counted_bytes: int | None = None
    """What it has added to the tally of its line, if anything."""


def read_delivery(effect_id: str, bot_id: str, message: str, created_at: datetime | None) -> WaitingSignal:
    """Return the signal in a call of `DELIVER` or `SIGNAL_ENTITY`. Raises ValueError if the call is damaged."""
    fields = read_message(message)
    sent_at = fields.get("sent_at")
    at = datetime.fromisoformat(sent_at) if isinstance(sent_at, str) else created_at
    is_question = bool(fields.get("is_question"))
    sender = str(fields.get("signal_sender", ""))
    match fields.get("args"):
        case [str(task_id), str(signal_id), str(name), str(value)] if bot_id == DELIVER:
            return WaitingSignal(effect_id, Signal(signal_id, name, value, at, is_question, sender=sender), task_id)
        case [_, str(signal_id), str(name), [value, list(calls)]] if bot_id == SIGNAL_ENTITY:
            text = json.dumps(value, ensure_ascii=False)
            signal = Signal(signal_id, name, text, at, is_question, json.dumps(calls), sender)
            left_by = str(fields.get("left_by", ""))
            return WaitingSignal(effect_id, signal, left_by=left_by, is_for_new_call="is_for_new_call" in fields)
    raise ValueError("the call has no signal")


def line_of_task(task_id: str) -> str:
    """Return the ordering key of the signals to a task that is not an entity, or is not stored yet."""
    return join_key(TASKS, delivery_prefix(task_id))


def line_of_entity(unique_key: str) -> str:
    """Return the ordering key of an entity's signals."""
    return ENTITY_LINES + unique_key


def delivery_prefix(task_id: str, signal_id: str = "") -> str:
    """Return how the ids begin of the calls that hold the signals to a task's id, and those that it has left unread."""
    return f"signal:{_digest(task_id)}:{_digest(signal_id) if signal_id else ''}"


def delivery_call(tenant_id: str, task_id: str, queue: str, signal: Signal, line: str = "") -> NewTask:
    """Return the call of `DELIVER` for a signal. A repeated signal gets the same id."""
    return NewTask(
        tenant_id=tenant_id,
        task_id=delivery_prefix(task_id, signal.signal_id),
        bot_id=DELIVER,
        message=plain_message(task_id, signal.signal_id, signal.name, signal.value, headers=_headers(signal)),
        queue=StoredQueue.parse(queue).name,
        key=OrderingKey(line or line_of_task(task_id), blocks=False),
        waiting_signal=signal,
    )


def entity_delivery(call: NewTask, unique_key: str, signal: Signal, delivery_id: str, **headers: object) -> NewTask:
    """Return the call of `SIGNAL_ENTITY` for a signal to a signature. Operators do not see its last argument."""
    hidden = [json.loads(signal.value), json.loads(signal.call)]
    return NewTask(
        tenant_id=call.tenant_id,
        task_id=delivery_id,
        bot_id=SIGNAL_ENTITY,
        message=plain_message(call.bot_id, signal.signal_id, signal.name, hidden, headers=_headers(signal, **headers)),
        queue=StoredQueue.parse(call.queue).name,
        default_queue=call.default_queue,
        key=OrderingKey(line_of_entity(unique_key), blocks=False),
        trace=call.trace,
        waiting_signal=signal,
    )


def relayed_delivery(call: NewTask) -> NewTask:
    """Return a relayed call. If it holds a signal, that counts from the time of its row."""
    if call.bot_id not in {DELIVER, SIGNAL_ENTITY} or call.called_at is None:
        return call
    message = json.dumps({"sent_at": call.called_at.isoformat(), **json.loads(call.message)})
    try:
        return replace(call, message=message, waiting_signal=read_delivery("", call.bot_id, message, None).signal)
    except ValueError:  # It fails when it is its turn.
        return call


def left_signals(task: StoredEffect, workflow: Workflow, seen: Container[int], before: int) -> dict[int, NewTask]:
    """Return the calls for the signals to its signature that an entity's call leaves unread, by their positions.

    They go to the front of the line, which is `before` a position, and so start the next call. They are failed calls if
    this call was cancelled. So are those that it has `seen`, if it has read none, because the next call would do the
    same. Their ids do not depend on that, so whoever stores one first decides.
    """
    unread = {at: signal for at, signal in workflow.unread_by_position().items() if signal.call}
    like = NewTask(
        tenant_id=task.tenant_id,
        task_id=task.task_id,
        bot_id=task.name,
        message="",
        queue=task.queue.name,
        default_queue=task.default_queue,
        trace={TRACED_TAGS: tags} if (tags := task.trace_entry(TRACED_TAGS)) else {},
    )
    calls = {}
    # Failed calls are placed by time, so that a retry does not mix them with those that other calls have left.
    sent_at = min((signal.at for signal in unread.values() if signal.at), default=None)
    by_time = int((sent_at - _SENDING).timestamp() * 1_000_000) if sent_at else 0
    for offset, (at, signal) in enumerate(unread.items(), -len(unread)):
        delivery_id = f"{delivery_prefix(task.task_id, signal.signal_id)}:{_digest(f'{workflow.replacement}|{at}')[:8]}"
        call = entity_delivery(like, task.unique_key, signal, delivery_id, left_by=task.task_id)
        error = ""
        if task.was_cancelled:
            error = unread_error(task.task_id, signal, "was cancelled before it had finished with")
        elif at in seen and not workflow.has_read_signal:
            error = unread_error(task.task_id, signal, "has ended without reading any signal, such as")
        position = offset + (min(before or by_time, by_time) if error else min(before, 0))
        calls[at] = replace(call, kept_position=position, error=error, waiting_signal=None)
    return calls


def unread_error(task_id: str, signal: Signal, what: str) -> str:
    """Return the error of a failed call that keeps a signal."""
    return f"task {task_id} {what} the signal {signal.name!r}; retry this call to send the signal again"


def _headers(signal: Signal, **others: object) -> dict[str, object]:
    """A fifth argument would unmask the value."""
    sent_at = signal.at and signal.at.isoformat()
    headers = {"sent_at": sent_at, "is_question": signal.is_question, "signal_sender": signal.sender, **others}
    return {name: value for name, value in headers.items() if value}


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:32]
