"""The full names of tasks, for those that are stored under a short form. A pause by pattern matches the full name."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from outbox_core.common.ids import task_bot_id
from outbox_core.engine.model.stored_queues import StoredQueue

if TYPE_CHECKING:
    from outbox_core.engine.store.store import Store
    from outbox_core.tasks.registry import Tasks

_ENDS_WITH_HASH = re.compile(r"-[0-9a-f]{8}$")


class FullNames:
    """Finds the names in this process's `tasks`, or else in workers' reports."""

    def __init__(self, store: Store) -> None:
        self.tasks: Tasks = {}
        self._workers = store.workers

    def of(self, stored_name: str) -> str | None:
        """Return the name of which `task_bot_id` has made this one, or None if unknown. May raise TransientError."""
        if not _ENDS_WITH_HASH.search(stored_name):
            return stored_name
        if handler := self.tasks.get(stored_name):
            return handler.name_and_queue(StoredQueue())[0]
        reported = (name for worker in self._workers.recent() for name in worker.full_names)
        return next((name for name in reported if task_bot_id(name) == stored_name), None)
