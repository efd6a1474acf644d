"""How a worker and a beat log: Celery sets its handlers up, and they write in the format of OUTBOX_LOG_FORMAT.

What Celery decides stays its own: levels, files, and what is printed becoming lines. `plain` leaves its form as well,
without the secrets that a line may hold (O07).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from celery import signals

from outbox_core.adapters.logs import apply_format, configure_structlog
from tasks.app import settings

if TYPE_CHECKING:
    import logging


@signals.after_setup_logger.connect
@signals.after_setup_task_logger.connect
def _write_in_format(logger: logging.Logger, **_given: object) -> None:
    apply_format(logger, settings.log_format)
    configure_structlog(settings.log_format)
