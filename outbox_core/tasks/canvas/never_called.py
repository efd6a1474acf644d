"""Store results for the tasks of a canvas that will never be called, because an earlier task was stopped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from celery.app.task import Context

from outbox_core.common.ids import is_event_id
from outbox_core.tasks.canvas.plans import id_in, inside, listed, options_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.tasks.canvas.plans import Signature
    from outbox_core.tasks.current import CurrentAttempt


def store_never_called(attempt: CurrentAttempt, signatures: list[Signature], error: Exception, state: str) -> None:
    """Store an error as the result of these signatures, of all that they contain, and of all that follows them.

    An id that belongs to a stored task keeps that task's result.
    """
    app = attempt.task.app
    by_id = {id_in(options_of(one)): one for one in _tasks_after_success(signatures)}
    task_ids = list(filter(is_event_id, by_id))
    stored = {task.task_id for task in attempt.run.store.effects.relatives(task_ids)} if task_ids else set()
    with attempt.following():
        for task_id in task_ids:
            options = options_of(by_id[task_id])
            task = app.tasks.get(by_id[task_id].get("task"))
            is_ignored = options.get("ignore_result", task is not None and task.ignore_result)
            if task_id not in stored and (not is_ignored or (task and task.store_errors_even_if_ignored)):
                request = Context(id=task_id, correlation_id=task_id, reply_to=options.get("reply_to"))
                backend = task.backend if task else app.backend
                backend.store_result(task_id, error, state, request=request)


def _tasks_after_success(signatures: list[Signature]) -> Iterator[Signature]:
    """Yield the single tasks in the signatures, their chains and their links, but not those in their error links."""
    remaining = list(signatures)
    while remaining:
        signature = remaining.pop()
        options = options_of(signature)
        parts = inside(signature, "tasks", "header", "body")
        remaining += [*parts, *listed(options.get("link")), *listed(options.get("chain"))]
        if not parts:
            yield signature
