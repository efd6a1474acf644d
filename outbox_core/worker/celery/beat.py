"""The beat schedule, and the Celery tasks that receive its ticks.

A worker acknowledges them on receipt and passes them to its dispatcher, so they never wait for a pool process.
An invalid message changes nothing.
"""

from __future__ import annotations

import logging
import runpy
from pathlib import Path
from typing import TYPE_CHECKING, Any

from celery import Celery, Task
from kombu.entity import Exchange, Queue

from outbox_core.engine.model.stored_queues import TICKS_SUFFIX
from outbox_core.errors import OutboxError
from outbox_core.tasks.no_broker import has_no_broker
from outbox_core.tasks.own_tasks import own_class
from outbox_core.tasks.sending.broker import BoundedProducer
from outbox_core.tasks.sending.routing import own_router
from outbox_core.tasks.waits import NoAnswerError
from outbox_core.worker.celery.broker import waiting_in

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from outbox_core.common.limits import Limits
    from outbox_core.outbox import Outbox


# Loaded by path, because the application may have its own module called beat_schedule.
TICKS = runpy.run_path(str(Path(__file__).parents[3] / "beat_schedule.py"))["TICKS"]


_beat_logger = logging.getLogger("tasks.beat")
_logger = logging.getLogger("outbox.bootstrap")

_TICK_TASKS = tuple(tick.task for tick in TICKS)


def ticks(limits: Limits) -> dict[str, dict[str, object]]:
    """Return the beat schedule with the deployment's intervals."""
    return {
        tick.name: {
            "task": tick.task,
            "schedule": getattr(limits, tick.limit).total_seconds(),
            "options": {"expires": limits.tick_expiry.total_seconds(), "queue": tick.queue},
        }
        for tick in TICKS
    }


def has_tick_queue(app: Celery) -> bool:
    """Return False without a broker, or if it has fixed queues and none for ticks. Workers then run overdue ticks."""
    if has_no_broker(app):
        return False
    fixed = (app.conf.broker_transport_options or {}).get("predefined_queues")
    return not fixed or (app.conf.task_default_queue + TICKS_SUFFIX).replace(".", "-") in fixed


def tick_queue(app: Celery) -> Any:
    """Return the queue of the ticks, registered with the app so that beat and workers declare it alike.

    It has the type of the application's default queue, which may be a quorum queue.
    """
    name = app.conf.task_default_queue + TICKS_SUFFIX
    default = app.amqp.queues.get(app.conf.task_default_queue)
    default_arguments = getattr(default, "queue_arguments", None) or {}
    queue: Any = Queue(name, Exchange(name), name)  # type: ignore[no-untyped-call]
    if default_arguments.get("x-queue-type"):
        queue.queue_arguments = {"x-queue-type": default_arguments["x-queue-type"]}
    queue.auto_delete = getattr(default, "auto_delete", False)
    queue.expires = getattr(default, "expires", None)
    return app.amqp.queues.add(queue)


class TickGate:
    """Allows a tick only if its queue has been seen empty since this beat last sent that kind of tick.

    So at most one tick of each kind is queued per running beat, even across restarts, and no kind starves another.
    """

    def __init__(self) -> None:
        self._sendable: dict[str, set[str]] = {}

    def allows(self, producer: Any, queue: str, kind: str, kinds: Iterable[str]) -> bool:
        """Return whether to send a tick of this kind now. Never raises."""
        sendable = self._sendable.setdefault(queue, set())
        try:
            waiting = _waiting_in(producer, queue)
        except NoAnswerError:
            return False
        except Exception as error:  # noqa: BLE001 - beat must survive any broker error
            # Send anyway: publishing either reconnects or reports the error.
            _beat_logger.warning("beat cannot inspect queue %s: %s", queue, type(error).__name__)
            sendable.discard(kind)
            return True
        if not waiting:
            sendable.update(kinds)
        allowed = kind in sendable
        sendable.discard(kind)
        return allowed


def _waiting_in(producer: Any, queue: str) -> int:
    if not isinstance(producer, BoundedProducer):
        return waiting_in(producer, queue)
    return producer.broker.call(lambda connection, _: waiting_in(connection.Producer(auto_declare=False), queue))


class MessageTask(Task):
    """A task that a worker handles in its main process."""

    send_events = False
    throws = (OutboxError,)
    _gate = TickGate()

    @classmethod
    def on_bound(cls, _app: Celery) -> None:
        """Override the application's defaults and annotations."""
        cls.ignore_result = True

    def apply_async(self, *args: Any, producer: Any = None, **options: Any) -> Any:
        """Send a tick to its queue, unless one is still waiting there. Dedicated queues have routes instead."""
        if self.app.outbox_installation.dedicated_queues is None:
            if not has_tick_queue(self.app):  # The scheduler has stored the entry.
                return self.AsyncResult("skipped")
            queue = tick_queue(self.app)
            if producer is not None and not self._gate.allows(producer, queue.name, self.name, _TICK_TASKS):
                return self.AsyncResult("skipped")
            options["queue"] = queue
            options["router"] = own_router(self.app)
        return super().apply_async(*args, producer=producer, **options)

    def start_strategy(self, app: Any, consumer: Any, **_options: Any) -> Callable[..., None]:  # noqa: ARG002 - Celery's signature
        """Return the worker's handler of this task's messages."""
        name = self.name.removeprefix("outbox.")

        def handle(_message: Any, _body: Any, acknowledge: Callable[..., None], *_: Any) -> None:
            acknowledge(_logger, consumer.connection_errors)
            if service := getattr(consumer, "outbox_service", None):
                service.ticker.receive(name)

        return handle


def register_tasks(app: Any, outbox: Outbox) -> None:
    """Register the tasks. Their functions run only if a program calls them directly."""
    base = own_class(app, MessageTask)
    for name in _TICK_TASKS:
        app.task(name=name, base=base, shared=False)(_function(outbox, name))


def _function(outbox: Outbox, task_name: str) -> Callable[..., None]:
    def call(**_arguments: object) -> None:
        getattr(outbox, task_name.removeprefix("outbox."))()

    return call
