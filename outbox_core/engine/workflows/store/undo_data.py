"""What retention and erasure must leave, so that a task's undos can still be called; see `undos.py`."""

from __future__ import annotations

from datetime import timedelta
from typing import TYPE_CHECKING

from outbox_core.engine.model.states import State
from outbox_core.engine.workflows.store.undos import UNDO, is_undo_due

if TYPE_CHECKING:
    from outbox_core.engine.model.stored import StoredEffect

UNDONE_RENEWAL = timedelta(days=1)
"""How often the retention of a done task begins again while its undo is unfinished or has failed."""


def uncalled_undos(task: StoredEffect) -> str:
    """Return why erasing a task that has ended would drop undos, as the rest of a sentence about it, or ""."""
    if task.state == State.FAILED and task.name == UNDO:
        return "has not called all the undos of its task; retry it, or cancel it to drop them"
    if task.state == State.FAILED and task.has_undo and not task.skips_undo:
        return "has undos that have not run; cancel it first, which runs them unless you add --without-undo"
    if is_undo_due(task):
        return "has undos that have not run; let a worker start them"
    return ""
