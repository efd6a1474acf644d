"""Store calls, at once or together with the canvas or the outcome that they belong to."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from outbox_core.tasks.current import Canvas, current_attempt, current_canvas
from outbox_core.tasks.sending.joining import transaction_of
from outbox_core.tasks.sending.publish_errors import failing_as_publish
from outbox_core.tasks.sending.reused import with_first_arguments

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.effect import NewTask


def canvas_of(app: Any) -> Canvas | None:
    """Return the canvas that is being collected for an app."""
    canvas = current_canvas.get()
    return canvas if canvas is not None and canvas.app is app else None


def store_calls(app: Any, calls: Sequence[NewTask], session: object = None) -> frozenset[str] | None:
    """Add calls to the current canvas, to the running task's outcome, or to the store.

    Returns the ids of those that were stored already, or None if that is not known yet.
    """
    canvas = canvas_of(app)
    if canvas is not None and session is None:
        canvas.calls += calls
        canvas.size += sum(len(call.message) for call in calls)
        return None
    calls = list(map(with_first_arguments, calls))
    attempt = current_attempt.get()
    if attempt is not None and session is None:
        calls = [call for call in calls if not attempt.capture(call)]
        attempt.store_chunks()
    if not calls:
        return None
    with failing_as_publish() if transaction_of(session, app.outbox) is None else nullcontext():
        duplicates: frozenset[str] | None = app.outbox.enqueue_many(calls, session)
    return duplicates
