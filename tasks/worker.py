"""Signal handlers for the health checks and shutdown of the ready-made app's workers."""

from __future__ import annotations

from typing import Any

import billiard.pool
from celery import signals

from tasks import clock, deployments
from tasks.app import app

_RESULT_WAIT_TENTHS = 20
"""How long an exiting pool process waits for its parent to read its results, in tenths of a second.

A parent stopped between receiving a task and starting it never reads them. The child would wait billiard's default of
30 seconds, after which many supervisors kill it. Outbox tasks return nothing, so a short wait loses nothing.
"""


@signals.worker_ready.connect
@signals.task_received.connect
def _compare_clocks(**_kwargs: object) -> None:
    """Recheck hourly, because clocks can change. An idle worker discards no tasks and needs no check."""
    clock.check_in_background("worker")


@signals.worker_ready.connect
@signals.task_received.connect
def _check_broker(sender: Any, **_kwargs: object) -> None:  # noqa: ANN401 - Celery's consumer
    if sender.app is app:
        deployments.check_in_background()


@signals.task_revoked.connect
def _note_discarded(expired: bool = False, **_kwargs: object) -> None:  # noqa: FBT001, FBT002 - the signal's
    if expired:
        clock.note_discarded()


@signals.worker_process_init.connect
def _shorten_exit(**_kwargs: object) -> None:
    billiard.pool.GUARANTEE_MESSAGE_CONSUMPTION_RETRY_LIMIT = _RESULT_WAIT_TENTHS
