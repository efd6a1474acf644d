"""The checks of an app and its settings that a worker makes when it starts."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

from celery.concurrency import get_implementation

from outbox_core.common.check_catalogue import Check
from outbox_core.common.ids import LIBRARY_PREFIXES
from outbox_core.engine.model.workers import CODE_FIELDS
from outbox_core.errors import ConfigurationError, OutboxError
from outbox_core.subscriptions.bots import registry
from outbox_core.tasks.awaiting import replies_by_message
from outbox_core.tasks.no_broker import has_no_broker
from outbox_core.tasks.periodic.entries import LEFT_TO_BEAT, NOT_DURABLE
from outbox_core.tasks.periodic.firing import LEAVE_TO_BEAT
from outbox_core.tasks.sending.selection import check_ordinary_tasks, durable_names, unused_patterns
from outbox_core.tasks.task import is_durable
from outbox_core.worker.celery.feeder import can_end_runs

if TYPE_CHECKING:
    from outbox_core.worker.celery.install import Installation

_MAX_NAMES = 10

_logger = logging.getLogger("tasks.worker")


def check_worker(installation: Installation, worker: Any) -> None:
    """Check the tasks, schedule, pool and backends. Raises ConfigurationError or StrictModeError."""
    check_ordinary_tasks(installation.app)
    _check_entries(installation)
    _check_pool(installation, worker)
    _check_result_backends(installation)


def check_other_workers(installation: Installation) -> None:
    """Check, in one read, that no live worker belongs to another environment. Raises ConfigurationError."""
    settings = installation.settings
    if not (settings.uses_mongo and settings.url_database):
        return
    try:
        workers = [worker for worker in installation.outbox.store.workers.all(without=CODE_FIELDS) if worker.alive]
    except OutboxError:  # A worker also starts while MongoDB is down.
        return
    for other in workers:
        if other.url_database not in {"", settings.url_database}:
            raise ConfigurationError(
                f"this worker's OUTBOX_MONGO_URL stands for the database {settings.url_database!r}, and that of "
                f"{other.name} for {other.url_database!r}, but both would run the tasks in {settings.mongo_db!r}, "
                f"because the URL does not choose the database; set OUTBOX_MONGO_DB to another name for this "
                f"worker and its senders, or to {settings.mongo_db!r} to share the work"
            )


def warn_of_mistakes(installation: Installation) -> None:
    """Log the problems that do not stop a worker, and the entries of `beat_schedule` that it does not fire."""
    if not installation.settings.uses_mongo and durable_names(installation.app):
        _logger.warning(
            "this worker has only PostgreSQL, so it neither relays nor runs durable tasks; set OUTBOX_MONGO_URL"
        )
    for pattern in unused_patterns(installation.app):
        _logger.warning("durable=%r matches none of this worker's tasks", pattern)
    _warn_of_ordinary_tasks(installation.app)
    if missing := installation.missing_settings():
        _logger.warning("this worker can exit when Redis fails; set %s", ", ".join(missing))
    _entries, reasons = installation.read_entries()
    for name, reason in reasons.items():
        level = logging.INFO if reason in {NOT_DURABLE, LEFT_TO_BEAT} else logging.WARNING
        _logger.log(level, "the entry %r of beat_schedule still depends on beat: %s", name, reason)


def _warn_of_ordinary_tasks(app: Any) -> None:
    ordinary = (name for name, task in app.tasks.items() if not (is_durable(task) or name.startswith(LIBRARY_PREFIXES)))
    names = ", ".join(sorted(ordinary)[:_MAX_NAMES])
    if names and has_no_broker(app):
        _logger.warning("without a broker, the calls of these ordinary tasks are refused: %s", names)
    if app.connection_for_read().get_transport_cls().driver_type == "memory":
        _logger.warning('memory:// loses the ordinary calls of other processes; without a broker, use "outbox://"')


def _check_entries(installation: Installation) -> None:
    entries, _reasons = installation.read_entries()
    for entry in entries.by_key.values():
        if entry.skipped:
            detail = f"{entry.warning}; {LEAVE_TO_BEAT}"
            installation.tasks.checks.fail_definition(Check.OVERRIDE_SKIPPED, entry.task_name, detail)


def _check_result_backends(installation: Installation) -> None:
    """Refuse `rpc://`. Where that only warns, the run does so, because its call may have `ignore_result`."""
    checks = installation.tasks.checks
    for name in durable_names(installation.app):
        task = installation.app.tasks[name]
        if has_no_broker(installation.app) and replies_by_message(task.backend):
            raise ConfigurationError('the result backend rpc:// needs a broker; use backend="outbox"')
        is_refused = checks.refuses(Check.RESULT_NEEDS_BROKER, name)
        if is_refused and not task.ignore_result and replies_by_message(task.backend):
            checks.fail_definition(Check.RESULT_NEEDS_BROKER, name, f"task {name} is durable, and uses rpc://")


def _check_pool(installation: Installation, worker: Any) -> None:
    if not installation.settings.limits.end_unrenewed_runs or can_end_runs(get_implementation(worker.pool_cls)):
        return
    runtime = installation.outbox.runtime
    tasks = installation.tasks
    consumed = set(installation.app.amqp.queues.consume_from)
    for name in (*tasks.keys(), *registry.ids()):
        flow = runtime.flow(name)
        handler = tasks.get(name)
        queue = handler.route.queue if handler else flow.queue or installation.duty_queues.effects
        if (flow.limited or flow.ordering_key or runtime.limits.tenant_slots) and queue in consumed:
            detail = f"{name} is limited or ordered, and this worker ignores OUTBOX_END_UNRENEWED_RUNS"
            tasks.checks.fail_definition(Check.UNRENEWED_RUNS_CONTINUE, name, detail)
