"""What a worker does at its start and its end, beside running tasks."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any

import billiard.pool
from celery import signals

from outbox_core.bots import load_bots, observers, registry
from outbox_core.cli.group import tell
from outbox_core.cli.opening import import_from_here
from outbox_core.domain.errors import ConfigurationError, OutboxError
from tasks import clock, deployments
from tasks.app import app, hints, host, outbox, settings, slice_hard_limit_s, stopping

if TYPE_CHECKING:
    from collections.abc import Callable

_logger = logging.getLogger(__name__)

TOLD_WITHIN_TENTHS = 20
"""How long, in tenths of a second, a pool's child that ends waits for its parent to read what the last tasks returned.

A parent that is told to stop in the moment between a task's message and its start reads nothing more of that child,
which then waits for billiard's 30 seconds: as long as many a supervisor waits before it kills. Our tasks return
nothing, and what they did is in the rows.
"""


@signals.worker_init.connect
def _prepare(**_given: object) -> None:
    """Import the bots and ensure the schema, in the pool's parent, before it forks.

    The connection is closed again: a MongoDB client does not survive a fork. What no restart by itself can mend ends
    the worker with one line.
    """
    _or_exit(_load_bots)
    _or_exit(_ensure_schema)


def _load_bots() -> None:
    import_from_here()
    load_bots(settings.bots)
    host.attach()
    for task, known in (
        ("outbox.run_turn", registry),
        ("outbox.run_slice", registry),
        ("outbox.poll_consumer", observers),
    ):
        known.check(settings.limits)
        longest = known.longest_limit(settings.limits)
        app.tasks[task].time_limit = slice_hard_limit_s(longest.total_seconds())
    # A turn drains for up to a slice's time before it runs anything.
    app.tasks["outbox.run_turn"].time_limit += settings.limits.slice_time.total_seconds()


def _ensure_schema() -> None:
    try:
        applied = outbox.ensure_schema()
    except ConfigurationError:
        raise
    except OutboxError as error:
        _logger.warning("the schema could not be ensured (%s); run `outbox schema` where that is allowed", error)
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
        raise SystemExit(tell(error)) from None


@signals.worker_ready.connect
def _tell_ready(**_given: object) -> None:
    bots = ", ".join(sorted(one.bot_id for one in registry)) or "none; set OUTBOX_BOTS"
    told = ", ".join(sorted(observers.ids())) or "none"
    _logger.info("outbox ready: database %s, bots: %s; observers: %s", settings.mongo_db, bots, told)
    # Not before: an alarm that is raised before Celery has set up its logs reaches none of their handlers.
    clock.check_in_background("worker")


@signals.task_received.connect
def _compare_clocks(**_given: object) -> None:
    """Once an hour: a clock may go wrong, or right, while a worker runs. One that takes no task discards none."""
    clock.check_in_background("worker")


@signals.worker_ready.connect
def _prune_at_start(**_given: object) -> None:
    """Beat counts the hours from its own start: where it is restarted every day or so, they would never be over."""
    hints.prune()


@signals.worker_ready.connect
@signals.task_received.connect
def _check_broker(sender: Any, **_given: object) -> None:  # noqa: ANN401 - Celery's consumer
    if sender.app is app:
        deployments.check_in_background()


@signals.task_revoked.connect
def _note_discarded(expired: bool = False, **_given: object) -> None:  # noqa: FBT001, FBT002 - the signal's
    if expired:
        clock.note_discarded()


@signals.worker_shutting_down.connect
def _tell_children(**_given: object) -> None:
    stopping.set()


@signals.worker_process_init.connect
def _prepare_pool_process(**_given: object) -> None:
    if billiard.current_process().name == "MainProcess":
        return  # The solo pool sends this signal too.
    billiard.pool.GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT = TOLD_WITHIN_TENTHS
    stopping.in_pool_process = True
    _or_exit(_load_bots)  # A spawned process inherits no imports.


@signals.worker_process_shutdown.connect
def _send_what_is_queued(**_given: object) -> None:
    hints.flush()
    # A pool's child ends without what a process does at its end.
    outbox.flush_spans()
    outbox.flush_meters()


@signals.worker_shutdown.connect
def _hand_on_what_was_counted(**_given: object) -> None:
    """Where the pool is threads of this process, their counts are its own."""
    outbox.flush_meters()
