"""Check the signature of an undo, and encode the one that a call gets from `apply_async(undo=...)`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery.canvas import Signature, signature

from outbox_core.engine.model.deadlines import deadline_of
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.signatures import (
    SOLE_MEMBER,
    WITHIN_KEYS,
    first_durable,
    held_keys,
    refuse_held_limit,
    task_of,
)
from outbox_core.tasks.values.encoding import encode_value

if TYPE_CHECKING:
    from collections.abc import Mapping

IN_CANVAS = "a canvas, its tasks and links cannot have one; give it to a task that runs them with step.call"
_NO_RESULT = "must take the step's result as its first argument, or use .si()"


def require_undo(app: Any, undo: Any, what: str) -> None:
    """Raise InvalidInputError unless this is the signature of one durable task, which can take a step's result."""
    if not isinstance(undo, Signature) or undo.subtask_type or first_durable(app, undo) is None:
        raise InvalidInputError(f"{what} takes the signature of one durable task, such as task.s(), not {undo!r:.80}")
    deadline_of(undo.options)
    if option := next((name for name in ("task_id", "tenant") if name in undo.options), ""):
        raise InvalidInputError(f"{what}: the signature cannot have the option {option}")
    task = task_of(app, undo)
    called = undo.clone((None,))
    try:
        if task is not None and task.typing and hasattr(task, "__header__"):
            task.__header__(*called.args, **called.kwargs)
    except TypeError as error:
        problem = "does not take these arguments" if undo.immutable else _NO_RESULT
        raise InvalidInputError(f"{what}: task {task.name} {problem}; {error}") from None


def _callers_undo(app: Any, given: Any) -> Any:
    """Return the signature in the option `undo`. It has no step, so it gets no result. Raises InvalidInputError."""
    undo = given
    if isinstance(given, dict) and isinstance(given.get("task"), str):  # A stored signature's option is a plain dict.
        undo = signature(given, app=app).clone().set(immutable=True)
    require_undo(app, undo, "undo")
    return undo


def encoded_undo(task: Any, options: Mapping[str, Any], *, is_unique: bool) -> str:
    """Return the undo in a call's options, as it is stored. Raises InvalidInputError."""
    undo = _callers_undo(task.app, options["undo"])
    if is_unique or task.outbox_flow.batch:
        raise InvalidInputError("undo: a unique, debounced or batched call shares its run, so it cannot have one")
    if options.get("retries") or options.get("replaced_task_nesting"):
        raise InvalidInputError("undo: a retry or a replacement keeps the undos of its task; use self.step.add_undo")
    is_called_alone = bool(options.get("chord")) and options["chord"]["options"].get(SOLE_MEMBER)
    if options.get("chain") or (options.get("group_id") and not is_called_alone):
        raise InvalidInputError(f"undo: {IN_CANVAS}")
    keys = held_keys(options)
    lasting = task.outbox_flow.lasting
    refuse_held_limit(task.app, undo, [*keys, lasting.key] if lasting else keys)
    if keys:
        undo.set(**{WITHIN_KEYS: keys})
    return encode_value(task.app, task.serializer, "undo", undo)
