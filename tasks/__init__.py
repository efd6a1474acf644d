"""The ready-made Celery app: `celery -A tasks worker|beat|flower`, and its `outbox`.

This package only configures the app. The code that makes a task durable is in `outbox_core`:

- Claims: `Claimer` in engine/dispatch/claimer.py makes them, and engine/store/claiming.py writes them.
- Leases: `HeldJobs.renew` in engine/settle/held.py renews them, and engine/settle/recovery.py reclaims expired ones.
- The fence: `edge_filter` in engine/store/transitions_codec.py lets only an effect's current claim store its outcome.
"""

from __future__ import annotations

import sys
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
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


def _applications_module() -> ModuleSpec | None:
    """Find another `tasks` that this package hides, as one in an editable install."""
    path = [
        entry
        for entry in sys.path
        if not Path(entry, "tasks", "transport.py").exists() or not Path(entry, "outbox_core").exists()
    ]
    specs = (
        finder.find_spec(__name__, path if finder is PathFinder else None)
        for finder in sys.meta_path
        if hasattr(finder, "find_spec")
    )
    return next((spec for spec in specs if spec and spec.origin and spec.origin != __file__), None)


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
if (_spec := _applications_module()) and _spec.loader:
    sys.modules[__name__] = module_from_spec(_spec)
    _spec.loader.exec_module(sys.modules[__name__])
elif not _folders:
    _load()
