"""Apply OUTBOX_LOG_FORMAT to the log handlers of Celery workers and beat.

Celery still controls levels, files and stdout redirection. `plain` keeps its format and only redacts secrets (O07).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from celery import signals

from outbox_core.telemetry.logs import apply_format, configure_structlog
from tasks.app import settings

if TYPE_CHECKING:
    import logging


@signals.after_setup_logger.connect
@signals.after_setup_task_logger.connect
def _apply_log_format(logger: logging.Logger, **_kwargs: object) -> None:
    apply_format(logger, settings.log_format)
    configure_structlog(settings.log_format)
