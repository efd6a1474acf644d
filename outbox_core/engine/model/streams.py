"""The key of a call's output stream: its effect id and the time of the call, because a task id can be used again."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import join_key
from outbox_core.engine.model.order import EPOCH
from outbox_core.engine.model.stored import StoredEffect

if TYPE_CHECKING:
    from collections.abc import Mapping
    from datetime import datetime

STREAM = "outbox_output"
"""The trace entry with the key of the stream that a call writes to, unless that is a new one of its own."""

REPEATS = "outbox_repeats"
"""The trace entry of a task whose steps an operator has removed, and of the new tasks of a repeated `step.call`."""

STREAM_FIELDS = ("erased", "created_at", "first_created_at", f"trace.{STREAM}")
"""The fields that `stored_stream_of` reads."""


def new_stream(effect_id: str, called_at: datetime) -> str:
    """Return the key of a call's own stream."""
    return join_key(effect_id, str((called_at - EPOCH) // timedelta(milliseconds=1)))


def stored_stream_of(task: StoredEffect) -> str:
    """Return the key of the stream that a task writes to. An erased task has no stream, so this returns ""."""
    if task.is_erased:
        return ""
    return task.trace_entry(STREAM) or new_stream(task.effect_id, task.first_created_at or task.created_at or EPOCH)


def continued_stream(replaced: Mapping[str, Any], successor: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields with which the task that takes over an id keeps its stream, even after an ordinary task."""
    key = stored_stream_of(StoredEffect(replaced))
    return {"trace": {STREAM: key, **successor["trace"]}} if key else {}
