"""Refuse what a canvas cannot have: a deadline, an undo, or a chord that is too wide for MongoDB's cache.

Celery would pass a deadline or an undo to only some of the tasks, or drop it.

A chord's start and its end each write a document for every member in one transaction. MongoDB rarely refuses such a
transaction. It usually slows all writes until the transaction has timed out.
"""

from __future__ import annotations

import math
from collections.abc import Sized
from functools import wraps
from typing import TYPE_CHECKING, Any

from outbox_core.engine.model.deadlines import given_deadline
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.engine.workflows.chords import task_ids
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.canvas.plans import inside, unfold
from outbox_core.tasks.canvas.signatures import MAPS, first_durable, walk
from outbox_core.tasks.internals import unproxied
from outbox_core.tasks.sending.undos import IN_CANVAS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.tasks.canvas.plans import Signature

_CANVASES = {"celery.chain": "a chain", "celery.group": "a group", "celery.chord": "a chord", "celery.chunks": "chunks"}

MAX_MEMBERS = 100_000
MEMBERS_IN_SMALLEST_CACHE = 15_000
_SMALLEST_CACHE_BYTES = 256 * 2**20
_KEYED_WEIGHT = 3
"""A member with a key counts this many times, because its call cannot wait in `outbox.store_calls`."""


def refuse_canvas_deadlines(app: Any, signatures: Any) -> None:
    """Raise InvalidInputError if these signatures have a canvas with a durable task, and a deadline or an undo."""
    for signature in walk(signatures):
        refuse_canvas_deadline(app, signature, signature["options"])


def refuse_canvas_deadline(app: Any, signature: Any, options: Mapping[str, Any]) -> None:
    """Raise InvalidInputError if the options give a deadline or an undo to a canvas with a durable task."""
    if (reason := _refusal(signature, options)) and first_durable(app, signature) is not None:
        raise InvalidInputError(reason)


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
    """Return why a deadline or an undo would be lost if the signature had a durable task, or ""."""
    name = signature.get("task")
    of_canvas = options if name in _CANVASES else {}
    of_item = (signature["kwargs"]["task"].get("options") or {}) if name in MAPS else {}
    if given_deadline(of_canvas) is not None:
        return (
            f"deadline: {_CANVASES[name]} cannot have one; set it on the signatures of single tasks, "
            "or on a task that runs the canvas with step.call"
        )
    if given_deadline(of_item) is not None:
        return "deadline: one item of map, starmap or chunks cannot have one; use a group"
    return f"undo: {IN_CANVAS}" if of_canvas.get("undo") is not None or of_item.get("undo") is not None else ""


def require_headers_fit(app: Any, signature: Signature, *, is_awaited: bool = False) -> None:
    """Check each chord of a canvas before any call is built, including those that start later.

    A canvas that `is_awaited`, as by `step.call`, becomes the header of a chord itself.
    """
    if is_awaited:
        _require_fit(app, _width(signature), keyed=0)
    for part in unfold([signature]):
        _require_fit(app, sum(map(_width, inside(part, "header"))), keyed=0)
        if part.get("subtask_type") == "chain":  # Celery makes a chord of a group that a task follows.
            _require_fit(app, max(map(_width, inside(part, "tasks")[:-1]), default=0), keyed=0)


def _width(signature: Signature) -> int:
    """Return how many members a signature adds to a chord's header: the tasks with which it ends."""
    if signature.get("task") == "celery.chunks":
        items, size = signature["kwargs"]["it"], signature["kwargs"]["n"]
        return math.ceil(len(items) / size) if isinstance(items, Sized) and size else 1
    parts = inside(signature, "tasks", "body")
    if signature.get("subtask_type") == "group":
        return sum(map(_width, parts))
    return _width(parts[-1]) if parts else 1


def require_calls_fit(app: Any, calls: Sequence[NewTask]) -> None:
    """Check the chords that these calls start together."""
    chords = [call.chord_write for call in calls if isinstance(call.chord_write, ChordStarted)]
    member_ids = [task_id for chord in chords for task_id in task_ids(chord.shape)]
    keyed = [call for call in calls if call.members and (call.key or call.unique)]
    _require_fit(app, len(member_ids), len(keyed))


def _require_fit(app: Any, members: int, keyed: int) -> None:
    weight = members + (_KEYED_WEIGHT - 1) * keyed
    if weight <= MEMBERS_IN_SMALLEST_CACHE:
        return
    advice = "let each member take a list of items"
    if members > MAX_MEMBERS:
        raise InvalidInputError(f"the chord has {members:,} members, above the limit of {MAX_MEMBERS:,}; {advice}")
    cache_bytes = app.outbox.store.maintenance.cache_bytes()
    if cache_bytes is None:
        return
    limit = MEMBERS_IN_SMALLEST_CACHE * cache_bytes // _SMALLEST_CACHE_BYTES
    if weight > limit:
        counted = f", of which {keyed:,} have a key and count {_KEYED_WEIGHT} times" if keyed else ""
        raise InvalidInputError(
            f"the chord has {members:,} members{counted}, above the limit of {limit:,} for MongoDB's cache of "
            f"{cache_bytes / 2**30:.2f} GB; enlarge the cache, or {advice}"
        )
