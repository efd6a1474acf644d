"""Decode the results and errors with which the members of a stored chord have ended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from celery.exceptions import TaskRevokedError

from outbox_core.engine.model.outcomes import CANCELLED, DropReason
from outbox_core.engine.workflows.chords import task_ids
from outbox_core.engine.workflows.ending import REVOKED_TOO_LATE
from outbox_core.engine.workflows.finality import FINALITY, finality_of
from outbox_core.errors import DefinitiveError
from outbox_core.tasks.values.encoding import decode_value
from outbox_core.tasks.values.errors import decode_error, decode_errors, encode_error

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Tenant
    from outbox_core.engine.workflows.chord_writes import Part, Shape
    from outbox_core.engine.workflows.chords import Chord

EXACT_ERROR = "outbox_error"
"""The key of a failed part that keeps the exception's class and attributes, which Celery's form can lose."""

_STOPPED = {DropReason.REVOKED, DropReason.EXPIRED, CANCELLED, REVOKED_TOO_LATE}


def load_results(app: Any, store: Tenant, chord_id: str) -> list[Any]:
    """Return the results that a `ChordResults` refers to. Raises DefinitiveError if they have expired."""
    chord = store.effects.chord(chord_id)
    if chord is None or not chord.parts.keys() >= set(task_ids(chord.shape)):
        raise DefinitiveError(f"the results of chord {chord_id} have expired")
    return results_of(app, chord)


def results_of(app: Any, chord: Chord) -> list[Any]:
    """Return the results of a chord whose members have ended, with None for those that have failed."""

    def results(shape: Shape) -> list[Any]:
        return [result(chord.parts[item]) if isinstance(item, str) else results(item) for item in shape]

    def result(part: Part) -> Any:
        return _decoded(app, part.value) if part.succeeded else None

    return results(chord.shape)


def cause_of(app: Any, part: Part) -> BaseException:
    """Return the error of a member that has failed."""
    cause: BaseException
    if part.value:
        stored = _decoded(app, part.value)
        if EXACT_ERROR in stored:
            return decode_error(app, app.conf.task_serializer, stored[EXACT_ERROR])
        cause = app.backend.exception_to_python(stored)
    elif part.reason in _STOPPED:
        cause = TaskRevokedError(part.reason)
    elif part.reason == DropReason.IGNORED:
        cause = DefinitiveError(f"task {part.task_id}, or one before it in its chain, raised Ignore")
    else:
        cause = DefinitiveError(part.reason)
    return cause


def encoded_cause(app: Any, serializer: str, part: Part) -> str:
    """Like `cause_of`, but return the error as `encode_error` does."""
    stored = _decoded(app, part.value) if part.value else {}
    return str(stored.get(EXACT_ERROR) or encode_error(app, serializer, cause_of(app, part)))


def error_of_call(app: Any, chord: Chord, first: Part) -> BaseException:
    """Return the error of a `step.call`. It is as final as any member's, because a retry repeats them all."""
    error = cause_of(app, first)
    failures = (part for part in chord.parts.values() if part.value and not part.succeeded)
    texts = (_decoded(app, part.value).get(EXACT_ERROR, "") for part in failures)
    marked = decode_errors(app, app.conf.task_serializer, (text for text in texts if FINALITY in text))
    if marked:
        vars(error)[FINALITY] = max(map(finality_of, marked)).value
    return error


def _decoded(app: Any, text: str) -> Any:
    return decode_value(app, app.conf.task_serializer, text)
