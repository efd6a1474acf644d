"""Move the finished steps of a claimed run to pages; see `engine/workflows/pages.py`."""

from __future__ import annotations

import threading
from contextlib import nullcontext
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.common.ids import is_built_in
from outbox_core.engine.model.stored_queues import is_paged
from outbox_core.engine.workflows.pages import is_enough_for_page, movable_steps, ranges_with_page
from outbox_core.engine.workflows.steps import MAX_STEP_BYTES
from outbox_core.engine.workflows.store.pages import new_page
from outbox_core.tasks.steps.undoing import UndoingStepLog

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.running.claimed import ClaimedTask

_LARGE_BYTES = 10_000
_FIRST_CHECK = timedelta(minutes=1)
"""When the sweep first checks that a page is in use. A stalled worker can store one after its task was erased."""


class PagingStepLog(UndoingStepLog):
    """Moves steps before it stores another, so that the task's document stays small."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        super().__init__(task, run, is_leaving, transaction)
        self._storing_large = threading.Lock()

    @property
    def has_pages(self) -> bool:
        """Whether the task has moved steps to pages, in this run or an earlier one."""
        return is_paged(self.run.effect.queue) or any(step.pages for step in list(self._in_document.values()))

    def record(self, step: StoredStep) -> StoredStep:
        """Store large results one at a time, so that those of parallel steps move before they fill the document."""
        with self._storing_large if step.size > _LARGE_BYTES else nullcontext():
            return super().record(step)

    def after_transaction(self, step: StoredStep) -> None:
        """Make room for the results of parallel transactions, which have all passed `before_work` already."""
        if step.size > _LARGE_BYTES and len(self.in_progress) > 1:
            self.record_caught()

    def record_caught(self) -> None:
        """Also move steps to a page, if there are enough."""
        super().record_caught()
        with self._writing:
            self._move_steps()

    def _require_room(self, step: StoredStep, freed: int = 0) -> None:
        """Parallel steps can finish faster than they are moved, so those that are about to move do not count."""
        with self._lock:
            is_parallel = len(self.in_progress) > 1 and self._in_document
            movable = sum(self._in_document[position].size for position in self._movable()) if is_parallel else 0
            super()._require_room(step, freed + min(movable, MAX_STEP_BYTES))

    def _movable(self) -> dict[int, int]:
        needed = {step.key for step in self._workflow.set_aside}  # The late end of an abandoned call looks for it.
        return movable_steps(self._in_document, needed, self.now())

    def _move_steps(self) -> None:
        with self._lock:
            if self.path.expected is not None or not is_enough_for_page(self._in_document):
                return
            movable = self._movable()
            steps = {position: replace(self._in_document[position], pages=()) for position in movable}
        if not is_enough_for_page(steps) or is_built_in(self.task.name):
            return
        page = new_page(self.run.effect.effect_id, steps)
        ranges = ranges_with_page(self._in_document, movable, page.chunk_id)
        self._store_chunks([page], _FIRST_CHECK)
        self._patiently(partial(self.run.store.effects.record_page, self.run.claim, steps, ranges))
        with self._lock:
            for position, own in ranges:
                self._in_document[position] = replace(self._in_document[position], pages=own)
            size = sum(self._in_document.pop(position).size for position in steps)
            self._size -= size
            self._paged_size += size
