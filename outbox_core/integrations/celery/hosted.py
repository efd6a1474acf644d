"""`install`: add the outbox to an application's own Celery app, leaving its settings and other tasks unchanged.

Each queue `Q` gets a hint queue `Q.outbox` with the same workers, so that hints do not wait behind a backlog of
ordinary tasks. Every worker also consumes the ticks. These messages do not expire, because a prefetched message can
wait for any length of time.
"""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from celery import Celery, Task, _state, signals
from celery.worker.request import Request
from kombu.common import Broadcast
from kombu.entity import Exchange, Queue

from outbox_core.domain.errors import ConfigurationError
from outbox_core.integrations.celery.hints import BrokerHints, connection_of
from outbox_core.integrations.celery.installation import Installation
from outbox_core.integrations.celery.messages import register_tasks
from outbox_core.integrations.celery.scope import task_scope
from outbox_core.integrations.celery.ticks import TICKS, TickGate, ticks
from outbox_core.settings import load_settings

if TYPE_CHECKING:
    from outbox_core.api import Outbox
    from outbox_core.settings import Settings

_logger = logging.getLogger("tasks.worker")
_TICK_TASKS = frozenset(tick.task for tick in TICKS)
_OWN_OPTIONS = {"ignore_result": True, "store_errors_even_if_ignored": False, "acks_late": False, "rate_limit": 0}


def install(app: Celery, settings: Settings | None = None) -> Outbox:
    """Add the outbox to a Celery app and return it. It is also available as `app.outbox`.

    The app's workers and beat then run durable tasks, bots and observers. This neither connects nor loads the app's
    configuration. `settings` defaults to the OUTBOX_* variables. Raises ConfigurationError if they are invalid.
    """
    if not isinstance(app, Celery):
        raise ConfigurationError(f"install() takes a Celery app, not {app!r:.80}")
    if not hasattr(app, "outbox"):
        _Hosted(app, settings or load_settings())
    outbox: Outbox = app.outbox
    if settings not in (None, outbox.settings):
        raise ConfigurationError("install() was already called for this app with other settings")
    return outbox


class _Hosted(Installation):
    def __init__(self, app: Celery, settings: Settings) -> None:
        hints = BrokerHints(
            lambda: connection_of(self.app),
            lambda task, queue: _queue_name(self.app, task, queue),
            expires_s=None,
            serializer=lambda: self.app.conf.task_serializer,
        )
        super().__init__(app, settings, hints, self._scope)
        if app.set_as_current and _state.default_app is None:
            app.set_default()  # Otherwise `shared_task` finds an unconfigured app in other threads.
        register_tasks(app, self.outbox, self.events, _HintTask, accept_late=True)
        self.connect(signals.worker_init, self._consume_hints)
        self.connect(signals.beat_init, self._schedule_ticks)

    def _scope(self, name: str, run_id: str) -> AbstractContextManager[None]:
        return task_scope(self.app, name, run_id) if self.in_worker else nullcontext()

    def _consume_hints(self, worker: Any) -> None:
        if worker.app is not self.app:
            return
        app, queues = self.app, self.app.amqp.queues
        consumed = [queue for queue in queues.consume_from.values() if not isinstance(queue, Broadcast)]
        for queue in consumed:
            if not queue.name.endswith((".outbox", ".outbox-ticks")):
                queues.select_add(_like(queue, _queue_name(app, "", queue.name)))
        queues.select_add(_tick_queue(app))
        if "broker_url" in self.settings.model_fields_set:
            _logger.warning("OUTBOX_BROKER_URL is for `celery -A tasks`; unset it, because this app has its own broker")

    def _schedule_ticks(self, beat: Any) -> None:
        """Add to the running scheduler, because the application may assign `beat_schedule` after `install`."""
        if beat.app is self.app:
            entries = ticks(self.settings.limits).values()
            beat.scheduler.update_from_dict({entry["task"]: {**entry, "options": {}} for entry in entries})


def _queue_name(app: Celery, task: str, queue: str) -> str:
    return f"{queue or app.conf.task_default_queue}.outbox{'-ticks' if task in _TICK_TASKS else ''}"


def _tick_queue(app: Celery) -> Any:
    """Return the queue of the ticks, registered with the app so that beat and workers declare it alike."""
    queues, name = app.amqp.queues, _queue_name(app, TICKS[0].task, "")
    return queues.add(_like(queues.get(app.conf.task_default_queue), name))


def _like(model: Any, name: str) -> Any:
    """Define a queue of the same type as the application's, such as a quorum queue."""
    kind = (getattr(model, "queue_arguments", None) or {}).get("x-queue-type")
    queue: Any = Queue(name, Exchange(name), name, queue_arguments={"x-queue-type": kind} if kind else None)  # type: ignore[no-untyped-call]
    queue.auto_delete, queue.expires = getattr(model, "auto_delete", False), getattr(model, "expires", None)
    return queue


class _UnlimitedRequest(Request):
    """Exempts a hint from the worker's time limits: it may run many tasks, each with its own limit.

    Celery has no option for this, and a very long limit would keep a timer in memory for every message.
    """

    def __init_subclass__(cls) -> None:
        cls.execute_using_pool = _UnlimitedRequest.execute_using_pool  # type: ignore[method-assign] # Celery overrides it.

    def execute_using_pool(self, pool: Any, **kwargs: Any) -> Any:
        job = super().execute_using_pool(pool, **kwargs)
        if hasattr(job, "_soft_timeout"):
            job._timeout = job._soft_timeout = None  # noqa: SLF001 - read when a pool process accepts the job
        return job


class _HintTask(Task):
    Request = _UnlimitedRequest
    _gate = TickGate()

    @classmethod
    def on_bound(cls, _app: Celery) -> None:
        """Override the application's defaults and annotations."""
        for name, value in _OWN_OPTIONS.items():
            setattr(cls, name, value)

    def apply_async(self, *args: Any, producer: Any = None, **options: Any) -> Any:
        """Send a tick to its queue, unless one is still waiting there."""
        if self.name in _TICK_TASKS:
            options["queue"] = queue = _tick_queue(self.app)
            if producer is not None and not self._gate.allows(producer, queue.name, self.name, _TICK_TASKS):
                return self.AsyncResult("skipped")
        return super().apply_async(*args, producer=producer, **options)
