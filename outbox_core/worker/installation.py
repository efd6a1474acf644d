"""Connect an outbox to a Celery app and its workers. `install` and the ready-made app each extend this."""

from __future__ import annotations

import gc
import json
import logging
import os
import sys
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import billiard
from celery import _state, signals
from celery.utils.imports import symbol_by_name

from outbox_core.common.terminal import report_error
from outbox_core.effects.hints import NoHints
from outbox_core.errors import ConfigurationError, OutboxError, UnreachableError
from outbox_core.handlers import import_from_here, load_bots, observers, registry
from outbox_core.outbox import Outbox
from outbox_core.tasks.handler import AppTasks
from outbox_core.tasks.revoking import extend_control
from outbox_core.tasks.sending import keep_chains_reusable, send_task
from outbox_core.worker import pool_process
from outbox_core.worker.broker import consumed_queues
from outbox_core.worker.health import HealthFile

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from outbox_core.runtime import RunScope
    from outbox_core.settings import Settings
    from outbox_core.worker.pool import Duties

_logger = logging.getLogger("tasks.worker")
_WORKER = "_OUTBOX_WORKER"
"""The variable that passes a worker's name and time limits to its pool processes, which may be spawned."""


class Installation:
    """An app's outbox, and the signal handlers that start and stop it in that app's workers."""

    def __init__(self, app: Any, settings: Settings, scope: RunScope) -> None:
        self.settings = settings
        self.in_worker = False
        self._health: HealthFile | None = None
        self.tasks = AppTasks(app)
        self.outbox = Outbox(
            settings, hints=NoHints(), offers=NoHints(), stopping=lambda: False, scope=scope, tasks=self.tasks
        )
        self._attach(app)
        extend_flower()
        self.connect(signals.worker_init, self._on_worker_init)
        self.connect(signals.worker_process_init, self._on_process_init)
        self.connect(signals.beat_init, self._watch_beat)
        self.connect(signals.worker_ready, self._on_ready)
        self.connect(signals.worker_process_shutdown, self._flush)
        self.connect(signals.worker_shutdown, self._flush)

    def connect(self, signal: Any, handler: Callable[[Any], object]) -> None:
        """Call `handler` with the signal's sender. A ConfigurationError stops the process with a one-line message."""

        def receiver(sender: Any, **_kwargs: object) -> None:
            try:
                handler(sender)
            except ConfigurationError as error:
                # SystemExit passes through Celery's signals, which swallow and log any other exception.
                raise SystemExit(report_error(error)) from None

        signal.connect(receiver, weak=False)

    def _attach(self, app: Any) -> None:
        self.app = self.tasks.app = app
        app.outbox = self.outbox
        app.outbox_installation = self
        app.send_task = partial(send_task, app, app.send_task)
        extend_control(app)
        keep_chains_reusable()

    def duties(self, consumer: Any) -> Duties:
        """Return what a worker does, given the queues that it consumes now."""
        raise NotImplementedError

    def own_queues(self) -> Sequence[str]:
        """Return the queues that always need a worker. The first is that of effects without a queue."""
        raise NotImplementedError

    def former_hint_queues(self, consumer: Any) -> Sequence[str]:  # noqa: ARG002 - for subclasses
        """Return the queues that only a worker of an earlier release would consume in this worker's place."""
        return ()

    def without_workers(self, queues: Sequence[str], *, own: bool = False) -> list[str] | None:
        """Return the queues that no worker consumes, also checking the outbox's `own` if asked.

        Returns None without remote control. Raises UnreachableError.
        """
        try:
            consumed = consumed_queues(self.app)
        except Exception as error:  # Each transport has its own errors.
            raise UnreachableError(f"the broker cannot be reached: {type(error).__name__}: {error}") from error
        if consumed is None:
            return None
        needed = {queue or self.own_queues()[0] for queue in queues}
        return sorted(needed.union(self.own_queues() if own else ()) - consumed)

    def load_handlers(self) -> None:
        """Import and check the bots and observers, in a worker and in each of its pool processes."""
        import_from_here()
        load_bots(self.settings.bots)
        registry.check(self.settings.limits)
        observers.check(self.settings.limits)

    def _start(self) -> None:
        self.in_worker = True
        self.tasks.hostname, *limits = json.loads(os.environ[_WORKER])
        self.tasks.time_limits = tuple(limits)
        self.load_handlers()
        pool_process.outboxes[self.tasks.hostname] = self.outbox

    def _on_worker_init(self, worker: Any) -> None:
        if worker.app is not self.app:
            return
        os.environ[_WORKER] = json.dumps([worker.hostname, worker.time_limit, worker.soft_time_limit])
        self._start()
        self._health = HealthFile(self.app, self.settings) if self.settings.health_file else None
        self.app.steps["consumer"].add("outbox_core.worker.step:DispatcherStep")
        try:
            for step in self.outbox.ensure_schema():
                _logger.info("schema step applied: %s", step)
        except ConfigurationError:
            raise
        except OutboxError as error:
            _logger.warning(
                "the schema could not be ensured (%s); run `outbox schema` as a user with the required privileges",
                error,
            )
        finally:
            self.outbox.close()  # The dispatcher has a client of its own.
        # Otherwise each pool process copies the pages of the imported modules when it collects garbage.
        gc.collect()
        gc.freeze()

    def _on_process_init(self, _sender: object) -> None:
        # The solo pool sends this signal too.
        if billiard.current_process().name == "MainProcess" or _WORKER not in os.environ:
            return
        running = _state.default_app
        if running.main == self.app.main and not hasattr(running, "outbox"):
            self._attach(running)  # A spawned process runs an unpickled copy of the app.
        if running is self.app:
            self._start()

    def _on_ready(self, consumer: object) -> None:
        if self._health:
            self._health.watch_worker(consumer)
        if self.in_worker:
            bots = ", ".join(sorted(bot.bot_id for bot in registry)) or "none; set OUTBOX_BOTS"
            database = self.settings.mongo_db if self.settings.uses_mongo else "PostgreSQL"
            consumers = ", ".join(sorted(observers.ids())) or "none"
            _logger.info("outbox ready: database %s, bots: %s; observers: %s", database, bots, consumers)

    def _watch_beat(self, beat: Any) -> None:
        if beat.app is self.app and self.settings.health_file and not self.in_worker:
            HealthFile(self.app, self.settings).watch_beat(beat.scheduler)

    def _flush(self, _sender: object) -> None:
        """Send what is buffered. A pool process exits without running atexit handlers."""
        self.outbox.flush_spans()
        self.outbox.flush_meters()


