"""Refuse a deadline on a canvas. Celery would pass it to only some of the tasks, or drop it."""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.deadlines import given_deadline
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.signatures import MAPS, first_durable, walk
from outbox_core.tasks.internals import unproxied

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

_CANVASES = {"celery.chain": "a chain", "celery.group": "a group", "celery.chord": "a chord", "celery.chunks": "chunks"}


def refuse_canvas_deadlines(app: Any, signatures: Any) -> None:
    """Raise InvalidInputError if a canvas in these signatures has a durable task and the option `deadline`."""
    for signature in walk(signatures):
        refuse_canvas_deadline(app, signature, signature["options"])


def refuse_canvas_deadline(app: Any, signature: Any, options: Mapping[str, Any]) -> None:
    """Raise InvalidInputError if the options give a deadline to a canvas with a durable task."""
    if (reason := _refusal(signature, options)) and first_durable(app, signature) is not None:
        raise InvalidInputError(f"deadline: {reason}")


def refusing_deadline(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method that gives a canvas its options.

    Checking when the canvas is sent is too late, because Celery drops the options of one that it merges into another.
    """

    @wraps(original)
    def give_options(signature: Any, /, *args: Any, **options: Any) -> Any:
        returned = original(signature, *args, **options)
        if _refusal(signature, signature.options) and hasattr(app := unproxied(signature.app), "outbox"):
            refuse_canvas_deadline(app, signature, signature.options)
        return returned

    return give_options


def _refusal(signature: Any, options: Mapping[str, Any]) -> str:
    """Return why a deadline would be lost if the signature had a durable task, or ""."""
    name = signature.get("task")
    if name in _CANVASES and given_deadline(options) is not None:
        return (
            f"{_CANVASES[name]} cannot have one; set it on the signatures of single tasks, "
            "or on a task that runs the canvas with step.call"
        )
    if name in MAPS and given_deadline(signature["kwargs"]["task"].get("options") or {}) is not None:
        return "one item of map, starmap or chunks cannot have one; use a group"
    return ""
