"""Make a worker or beat report an error in the outbox's start, and exit.

Celery's signals swallow exceptions, its consumer takes an OSError for a lost connection, and its pool replaces a
process that exits. In each case the worker would go on without running durable tasks.
"""

from __future__ import annotations

import os
import signal
import tempfile
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from outbox_core.common.redaction import redact
from outbox_core.common.terminal import Exit, report_error, say
from outbox_core.errors import ConfigurationError, StrictModeError

if TYPE_CHECKING:
    from collections.abc import Iterator


def report_failed_start(error: Exception) -> int:
    """Print the error on stderr, and return the exit code. A wrong setting or definition needs no traceback."""
    if isinstance(error, ConfigurationError | StrictModeError):
        return report_error(error)
    say(redact("".join(traceback.format_exception(error)).rstrip()))
    say(redact(f"outbox: cannot start, because of {type(error).__name__}: {error}"))
    return Exit.REFUSED


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Report an exception in the block or the decorated function, and raise SystemExit instead."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - it is reported
        raise SystemExit(report_failed_start(error)) from None


def request_shutdown(pid: int, token: str) -> None:
    """Begin the warm shutdown of a worker, if this process is that worker or its child.

    Celery would then exit with 0, so a file tells `set_exit_code` the cause. A spawned process shares nothing else.
    """
    if pid not in {os.getpid(), os.getppid()}:
        return
    with suppress(OSError):
        _marker(token).touch()
    os.kill(pid, signal.SIGTERM)


def set_exit_code(worker: Any, token: str) -> None:
    """Make a worker that is shutting down exit with an error, if `request_shutdown` has been called."""
    with suppress(OSError):
        _marker(token).unlink()
        worker.exitcode = Exit.REFUSED


def _marker(token: str) -> Path:
    return Path(tempfile.gettempdir(), f"outbox-failed-start-{token}")
