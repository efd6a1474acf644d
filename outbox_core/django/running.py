"""Run each of Django's tasks as a durable Celery task of the same name. Only declared tasks are ever looked up."""

from __future__ import annotations

import sys
from contextvars import ContextVar
from dataclasses import replace
from datetime import datetime
from traceback import format_exception
from typing import TYPE_CHECKING, Any

from celery import shared_task
from django.utils import timezone

from outbox_core.django.tasks_api import base, normalize_json, signals
from outbox_core.tasks.canvas.backend import extend_backend
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.results import OutboxBackend
from outbox_core.tasks.task import DurableTask

if TYPE_CHECKING:
    from collections.abc import Mapping

HEADER = "django_task"
"""The header that holds a call's options as Django knows them."""

declared: dict[str, Any] = {}
"""Django's tasks by name."""


ERROR_CLASS = "django_error"
"""The field of a result that names the exception's class. Celery keeps only a class that it can build again."""

last_error_class: ContextVar[str] = ContextVar("outbox_django_error", default="")
"""The same for an eager call."""


class _Results(OutboxBackend):
    def result_fields(self, result: Any, state: str, traceback: Any, request: Any, **options: Any) -> Any:
        meta = super().result_fields(result, state, traceback, request, **options)
        attempt = current_attempt.get()
        if attempt is not None and attempt.raised is not None:
            meta[ERROR_CLASS] = _class_path(attempt.raised)
        return meta


class _Runner(DurableTask):
    """Keeps its results with the task, whatever the app's result backend is."""

    _results: Any = None

    @property
    def backend(self) -> Any:
        if self._results is None:
            self._results = extend_backend(_Results(self.app))
        return self._results


def register(task: Any) -> None:
    """Add a Django task to every Celery app, unless it has been added."""
    name = task.module_path
    if name in declared:
        return
    declared[name] = task

    def run(self: _Runner, /, *args: Any, **kwargs: Any) -> Any:
        return _run(self.request, task, args, kwargs)

    queue = None if task.queue_name == base.DEFAULT_TASK_QUEUE_NAME else task.queue_name
    options = {"bind": True, "typing": False, "serializer": "json", "ignore_result": False}
    shared_task(name=name, base=_Runner, outbox_declared_queue=queue, **options)(run)


def register_imported() -> None:
    """Add the tasks of other backends too, which a caller can send here with `using(backend=...)`."""
    for module in list(sys.modules.values()):
        for value in list(getattr(module, "__dict__", {}).values()):
            if issubclass(type(value), base.Task):
                register(value)


def header_of(task: Any) -> dict[str, Any]:
    """Return the value of `HEADER` for a call that is made now."""
    return {
        "backend": task.backend,
        "priority": task.priority,
        "queue_name": task.queue_name,
        "run_after": task.run_after and task.run_after.isoformat(),
        "enqueued_at": timezone.now().isoformat(),
    }


def new_result(task: Any, result_id: str, header: Mapping[str, Any] | None, args: Any, kwargs: Any) -> Any:
    """Return the result of a call that has not started. One from Celery, such as beat's, has no `header`."""
    enqueued_at = None
    if header:
        enqueued_at = datetime.fromisoformat(header["enqueued_at"])
        options = {name: header[name] for name in ("backend", "priority", "queue_name")}
        task = replace(task, **options, run_after=header["run_after"] and datetime.fromisoformat(header["run_after"]))
    return base.TaskResult(
        task=task,
        id=result_id,
        status=base.TaskResultStatus.READY,
        enqueued_at=enqueued_at,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=task.backend,
        errors=[],
        worker_ids=[],
    )


def update(result: Any, **values: Any) -> None:
    """Change a result, which is frozen, as Django's own backends do."""
    for name, value in values.items():
        object.__setattr__(result, name, value)


def mark_started(result: Any, at: datetime | None, worker: str, earlier_runs: int) -> None:
    """Describe the latest run. The workers of earlier runs are not stored."""
    worker_ids = [*[""] * earlier_runs, worker]
    update(result, status=base.TaskResultStatus.RUNNING, started_at=at, last_attempted_at=at, worker_ids=worker_ids)


def mark_succeeded(result: Any, at: datetime | None, value: object) -> None:
    """Describe a success."""
    update(result, status=base.TaskResultStatus.SUCCESSFUL, finished_at=at, _return_value=value)


def mark_failed(
    result: Any, at: datetime | None, error: BaseException, traceback: str | None = None, class_path: str | None = None
) -> None:
    """Describe a failure."""
    traceback = traceback or "".join(format_exception(error))
    failure = base.TaskError(exception_class_path=class_path or _class_path(error), traceback=traceback)
    update(result, status=base.TaskResultStatus.FAILED, finished_at=at, errors=[failure])


def _class_path(error: BaseException) -> str:
    return f"{type(error).__module__}.{type(error).__qualname__}"


def _run(request: Any, task: Any, args: Any, kwargs: Any) -> Any:
    header = request.get(HEADER) or (request.headers or {}).get(HEADER)
    result = new_result(task, request.id, header, args, kwargs)
    sender = type(result.task.get_backend())
    attempt = current_attempt.get()
    earlier_runs = attempt.run.effect.attempts if attempt and not request.is_eager else 0
    mark_started(result, timezone.now(), request.hostname, earlier_runs)
    context = [base.TaskContext(task_result=result)] if task.takes_context else []
    signals.task_started.send_robust(sender, task_result=result)
    try:
        value = normalize_json(task.call(*context, *result.args, **result.kwargs))
    except Exception as error:
        mark_failed(result, timezone.now(), error)
        last_error_class.set(_class_path(error))
        signals.task_finished.send_robust(sender, task_result=result)
        raise
    mark_succeeded(result, timezone.now(), value)
    signals.task_finished.send_robust(sender, task_result=result)
    return value
