"""Connect an outbox to a Celery app and its workers. `install` and the ready-made app each extend this."""

from __future__ import annotations

import json
import logging
import os
from functools import partial
from typing import TYPE_CHECKING, Any

import billiard
from celery import _state, signals

from outbox_core.api import Outbox
from outbox_core.bots import load_bots, observers, registry
from outbox_core.cli.group import report_error
from outbox_core.cli.opening import import_from_here
from outbox_core.domain.errors import ConfigurationError, OutboxError
from outbox_core.integrations.celery.events import TaskEvents
from outbox_core.integrations.celery.health import HealthFile
from outbox_core.integrations.celery.revoking import extend_control, store_broadcast_revocations
from outbox_core.integrations.celery.running import AppTasks
from outbox_core.integrations.celery.sending import keep_chains_reusable, send_task
from outbox_core.integrations.celery.stopping import StopFlag
from outbox_core.integrations.flower import extend_flower
from outbox_core.ports.hints import NoHints

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.integrations.celery.hints import BrokerHints
    from outbox_core.ports.runtime import RunScope
    from outbox_core.settings import Settings

_logger = logging.getLogger("tasks.worker")
_WORKER = "_OUTBOX_WORKER"
"""The variable that passes a worker's name and time limits to its pool processes, which may be spawned."""


class Installation:
    """An app's outbox, and the signal handlers that start and stop it in that app's workers."""

    def __init__(self, app: Any, settings: Settings, hints: BrokerHints, scope: RunScope) -> None:
        self.settings = settings
        self.hints = hints
        self.stopping = StopFlag()
        self.in_worker = False
        self._health: HealthFile | None = None
        self._tasks = AppTasks(app)
        self.events = TaskEvents(self._tasks)
        self.outbox = Outbox(
            settings,
            hints=hints if settings.hints else NoHints(),
            offers=hints,
            stopping=self.stopping.is_set,
            scope=scope,
            tasks=self._tasks,
            abort=self._abort,
            runs=self.events,
        )
        self._attach(app)
        extend_flower()
        self.connect(signals.worker_init, self._on_worker_init)
        self.connect(signals.worker_process_init, self._on_process_init)
        self.connect(signals.beat_init, self._forward_notifications)
        self.connect(signals.beat_init, self._watch_beat)
        self.connect(signals.worker_ready, self._on_ready)
        self.connect(signals.worker_shutting_down, lambda _: self.stopping.set() if self.in_worker else None)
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
        self.app = self._tasks.app = self.hints.app = app
        app.outbox, app.outbox_hints = self.outbox, self.hints
        app.send_task = partial(send_task, app, app.send_task)
        extend_control(app)
        keep_chains_reusable()

    def load_handlers(self) -> None:
        """Import and check the bots and observers, in a worker and in each of its pool processes."""
        import_from_here()
        load_bots(self.settings.bots)
        registry.check(self.settings.limits)
        observers.check(self.settings.limits)

    def _start(self) -> None:
        self.in_worker = True
        self._tasks.hostname, *limits = json.loads(os.environ[_WORKER])
        self._tasks.time_limits = tuple(limits)
        self.load_handlers()

    def _on_worker_init(self, worker: Any) -> None:
        if worker.app is not self.app:
            return
        os.environ[_WORKER] = json.dumps([worker.hostname, worker.time_limit, worker.soft_time_limit])
        self._start()
        self._health = HealthFile(self.app, self.settings) if self.settings.health_file else None
        signals.task_received.connect(TaskEvents.tell_pool)
        store_broadcast_revocations(self.settings)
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
            self.outbox.close()  # A MongoDB client is not fork-safe.

    def _on_process_init(self, _sender: object) -> None:
        # The solo pool sends this signal too.
        if billiard.current_process().name == "MainProcess" or _WORKER not in os.environ:
            return
        running = _state.default_app
        if running.main == self.app.main and not hasattr(running, "outbox"):
            self._attach(running)  # A spawned process runs an unpickled copy of the app.
        if running is self.app:
            self.stopping.in_pool_process = True
            self._start()

    def _on_ready(self, consumer: object) -> None:
        if self._health:
            self._health.watch_worker(consumer)
        if self.in_worker:
            bots = ", ".join(sorted(bot.bot_id for bot in registry)) or "none; set OUTBOX_BOTS"
            database = self.settings.mongo_db if self.settings.uses_mongo else "PostgreSQL"
            consumers = ", ".join(sorted(observers.ids())) or "none"
            _logger.info("outbox ready: database %s, bots: %s; observers: %s", database, bots, consumers)
            self.hints.prune()  # A beat that restarts often may never reach the prune interval.

    def _watch_beat(self, beat: Any) -> None:
        if beat.app is self.app and self.settings.health_file and not self.in_worker:
            HealthFile(self.app, self.settings).watch_beat(beat.scheduler)

    def _forward_notifications(self, beat: Any) -> None:
        """Turn PostgreSQL's notifications into hints. Beat does so because it is one process and does not fork."""
        if beat.app is self.app and self.settings.postgres_url and self.settings.hints:
            self.outbox.watch_lifecycle(lambda tenant_id: tenant_id and self.hints.wake(tenant_id))

    def _flush(self, _sender: object) -> None:
        """Send what is buffered. A pool process exits without running atexit handlers."""
        self.hints.flush()
        self.events.flush()
        self.outbox.flush_spans()
        self.outbox.flush_meters()

    def _abort(self) -> None:
        if self.stopping.in_pool_process:
            _logger.error("a task or bot ignored its time limit for OUTBOX_KILL_GRACE; ending its pool process")
            os._exit(1)
