"""`install`: add the outbox to an application's own Celery app, leaving its settings and other tasks unchanged.

Every worker also consumes one more queue, that of the ticks.
"""

from __future__ import annotations

import logging
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any

from celery import Celery, _state, signals
from kombu.entity import Exchange, Queue

from outbox_core.errors import ConfigurationError
from outbox_core.settings import load_settings
from outbox_core.worker.beat import TICKS, MessageTask, TickGate, register_tasks, ticks
from outbox_core.worker.installation import Installation, claim_order, queue_names
from outbox_core.worker.pool import Duties
from outbox_core.worker.scope import task_scope

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.outbox import Outbox
    from outbox_core.settings import Settings

_logger = logging.getLogger("tasks.worker")
_TICKS_SUFFIX = ".outbox-ticks"
_TICK_TASKS = frozenset(tick.task for tick in TICKS)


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
        super().__init__(app, settings, self._scope)
        if app.set_as_current and _state.default_app is None:
            app.set_default()  # Otherwise `shared_task` finds an unconfigured app in other threads.
        register_tasks(app, self.outbox, _TickTask)
        self.connect(signals.worker_init, self._consume_ticks)
        self.connect(signals.beat_init, self._schedule_ticks)

    def duties(self, consumer: Any) -> Duties:
        """The workers of the default queue also drain events and poll consumers."""
        default = self.own_queues()[0]
        queues, in_order = claim_order(consumer, queue_names(consumer), default)
        return Duties(queues, in_order, drains=default in queues, consumers=default in queues)

    def own_queues(self) -> Sequence[str]:
        """See the base class."""
        return [self.app.conf.task_default_queue]

    def former_hint_queues(self, consumer: Any) -> Sequence[str]:
        """See the base class."""
        return [f"{name}.outbox" for name in queue_names(consumer) if not name.endswith(_TICKS_SUFFIX)]

    def _scope(self, name: str, run_id: str) -> AbstractContextManager[None]:
        return task_scope(self.app, name, run_id) if self.in_worker else nullcontext()

    def _consume_ticks(self, worker: Any) -> None:
        if worker.app is not self.app:
            return
        self.app.amqp.queues.select_add(_tick_queue(self.app))
        if "broker_url" in self.settings.model_fields_set:
            _logger.warning("OUTBOX_BROKER_URL is for `celery -A tasks`; unset it, because this app has its own broker")

    def _schedule_ticks(self, beat: Any) -> None:
        """Add to the running scheduler, because the application may assign `beat_schedule` after `install`."""
        if beat.app is self.app:
            entries = ticks(self.settings.limits).values()
            beat.scheduler.update_from_dict({entry["task"]: {**entry, "options": {}} for entry in entries})


def _tick_queue(app: Celery) -> Any:
    """Return the queue of the ticks, registered with the app so that beat and workers declare it alike."""
    queues, default = app.amqp.queues, app.conf.task_default_queue
    return queues.add(_like(queues.get(default), default + _TICKS_SUFFIX))


def _like(model: Any, name: str) -> Any:
    """Define a queue of the same type as the application's, such as a quorum queue."""
    kind = (getattr(model, "queue_arguments", None) or {}).get("x-queue-type")
    queue: Any = Queue(name, Exchange(name), name, queue_arguments={"x-queue-type": kind} if kind else None)  # type: ignore[no-untyped-call]
    queue.auto_delete, queue.expires = getattr(model, "auto_delete", False), getattr(model, "expires", None)
    return queue


class _TickTask(MessageTask):
    _gate = TickGate()

    @classmethod
    def on_bound(cls, _app: Celery) -> None:
        """Override the application's defaults and annotations."""
        cls.ignore_result = True

    def apply_async(self, *args: Any, producer: Any = None, **options: Any) -> Any:
        """Send a tick to its queue, unless one is still waiting there."""
        if self.name in _TICK_TASKS:
            options["queue"] = queue = _tick_queue(self.app)
            if producer is not None and not self._gate.allows(producer, queue.name, self.name, _TICK_TASKS):
                return self.AsyncResult("skipped")
        return super().apply_async(*args, producer=producer, **options)
