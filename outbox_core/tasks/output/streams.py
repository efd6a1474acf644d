"""Name the stream that a task writes to, and pass it on to the tasks that share it.

A stream's key is the effect id of its call and the time of that call, because a task id can be used again. The tasks of
`step.call` and a replacement carry the key in their trace context.
"""

from __future__ import annotations

from contextlib import nullcontext
from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.common.ids import join_key, split_key
from outbox_core.engine.model.causes import current_cause
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.run.running import assigned

if TYPE_CHECKING:
    from contextlib import AbstractContextManager
    from datetime import datetime

    from outbox_core.engine.model.effect import Effect
    from outbox_core.engine.model.stored import StoredEffect

STREAM = "outbox_output"
"""The trace entry with the key of the stream that a call writes to, unless that is a new one of its own."""


def stream_of(effect: Effect) -> str:
    """Return the key of the stream that a running task writes to."""
    return effect.trace.get(STREAM) or _new_key(effect.effect_id, effect.first_created_at or effect.created_at)


def stored_stream_of(task: StoredEffect) -> str:
    """Like `stream_of`, for a task in any state. An erased task has no stream, so this returns ""."""
    if task.is_erased:
        return ""
    return task.trace_entry(STREAM) or _new_key(task.effect_id, task.first_created_at or task.created_at or EPOCH)


def _new_key(effect_id: str, called_at: datetime) -> str:
    return join_key(effect_id, str((called_at - EPOCH) // timedelta(milliseconds=1)))


def owner_of(key: str) -> str:
    """Return the effect id of the call that a stream belongs to."""
    return join_key(*split_key(key)[:-1])


def is_shared(effect: Effect) -> bool:
    """Return whether a task writes to the stream of another call."""
    return STREAM in effect.trace and owner_of(effect.trace[STREAM]) != effect.effect_id


def sharing_stream(effect: Effect, *, when: bool = True) -> AbstractContextManager[object]:
    """Let the calls that are made in the block write to this task's stream."""
    return assigned(current_cause, {**current_cause.get(), STREAM: stream_of(effect)}) if when else nullcontext()
