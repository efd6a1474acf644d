"""Discard the dead letters that are older than OUTBOX_DEAD_LETTER_RETENTION, except those of called tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from outbox_core.engine.model.dead_letters import LetterKind
from outbox_core.tasks.states import TaskState

if TYPE_CHECKING:
    from datetime import timedelta

    from outbox_core.operations.tasks.api import TaskOperatorMethods

_BY = "outbox"
_WHY = "older than OUTBOX_DEAD_LETTER_RETENTION"
_INTERVAL_S = 300.0


def discard_old_letters(outbox: TaskOperatorMethods, keep: timedelta) -> float:
    """Discard them as an operator would, and return the seconds until the next pass. Raises TransientError."""
    uses_mongo = outbox.settings.uses_mongo
    database = outbox.store if uses_mongo else outbox.lifecycle
    until = database.maintenance.now() - keep
    if uses_mongo:
        failed = outbox.find_tasks(kind="bot,projection", state=TaskState.FAILED, until=until)
        failed.change("cancel", by=_BY, why=_WHY)
    outbox.dead_letters(kind=(LetterKind.EVENT, LetterKind.DELIVERY), until=until).discard(by=_BY, why=_WHY)
    return _INTERVAL_S * outbox.runtime.entropy.jitter()
