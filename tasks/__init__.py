"""The ready-made Celery app: `celery -A tasks worker|beat|flower`, and its `outbox`."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from celery import Celery

    from outbox_core import Outbox

    app: Celery
    outbox: Outbox

__all__ = ["app", "outbox"]


def _applications_folders() -> list[str]:
    """Return the other `tasks` folders on the path that have modules but no `__init__.py`, which this package hides."""
    folders = (Path(entry, "tasks").absolute() for entry in sys.path)
    return [str(one) for one in folders if not (one / "__init__.py").exists() and next(one.glob("**/*.py"), None)]


def _load() -> None:
    import click  # noqa: PLC0415 - an application that only uses its own folder loads nothing of ours

    from outbox_core.common.terminal import report_error  # noqa: PLC0415 - as above
    from outbox_core.errors import ConfigurationError  # noqa: PLC0415 - as above

    try:
        from tasks.app import app, outbox  # noqa: PLC0415 - as above
    except ConfigurationError as error:
        if click.get_current_context(silent=True) is None:
            raise
        # On the command line, exit with a one-line error instead of a traceback.
        raise SystemExit(report_error(error)) from None
    globals().update(app=app, outbox=outbox)


def __getattr__(name: str) -> Any:  # noqa: ANN401 - each name has its own type, above
    if name not in __all__ or any(Path(folder, "app.py").exists() for folder in _folders):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    _load()
    return globals()[name]


_folders = _applications_folders()
__path__[:0] = _folders
if not _folders:
    _load()
