"""Celery signal handlers for worker startup, health checks and shutdown."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

import billiard.pool
from celery import signals

from outbox_core.bots import load_bots, observers, registry
from outbox_core.cli.group import report_error
from outbox_core.cli.opening import import_from_here
from outbox_core.domain.errors import ConfigurationError, OutboxError
from tasks import clock, deployments
from tasks.app import app, hints, host, outbox, settings, slice_hard_limit_s, stopping

if TYPE_CHECKING:
    from collections.abc import Callable

_logger = logging.getLogger(__name__)

_RESULT_WAIT_TENTHS = 20
"""How long an exiting pool process waits for its parent to read its results, in tenths of a second.

A parent stopped between receiving a task and starting it never reads them. The child would wait billiard's default of
30 seconds, after which many supervisors kill it. Outbox tasks return nothing, so a short wait loses nothing.
"""


@signals.worker_init.connect
def _prepare(**_kwargs: object) -> None:
    """Import the bots and apply the schema in the pool's parent, before it forks.

    The connection is then closed, because a MongoDB client is not fork-safe. A ConfigurationError stops the worker with
    a one-line message.
    """
    _or_exit(_load_bots)
    _or_exit(_ensure_schema)


def _load_bots() -> None:
    import_from_here()
    load_bots(settings.bots)
    host.attach()
    for task, handlers in (
        ("outbox.run_turn", registry),
        ("outbox.run_slice", registry),
        ("outbox.poll_consumer", observers),
    ):
        handlers.check(settings.limits)
        longest = handlers.longest_limit(settings.limits)
        app.tasks[task].time_limit = slice_hard_limit_s(longest.total_seconds())
    # A turn drains for up to SLICE_TIME before it runs anything.
    app.tasks["outbox.run_turn"].time_limit += settings.limits.slice_time.total_seconds()


def _ensure_schema() -> None:
    try:
        applied = outbox.ensure_schema()
    except ConfigurationError:
        raise
    except OutboxError as error:
        _logger.warning(
            "the schema could not be ensured (%s); run `outbox schema` as a user with the required privileges", error
        )
    else:
        for step in applied:
            _logger.info("schema step applied: %s", step)
    finally:
        outbox.close()


def _or_exit(step: Callable[[], None]) -> None:
    try:
        step()
    except ConfigurationError as error:
        # SystemExit passes through Celery's signals, which swallow and log any other exception.
        raise SystemExit(report_error(error)) from None


@signals.worker_ready.connect
def _tell_ready(**_kwargs: object) -> None:
    bots = ", ".join(sorted(bot.bot_id for bot in registry)) or "none; set OUTBOX_BOTS"
    consumers = ", ".join(sorted(observers.ids())) or "none"
    _logger.info("outbox ready: database %s, bots: %s; observers: %s", settings.mongo_db, bots, consumers)
    # Any earlier, Celery's log handlers would not be set up to receive the alarm.
    clock.check_in_background("worker")


@signals.task_received.connect
def _compare_clocks(**_kwargs: object) -> None:
    """Recheck hourly, because clocks can change. An idle worker discards no tasks and needs no check."""
    clock.check_in_background("worker")


@signals.worker_ready.connect
def _prune_at_start(**_kwargs: object) -> None:
    """Prune at startup, because a beat that restarts often may never reach the prune interval."""
    hints.prune()


@signals.worker_ready.connect
@signals.task_received.connect
def _check_broker(sender: Any, **_kwargs: object) -> None:  # noqa: ANN401 - Celery's consumer
    if sender.app is app:
        deployments.check_in_background()


@signals.task_revoked.connect
def _note_discarded(expired: bool = False, **_kwargs: object) -> None:  # noqa: FBT001, FBT002 - the signal's
    if expired:
        clock.note_discarded()


@signals.worker_shutting_down.connect
def _stop_pool_processes(**_kwargs: object) -> None:
    stopping.set()


@signals.worker_process_init.connect
def _prepare_pool_process(**_kwargs: object) -> None:
    if billiard.current_process().name == "MainProcess":
        return  # The solo pool sends this signal too.
    billiard.pool.GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT = _RESULT_WAIT_TENTHS
    stopping.in_pool_process = True
    _or_exit(_load_bots)  # A spawned process inherits no imports.


@signals.worker_process_shutdown.connect
def _flush_pool_process(**_kwargs: object) -> None:
    hints.flush()
    # A pool process exits without running atexit handlers.
    outbox.flush_spans()
    outbox.flush_meters()


@signals.worker_shutdown.connect
def _flush_main_process(**_kwargs: object) -> None:
    """Flush the metrics that a thread pool records in the main process."""
    outbox.flush_meters()
