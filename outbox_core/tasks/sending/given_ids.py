"""Tell the task ids that an application has given from those that were generated for a call.

Only a given id can have been revoked before its call is made, so no other call needs a read of the revocations.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import replace
from functools import wraps
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import RANDOM_UUID
from outbox_core.engine.run.running import assigned
from outbox_core.tasks.canvas.signatures import walk

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.model.effect import NewTask

generating_ids: ContextVar[bool] = ContextVar("outbox_generating_ids", default=False)
"""Whether the UUIDs in the option `task_id` have only just been generated, as a canvas does for its tasks."""


def noting_new_ids(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the method that sends a canvas, so that it sets `generating_ids` unless one of its parts has an id."""

    @wraps(original)
    def apply(signature: Any, /, *args: Any, **options: Any) -> Any:
        has_ids = options.get("task_id") or any(part.get("options", {}).get("task_id") for part in walk(signature))
        with assigned(generating_ids, generating_ids.get() or not has_ids):
            return original(signature, *args, **options)

    return apply


def with_given_id(call: NewTask) -> NewTask:
    """Mark a call that has the option `task_id`, unless that id is new."""
    is_new = generating_ids.get() and RANDOM_UUID.fullmatch(call.task_id)
    return call if is_new else replace(call, has_given_id=True)
