"""Give each run of user code what it would have as a task of the application's own Celery app."""

from __future__ import annotations

import logging
from contextlib import ExitStack, contextmanager
from functools import cache
from typing import TYPE_CHECKING, Any

from celery import Celery, current_app
from celery.fixups import django

from outbox_core.errors import ConfigurationError
from outbox_core.tasks.internals import all_apps, default_app, unproxied
from outbox_core.worker.celery.internals.app import django_fixup
from outbox_core.worker.celery.scope import task_scope

if TYPE_CHECKING:
    from collections.abc import Iterator

_logger = logging.getLogger(__name__)
_REMEDY = "add the module that creates your Celery app to OUTBOX_BOTS"


class Host:
    """The application whose bots, projectors and observers a worker runs."""

    def __init__(self, worker_app: Celery) -> None:
        self._worker_app = worker_app
        self._app: Celery | None = None
        self._worker_tasks: frozenset[str] = frozenset()
        self._django: Any = None

    def attach(self) -> None:
        """Call in a worker process once the application's modules are imported. Idempotent."""
        if self._worker_tasks:
            return
        self._worker_tasks = frozenset(self._worker_app.tasks)
        self._find_app()
        # Celery installs its Django hooks neither in a spawned process nor if the settings were named after our import.
        if fixup := django_fixup(self._worker_app) or django.fixup(self._worker_app):
            self._django = fixup.worker_fixup.install()  # Kept, because signals hold its hooks weakly.

    @contextmanager
    def scope(self, name: str, run_id: str) -> Iterator[None]:
        """Make the application's app current, and send Celery's per-task signals. Does nothing outside a worker."""
        with ExitStack() as stack:
            if self._worker_tasks:
                stack.callback(self._worker_app.set_current)
                if app := self._app or self._find_app():
                    app.set_current()
                    app.set_default()  # For threads that user code starts.
                stack.enter_context(task_scope(self._worker_app, name, run_id))
            yield

    def check_sending(self, task: str) -> None:
        """Refuse to publish a task through the worker's app if no outbox worker would accept it."""
        if not self._worker_tasks or task.startswith("outbox."):
            return
        if task not in self._worker_tasks or task.startswith("celery."):
            raise ConfigurationError(f"task {task} was sent through the outbox's app and would be lost; {_REMEDY}")
        _warn_once(task)

    def _find_app(self) -> Celery | None:
        """Prefer the current app, which is the one created last, as `shared_task` does in any other process."""
        if len(all_apps()) == 1:
            return None
        apps = (unproxied(current_app), default_app(), *all_apps())
        # Celery creates the app named "default" itself when there is no other.
        own = (app for app in apps if app is not self._worker_app and (app.set_as_current or app.main != "default"))
        self._app = next(own, None)
        return self._app


@cache
def _warn_once(task: str) -> None:
    _logger.warning("task %s will run on the outbox's workers; to use your own workers, %s", task, _REMEDY)
