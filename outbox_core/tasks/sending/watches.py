"""Make the result of a dropped call raise, instead of returning that of another call with the same id.

A result backend knows only ids, so the sender's result object remembers which call it stands for. Usually the write
shows whether that call was dropped. Otherwise `confirming.py` finds that out when the result is read.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from outbox_core.errors import InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Collection

    from outbox_core.engine.model.effect import NewTask

_results: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""The watched results, by the `result_number` of their calls."""


@dataclass(slots=True)
class Watch:
    """What a result knows about its call, whose id may be in use. It is the result's attribute `outbox_watch`."""

    call: NewTask | None = None
    """The call, while it is not known whether it was dropped. That of a later task of a canvas has no message."""
    later: Any = None
    """The signature of such a later task."""
    roots: Collection[str] = ()
    """The ids that the later task can have as its `root_id`."""
    waits_until: float | None = None
    """When the caller's current wait for the later task's result ends, on the monotonic clock."""
    is_duplicate: bool = False
    """Whether the write has found the id in use."""
    error: str = ""
    """Why the call was dropped, unless it only repeated the stored one."""


_UNWATCHED = Watch()


def watch_of(result: Any) -> Watch:
    """Return what a result knows about its call."""
    return getattr(result, "outbox_watch", _UNWATCHED)


def watch(result: Any, call: NewTask, *, compares: bool = True) -> None:
    """Tie a result to a call that is about to be stored. Without `compares`, only `note_written` can make it raise."""
    result.outbox_watch = Watch(call if compares else None)
    _results[call.result_number] = result


def note_written(call: NewTask, *, is_duplicate: bool, error: str = "") -> None:
    """Tell a call's result what the write has done with the call."""
    if (result := _results.get(call.result_number)) is not None:
        mark_result(result, is_duplicate=is_duplicate, error=error)


def mark_result(result: Any, *, is_duplicate: bool, error: str) -> None:
    """Record in a result whether its id was in use. With an `error`, it has failed."""
    result.outbox_watch = Watch(is_duplicate=is_duplicate, error=error)
    if error:
        result.outbox_set_state(failure_of(result))


def dropped_error(call: NewTask) -> str:
    """Return the error of a call that was dropped, because one with other arguments has its id."""
    return (
        f"task {call.bot_id} was not run, because a call with other arguments has the task_id {call.task_id}; "
        "give each call its own id"
    )


def failure_of(result: Any) -> dict[str, Any]:
    """Return the state of a result whose call was dropped."""
    error = InvalidInputError(watch_of(result).error)
    return {"task_id": result.id, "status": "FAILURE", "result": error, "traceback": None}
