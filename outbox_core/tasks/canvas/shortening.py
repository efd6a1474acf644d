"""Remove the later tasks of a long canvas from a task or chord that has succeeded.

Otherwise the stored size grows with the square of the length. The first task or chord keeps them, for the view of the
workflow. Each function returns "" if the stored text stays as it is, also after a serializer's error.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any

from kombu.exceptions import DecodeError

from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.workflows.places import stored_place
from outbox_core.errors import InvalidInputError, OutboxError
from outbox_core.tasks.canvas.plans import listed, unfold
from outbox_core.tasks.canvas.signatures import chord_mark
from outbox_core.tasks.serialization import decode_message, encode_message, serializer_name, without_signatures

if TYPE_CHECKING:
    from outbox_core.engine.workflows.chords import Chord
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.task import DurableTask

_MAX_KEPT = 5
"""This many later signatures are kept. Replacing a message costs a statement."""


def shorter_message(task: DurableTask, run: ClaimedTask) -> str:
    """Return a call without the rest of its chain, which the next task has, or the body, which its chord has."""
    request = task.request
    place = stored_place(run.call.place)
    fields = []
    if place and place.after and _are_many(request.chain):
        fields.append("chain")
    if _may_forget_body(request, run):
        fields.append("chord")
    if fields:
        with suppress(InvalidInputError, DecodeError):
            return without_signatures(run.call.message, fields, task.app, task.serializer)
    return ""


def shorter_body(app: Any, chord: Chord) -> str:
    """Return a chord's body without the rest of its chain, which the body's call has."""
    if not chord.head.has_predecessor or is_large(chord.body):
        return ""
    usual_serializer = app.conf.task_serializer
    with suppress(InvalidInputError, DecodeError):
        stored = decode_message(chord.body, app, usual_serializer)
        chain = stored["args"][0]["options"].pop("chain", None)
        if _are_many(chain):
            return encode_message(stored, serializer_name(chord.body, app, usual_serializer), len(chord.body))
    return ""


def _may_forget_body(request: Any, run: ClaimedTask) -> bool:
    """The first member of a first chord keeps the body, because an erasure searches only calls."""
    mark = chord_mark(request.chord)
    if mark is None or not _are_many(request.chord):
        return False
    if request.group_index:
        return True
    try:
        head = run.store.effects.chord_head(mark.chord_id)
    except OutboxError:  # The task has succeeded, and must not fail now.
        return False
    return head is not None and head.has_predecessor


def _are_many(signatures: object) -> bool:
    return any(islice(unfold(listed(signatures)), _MAX_KEPT, None))
