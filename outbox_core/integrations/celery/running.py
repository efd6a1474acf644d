"""Find the durable task of a claimed call, and build its request."""

from __future__ import annotations

import inspect
import logging
import socket
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any

from celery import signals
from celery.app import trace
from celery.app.task import Context

from outbox_core.domain.effect import MALFORMED_ROW, Dropped, DropReason, Failed
from outbox_core.domain.errors import (
    InvalidInputError,
)
from outbox_core.domain.queues import broker_queue
from outbox_core.domain.task import task_bot_id
from outbox_core.integrations.celery.attempt import Attempt
from outbox_core.integrations.celery.calls import build_call, decode_message
from outbox_core.integrations.celery.task import is_durable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from outbox_core.domain.effect import Outcome
    from outbox_core.domain.task import NewTask
    from outbox_core.integrations.celery.task import DurableTask
    from outbox_core.ports.tasks import TaskRun


_logger = logging.getLogger("outbox.run")


class AppTasks:
    """Implements ports.tasks.Tasks for a Celery app. A worker sets `hostname` and its default `time_limits`."""

    def __init__(self, app: Any) -> None:
        self.app = app
        self.hostname = socket.gethostname()
        self.time_limits: tuple[float | None, float | None] = (None, None)
        self._handlers: dict[str, Handler] = {}

    def get(self, bot_id: str, /) -> Handler | None:
        """See the port."""
        if bot_id not in self._handlers:
            for name, task in list(self.app.tasks.items()):
                if is_durable(task) and task_bot_id(name) == bot_id:
                    self._handlers[bot_id] = Handler(task, self)
        return self._handlers.get(bot_id)


class Handler:
    """Implements ports.tasks.TaskHandler."""

    def __init__(self, task: DurableTask, worker: AppTasks) -> None:
        self._task = task
        self.flow = task.outbox_flow
        self._worker = worker

    def check(self, kwargs: Mapping[str, Any]) -> None:
        """See the port."""
        try:
            inspect.signature(self._task.run).bind(**kwargs)
        except TypeError as error:
            raise InvalidInputError(f"task {self._task.name}: with these vars and args_var, {error}") from None

    def call(self, tenant_id: str, task_id: str, kwargs: Mapping[str, Any]) -> NewTask:
        """See the port."""
        options = {**self._task._get_exec_options(), "task_id": task_id}  # noqa: SLF001 - as apply_async does
        try:
            return build_call(self._task, tenant_id, (), kwargs, options)
        except Exception as error:
            raise InvalidInputError(str(error)) from error  # Routers are user code.

    def run(self, run: TaskRun) -> Outcome | None:
        """See the port."""
        try:
            request = self._request(run)
            expired = bool(request.get("expires")) and datetime.fromisoformat(request["expires"]) <= run.now()
        except Exception as error:  # noqa: BLE001 - decoders of registered types are user code
            return Failed(f"the stored call cannot be read: {error!r}", definitive=True, error_class=MALFORMED_ROW)
        if run.call.revoked or expired:
            return self._drop(Context(request), DropReason.REVOKED if run.call.revoked else DropReason.EXPIRED)
        return Attempt(self._task, run, self._worker.time_limits).trace(self._tracer, request)

    @cached_property
    def _tracer(self) -> Any:
        return trace.build_tracer(self._task.name, self._task, hostname=self._worker.hostname, app=self._task.app)

    def _request(self, run: TaskRun) -> dict[str, Any]:
        stored, task_id = decode_message(run.call.message), run.effect.event_id
        if isinstance(seconds := stored.get("expires"), float):
            stored["expires"] = (run.effect.created_at + timedelta(seconds=seconds)).isoformat()
        return {
            "root_id": task_id,
            "ignore_result": self._task.ignore_result,
            "timelimit": [None, None],
            **stored,
            "args": list(stored["args"]),
            "kwargs": dict(stored["kwargs"]),
            "id": task_id,
            "correlation_id": task_id,
            "task": self._task.name,
            "retries": run.call.retries,
            "hostname": self._worker.hostname,
            "properties": {},
            "delivery_info": {
                "exchange": "",
                "routing_key": broker_queue(run.effect.queue) or self._task.app.amqp.default_queue.name,
                "priority": stored.get("delivery_info", {}).get("priority"),
                # If true, the tracer could skip a task whose result was stored but whose follow-on tasks were not.
                "redelivered": False,
            },
        }

    def _drop(self, request: Context, reason: DropReason) -> Dropped:
        task, expired = self._task, reason is DropReason.EXPIRED
        _logger.info("discarding %s task %s[%s]", reason, task.name, request.id)
        try:
            store = not request.ignore_result or task.store_errors_even_if_ignored
            task.backend.mark_as_revoked(request.id, reason.value, request=request, store_result=store)
        except Exception:
            _logger.exception("task %s[%s]: the result backend failed", task.name, request.id)
        signals.task_revoked.send(task, request=request, terminated=False, signum=None, expired=expired)
        return Dropped(reason)
