"""The ready-made Celery app: `install`, with dedicated queues and settings for surviving broker outages."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from billiard.context import get_spawning_popen
from celery import Celery, current_app, signals
from kombu.entity import Queue

from beat_schedule import TICKS
from outbox_core.settings import load_settings
from outbox_core.subscriptions.bots import registry
from outbox_core.tasks.no_broker import has_no_broker
from outbox_core.telemetry.logs import apply_format, configure_structlog
from outbox_core.worker.celery.beat import ticks
from outbox_core.worker.celery.broker import RETRY_SETTINGS
from outbox_core.worker.celery.install import DutyQueues, install
from outbox_core.worker.celery.internals.pool import shorten_process_exit
from tasks import transport
from tasks.broker import IsolatedSettings, broker_settings
from tasks.host import Host

if TYPE_CHECKING:
    import logging

DRAIN = "drain"
EFFECTS = "effects"
LIFECYCLE = "lifecycle"
MAINTENANCE = "maintenance"

_RESULT_WAIT_TENTHS = 20
"""How long an exiting pool process waits for its parent to read its results, in tenths of a second.

A parent stopped between receiving a task and starting it never reads them. The child would wait billiard's default of
30 seconds, after which many supervisors kill it. Unread results stay in the pipe, so a short wait loses nothing.
"""


class WorkerApp(Celery):
    """The outbox's app, which shares its processes and environment with the application's own."""

    def send_task(self, name: str, *args: Any, **options: Any) -> Any:  # noqa: ANN401 - Celery's signature
        """Publish a task, unless it would be dropped."""
        host.check_sending(name)
        return super().send_task(name, *args, **options)

    def __reduce__(self) -> Any:  # noqa: ANN401 - pickle's protocol
        if get_spawning_popen() is None:
            return super().__reduce__()
        return _in_spawned_child, (dict(self.conf.changes),)


def _in_spawned_child(conf: dict[str, Any]) -> Celery:
    """Return this module's app, so that a spawned pool process has the same tasks and hooks as a forked one."""
    os.environ["FORKED_BY_MULTIPROCESSING"] = "1"  # Celery 5.6 sets up task execution in the child only if told so.
    app.conf.update(conf)
    return app


def _declare_bot_queues(_hostname: object) -> None:
    """Add the bots' queues before a worker checks `-Q`. Without that option, it consumes them all."""
    if current_app.main != app.main:
        return
    installation.load_handlers()
    for name in sorted({bot.flow.queue for bot in registry} - {"", *app.amqp.queues}):
        app.amqp.queues.select_add(name, routing_key=name)


@signals.after_setup_logger.connect
@signals.after_setup_task_logger.connect
def _apply_log_format(logger: logging.Logger, **_kwargs: object) -> None:
    """Celery still controls levels, files and stdout redirection. `plain` keeps its format and only redacts secrets."""
    apply_format(logger, settings.log_format)
    configure_structlog(settings.log_format)


@signals.worker_process_init.connect
def _shorten_exit(**_kwargs: object) -> None:
    shorten_process_exit(_RESULT_WAIT_TENTHS)


transport.register()
settings = load_settings()

app = WorkerApp(
    "outbox",
    # An application that imports this for `outbox` keeps its own current app; a worker sets its own anyway.
    set_as_current=False,
)
object.__setattr__(app.conf, "__class__", IsolatedSettings)  # Celery has no option for the class of its settings.
app.conf.update(
    **broker_settings(settings),
    **RETRY_SETTINGS,
    broker_connection_retry_on_startup=True,
    task_publish_retry_policy={"max_retries": 1, "interval_start": 0, "interval_step": 0.2, "interval_max": 0.2},
    accept_content=["json"],
    task_serializer="json",
    result_accept_content=["json"],
    task_ignore_result=True,
    task_acks_late=False,
    task_queues=[Queue(name) for name in (DRAIN, EFFECTS, LIFECYCLE, MAINTENANCE)],  # type: ignore[no-untyped-call]  # kombu's
    task_default_queue=MAINTENANCE,
    task_create_missing_queues=False,
    task_routes={tick.task: {"queue": tick.queue} for tick in TICKS},
    worker_consumer="tasks.consumer:Consumer",
    worker_disable_prefetch=True,
    worker_prefetch_multiplier=1,
    worker_proc_alive_timeout=30,
    worker_send_task_events=True,  # Required by Flower.
    task_send_sent_event=False,
    worker_cancel_long_running_tasks_on_connection_loss=False,
    beat_scheduler="tasks.beat:Scheduler",  # In memory; tick times are stored in the database.
    beat_max_loop_interval=5,
    enable_utc=True,
)
app.conf.beat_schedule = {} if has_no_broker(app) else ticks(settings.limits)

outbox = install(app, settings)
host = Host(app)
installation = app.outbox_installation
installation.dedicated_queues = DutyQueues(effects=EFFECTS, drain=DRAIN, lifecycle=LIFECYCLE, maintenance=MAINTENANCE)
installation.scope = host.scope
installation.after_loading = host.attach
installation.connect(signals.celeryd_init, _declare_bot_queues)
