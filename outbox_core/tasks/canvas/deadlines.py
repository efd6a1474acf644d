"""Refuse a deadline on a chain, group or chord. Celery would pass it to only some of the tasks, or drop it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.deadlines import given_deadline
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.signatures import first_durable, walk

if TYPE_CHECKING:
    from collections.abc import Mapping

_CANVASES = ("chain", "group", "chord")


def refuse_canvas_deadlines(app: Any, signatures: Any) -> None:
    """Raise InvalidInputError if a canvas in these signatures has a durable task and the option `deadline`."""
    for signature in walk(signatures):
        refuse_canvas_deadline(app, signature, signature["options"])


def refuse_canvas_deadline(app: Any, signature: Any, options: Mapping[str, Any]) -> None:
    """Raise InvalidInputError if the options give a deadline to a canvas with a durable task."""
    kind = signature.get("subtask_type")
    if kind in _CANVASES and given_deadline(options) is not None and first_durable(app, signature) is not None:
        raise InvalidInputError(
            f"deadline: a {kind} cannot have one; set it on the signatures of its tasks, "
            f"or on a task that runs the {kind} with step.call"
        )
