"""Call a chord's body or error links as the last member would have in Celery, although its run has ended."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.app.task import Context
from celery.utils.functional import arity_greater

from outbox_core.common.django_schemas import SCHEMA_HEADER
from outbox_core.engine.run.running import assigned
from outbox_core.tasks.canvas.backend import CALLERS_TAGS, CHORD_WRITER, SHARED_HEADERS
from outbox_core.tasks.headers import MEMBER, as_fields, context_headers, custom_headers
from outbox_core.tasks.internals import as_current_task
from outbox_core.tasks.output.streams import following_chord
from outbox_core.tasks.own_tasks import task_signals
from outbox_core.tasks.serialization import read_fields
from outbox_core.tasks.threads import acting_for_tags

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from contextlib import AbstractContextManager

    from outbox_core.engine.workflows.chords import Chord
    from outbox_core.tasks.current import CurrentAttempt


@contextmanager
def as_last_member(attempt: CurrentAttempt, chord: Chord, stored: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Make the member the current task, and yield the headers that the `stored` body takes from it."""
    app = attempt.task.app
    fields = read_fields(attempt.run.call.message, app)
    task_id, name = fields.get(MEMBER) or (next(reversed(list(chord.parts)), ""), None)
    part = chord.parts.get(task_id)
    request = Context(
        as_fields(custom_headers(fields)),
        id=task_id,
        task=name,
        args=() if name in app.tasks else attempt.task.request.args,
        root_id=part and part.root_id,
        delivery_info=attempt.task.request.delivery_info,
        called_directly=False,
    )
    headers = context_headers({**stored.get(SHARED_HEADERS, {}), **fields, "id": task_id})
    inherited = {*stored.get(SHARED_HEADERS, headers), SCHEMA_HEADER}
    with (
        as_current_task(app.tasks.get(name) or attempt.task, request),
        assigned(acting_for_tags, stored.get(CALLERS_TAGS, {})),
        following_chord(stored.get(CHORD_WRITER, "")),
    ):
        yield {header: value for header, value in headers.items() if header in inherited and value != name}


def inline_error_links(app: Any, links: Any, run_id: str, headers: Mapping[str, Any]) -> AbstractContextManager[None]:
    """Celery calls an error link with several parameters in place, so it needs a `task_prerun` with the headers."""
    tasks = [app.tasks.get(link["task"]) for link in links or ()]
    inline = [task for task in tasks if hasattr(task, "__header__") and _takes_request(task.__header__)]
    return task_signals(inline[0], run_id, as_fields(headers)) if inline and headers else nullcontext()


def _takes_request(header: Any) -> bool:
    return not isinstance(header, partial) and bool(arity_greater(header, 1))
