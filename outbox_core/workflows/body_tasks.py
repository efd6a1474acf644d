"""Find and end the asyncio tasks that the async body of a `step.transaction` has left running.

They must end before the transaction does, because a later write in its session would commit by itself.
"""

from __future__ import annotations

import asyncio
from itertools import pairwise
from pathlib import PurePath
from typing import Any

from outbox_core.engine.run.branches import current_branches
from outbox_core.workflows.unawaited import refers_to

_LIBRARY_DIRECTORIES = frozenset({"site-packages", "dist-packages"})


class BodyTasks:
    """The asyncio tasks that descend from one call of a body. `module` is the application's, such as the task's."""

    def __init__(self, session: object, module: str) -> None:
        self._session = session
        self._own_packages = {"outbox_core", module.partition(".")[0]}
        self._earlier = asyncio.all_tasks()

    async def end(self) -> list[str]:
        """Cancel and await the unfinished tasks. Return the names of those that the body had not cancelled itself."""
        names = []
        while tasks := self._unfinished():
            for task in tasks:
                if not task.cancelling():
                    names.append(getattr(task.get_coro(), "__qualname__", task.get_name()))
                    task.cancel()
            await asyncio.wait(tasks)
        return names

    def _unfinished(self) -> list[asyncio.Task[Any]]:
        new = asyncio.all_tasks() - self._earlier
        branches = current_branches.get()
        if branches is None:  # Only the outbox's event loop records which task has started which.
            return [task for task in new if self._has_session(task)]
        lineages = branches.unfinished() if new else {}
        return [task for task, lineage in lineages.items() if not any(map(self._is_independent, lineage))]

    def _is_independent(self, task: asyncio.Task[Any]) -> bool:
        """Return whether a task is older than the body, or a library's own, such as a client's monitor."""
        return task in self._earlier or (self._runs_library(task) and not self._has_session(task))

    def _runs_library(self, task: asyncio.Task[Any]) -> bool:
        code = getattr(task.get_coro(), "cr_code", None)
        parts = PurePath(code.co_filename).with_suffix("").parts if code else ()
        packages = [name for directory, name in pairwise(parts) if directory in _LIBRARY_DIRECTORIES]
        return bool(packages) and packages[-1] not in self._own_packages

    def _has_session(self, task: asyncio.Task[Any]) -> bool:
        return refers_to(task.get_coro(), [self._session])
