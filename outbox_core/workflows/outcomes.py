"""The value of `step.call(propagate=False)`, in which each task that has failed is represented by its error.

The stored value has None in those places, which is what an undo and an operator see. The errors are stored beside it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from outbox_core.tasks.canvas.parts import encoded_cause, results_of
from outbox_core.tasks.values.encoding import OWN_TYPES, TYPED, decode_with_notes, encode_call_result, from_plain
from outbox_core.tasks.values.errors import decode_error, decode_errors
from outbox_core.workflows.calls import flattened, is_group_call

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.model.chunks import Encoded
    from outbox_core.engine.workflows.chord_writes import Shape
    from outbox_core.engine.workflows.chords import Chord
    from outbox_core.engine.workflows.steps import StoredStep


def encode_outcomes(app: Any, serializer: str, step: StoredStep, chord: Chord | None, tenant_id: str) -> Encoded:
    """Encode the results and errors of a call whose tasks have all ended. Raises InvalidInputError.

    A call without a group needs no `chord`, which may have expired or been erased long before the call's `get`.
    """
    if chord is None:
        return encode_call_result(app, serializer, step, None, tenant_id, errors=[[[0], step.error]])
    is_group = is_group_call(app, chord)
    results = results_of(app, chord)
    shape = [chord.shape] if is_group else chord.shape[:1]
    parts = ((path, chord.parts[task_id]) for path, task_id in _paths(shape))
    errors = [[path, encoded_cause(app, serializer, part)] for path, part in parts if not part.succeeded]
    # An operator may have retried its tasks since a `get` has raised the error, which later runs must raise too.
    notes: dict[str, Any] = {"errors": errors} | ({"raised": step.error} if step.started_id else {})
    return encode_call_result(app, serializer, step, results if is_group else results[0], tenant_id, **notes)


def decode_result(app: Any, serializer: str, text: str, *, propagate: bool = False) -> tuple[Any, dict[str, Any]]:
    """Return a step's value, with any errors of its called tasks in their places, and the notes of its result type."""
    value, notes = decode_with_notes(app, serializer, text)
    if propagate and notes.get("raised"):
        raise decode_error(app, serializer, notes["raised"])
    if not notes.get("errors"):
        return from_plain(value, notes.get(OWN_TYPES, {})), notes.get(TYPED, {})
    if propagate:
        raise decode_error(app, serializer, notes["errors"][0][1])
    results = [value]
    paths, texts = zip(*notes["errors"], strict=True)
    for (*outer, last), error in zip(paths, decode_errors(app, serializer, texts), strict=True):
        inner = results
        for index in outer:
            inner = inner[index]
        inner[last] = error
    return results[0], {}


def eager_result(signature: Any) -> Any:
    """Run a signature in place, and return its result."""
    return signature.clone().apply(throw=True).get(disable_sync_subtasks=False)


def eager_outcomes(signature: Any) -> Any:
    """Like `eager_result`, but return the error of the signature, or of each member of a group."""
    flat = flattened(signature)
    if flat.subtask_type == "group":
        return list(map(eager_outcomes, flat.tasks))
    try:
        return eager_result(flat)
    except Exception as error:  # noqa: BLE001 - the task's own error
        return error


def _paths(shape: Shape) -> Iterator[tuple[list[int], str]]:
    """Yield the indexes that lead to each member, and its id."""
    for index, item in enumerate(shape):
        if isinstance(item, str):
            yield [index], item
        else:
            yield from (([index, *path], task_id) for path, task_id in _paths(item))
