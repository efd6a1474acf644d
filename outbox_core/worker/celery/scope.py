"""Give each run of a bot, projector or observer the signals and error reporting of a Celery task."""

from __future__ import annotations

import sys
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

from celery import Celery, Task, signals

from outbox_core.tasks.own_tasks import own_class, task_signals

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def task_scope(app: Celery, name: str, run_id: str) -> Iterator[None]:
    """Enter a Sentry scope, and send `task_prerun` and `task_postrun` around the block.

    The sender's `name` is the handler's id. `task_id` is the effect id, or the event id for an observer. Local mode and
    consumers in an application's own threads send no signals.
    """
    with ExitStack() as stack:
        if isolation_scope := getattr(sys.modules.get("sentry_sdk"), "isolation_scope", None):
            stack.enter_context(isolation_scope())
        if signals.task_prerun.receivers or signals.task_postrun.receivers:
            stack.enter_context(task_signals(handler_task(app, name), run_id, {}))
        yield


@cache
def handler_task(app: Celery, name: str) -> Any:
    """Return an unregistered task that represents a bot or another handler in signals and requests."""
    task = type("Handler", (own_class(app, Task),), {"name": name})()
    task.bind(app)
    return task
