"""The Celery layer: `celery -A tasks worker|beat|flower`, and its `outbox`."""

from __future__ import annotations

import click

from outbox_core.common.terminal import report_error
from outbox_core.errors import ConfigurationError

try:
    from tasks.app import app, outbox
except ConfigurationError as error:
    if click.get_current_context(silent=True) is None:
        raise
    # On the command line, exit with a one-line error instead of a traceback.
    raise SystemExit(report_error(error)) from None

__all__ = ["app", "outbox"]
