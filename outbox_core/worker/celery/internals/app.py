"""Patches and private names of Celery's app and of a worker's banner."""

from __future__ import annotations

from typing import Any


def hide_own_tasks(worker: Any) -> None:
    """List the outbox's own tasks in a worker's banner only when Celery lists its own, at the level DEBUG."""
    listed = getattr(worker, "tasklist", None)

    def tasklist(include_builtins: bool = True, sep: str = "\n") -> str:  # noqa: FBT001, FBT002 - Celery's signature
        return str(listed(include_builtins, sep, ("celery.", "outbox.")))  # type: ignore[misc]

    if listed is not None:
        worker.tasklist = tasklist


def django_fixup(app: Any) -> Any:
    """Return the Django fixup that Celery has installed for an app, or None."""
    return next(filter(None, app._fixups), None)
