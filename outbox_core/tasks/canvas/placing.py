"""Work out a new call's or chord's place in its workflow."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_event_id
from outbox_core.engine.workflows.chord_writes import ChordStarted
from outbox_core.engine.workflows.chords import END, task_ids
from outbox_core.engine.workflows.places import NEAREST, Place, root_key, stored_place
from outbox_core.tasks.canvas.plans import follow_ons, id_in, listed, membership, options_of, unfold
from outbox_core.tasks.canvas.signatures import task_of
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.task import calling_task, is_durable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.tasks.canvas.plans import Signature

_RELATING = ("root_id", "parent_id", "group_id", "chain", "link", "link_error", "replaced_task_nesting")


def place_of_call(app: Any, name: str, options: Mapping[str, Any]) -> Place | None:
    """Return the place of a call, or None if it is in no canvas and no task made it."""
    if name == END or not any(map(options.get, _RELATING)):
        return None
    return _place(app, options, follow_ons(options))


def place_of_message(app: Any, name: str, options: Mapping[str, Any]) -> Place:
    """Return the place of the call that publishes an ordinary task."""
    task_id = id_in(options)
    return _place(app, options, follow_ons(options))._replace(publishes=[task_id, name])


def place_of_chord(app: Any, chord_id: str, body: Signature) -> Place:
    """Return the place of a chord. It is in the group that its body is a member of."""
    task = calling_task(app)
    caller = {"root_id": task.request.root_id or task.request.id, "parent_id": task.request.id} if task else {}
    if task and task.name == END:
        caller = {"root_id": options_of(body).get("root_id")}
    place = _place(app, {**options_of(body), **caller}, [body])
    group, position = membership(body, but=chord_id)
    group = "" if group == place.after else _valid(group)
    return place._replace(group=group, position=position, later=[chord_id, *place.later])


def without_members_places(calls: Sequence[NewTask]) -> list[NewTask]:
    """Drop the places of the calls that a new chord lists itself, to keep its transaction small."""
    chords = [call.chord_write for call in calls if isinstance(call.chord_write, ChordStarted)]
    members = {task_id for chord in chords for task_id in task_ids(chord.shape)}
    return [
        replace(call, place=None) if call.task_id in members and call.place and not call.place.later else call
        for call in calls
    ]


def _place(app: Any, options: Mapping[str, Any], later: list[Signature]) -> Place:
    attempt = current_attempt.get()
    parent, after, continues = _origin(app, options)
    group, position = membership({"options": options}, but=after)
    on_error = _is_failing()
    if on_error and not options.get("chord"):  # Celery calls error links as a group.
        group = ""
    signatures = unfold(later)
    if continues:
        last = listed(options.get("chain"))[:1]
        signatures = iter([*islice(signatures, NEAREST), *islice(unfold(last), NEAREST)])
    by_id = {id_in(options_of(signature)): signature for signature in signatures}
    by_id = {task_id: signature for task_id, signature in by_id.items() if is_event_id(task_id)}
    # What the end of a chord calls may not have the root of its members.
    via_chord = [root_key(after)] if attempt and attempt.task.name == END else []
    return Place(
        root=_valid(id_in(options, "root_id")),
        parent=_valid(parent),
        after=_valid(after),
        group=_valid(group),
        position=position,
        on_error=on_error,
        ordinary=[task_id for task_id, signature in by_id.items() if _is_ordinary(app, signature)],
        later=[*via_chord, *by_id],
    )


def _origin(app: Any, options: Mapping[str, Any]) -> tuple[str, str, bool]:
    """Return the caller, the predecessor, and whether an earlier document lists the ids of the later steps."""
    parent = id_in(options, "parent_id")
    attempt = current_attempt.get()
    if attempt is None:
        task = calling_task(app)
        if task and task.request.chain is not None and task.request.chain is options.get("chain"):
            return "", task.request.id, True
    elif attempt.is_replacing:
        replaced = stored_place(attempt.run.call.place) or Place()
        return replaced.parent, replaced.after, False
    elif attempt.task.name == END:
        return "", attempt.task.request.args[0], True
    elif attempt.is_ending:
        return "", attempt.run.effect.task_id, bool(attempt.task.request.chain)
    return parent, "", False


def _is_failing() -> bool:
    attempt = current_attempt.get()
    if attempt is None:
        return False
    return not attempt.task.request.args[1] if attempt.task.name == END else attempt.raised is not None


def _valid(task_id: str) -> str:
    return task_id if is_event_id(task_id) else ""


def _is_ordinary(app: Any, signature: Signature) -> bool:
    if signature.get("subtask_type") or str(signature.get("task", "celery.")).startswith("celery."):
        return False
    task = task_of(app, signature)
    return task is not None and not is_durable(task)