def queue_names(consumer: Any) -> list[str]:
    """Return the queues that a worker consumes now, in its order. They are kept while the broker is down."""
    task_consumer = consumer.task_consumer
    queues = task_consumer.queues if task_consumer else list(consumer.app.amqp.queues.consume_from.values())
    return [queue.name for queue in queues]


def claim_order(consumer: Any, names: list[str], default: str) -> tuple[list[str], bool]:
    """Return the queues to claim from, with "" beside the default one, and whether their order is strict."""
    strategy = (consumer.app.conf.broker_transport_options or {}).get("queue_order_strategy")
    queues = sorted(names) if strategy == "sorted" else list(names)
    if default in queues:
        queues.insert(queues.index(default), "")
    return queues, strategy in {"priority", "sorted"}


def extend_flower() -> None:
    """If this process has imported Flower, give the tab to any Flower whose app has an outbox. Idempotent.

    Flower has no plug-in interface, and its configuration file belongs to the user.
    """
    flower = getattr(sys.modules.get("flower.app"), "Flower", None)
    if flower is None or hasattr(flower, "outbox_tab"):
        return
    original = flower.__init__

    @wraps(original)
    def create(self: Any, *args: Any, **options: Any) -> None:
        original(self, *args, **options)
        if hasattr(self.capp, "outbox"):
            symbol_by_name("outbox_core.flower.routes:add_tab")(self)  # Every celery command imports Flower.

    flower.__init__ = create
    flower.outbox_tab = None
