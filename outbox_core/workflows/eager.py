"""The step log of an eager call, or of a task that was called as a function."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from outbox_core.engine.run.running import assigned
from outbox_core.engine.workflows.steps import Workflow
from outbox_core.tasks.current import current_step
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.values.hashing import read_arguments
from outbox_core.workflows.gate import RunGate
from outbox_core.workflows.path import RunPath
from outbox_core.workflows.table import StepTable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.engine.workflows.steps import StepKey, StepKind, StoredStep
    from outbox_core.tasks.values.hashing import Arguments, Given


class EagerLog:
    """Runs each step in place. Nothing is stored, resumed, retried or undone.

    It has the methods of `StepLog` that `step.run` needs. The other kinds of steps test for this class.
    """

    def __init__(self, task: Any, identity: str) -> None:
        self.task = task
        self.identity = identity
        self.version = max(getattr(task, "outbox_versions", ()), default=1)
        self.now = partial(datetime.now, UTC)
        self.started_at = self.now()
        self.gate = RunGate(task.name, self.now)
        self.table = StepTable(task, self.gate, self.now, Workflow(), {}, RunPath(Workflow(), 0))
        self.outcomes: dict[StepKey, tuple[Any, Exception | None]] = {}
        """What `get(propagate=False)` returns for each started call, and what `get` raises."""
        self.with_value = self.table.with_value
        self.result = self.table.value_of
        self.time_reached = partial(self.table.time_reached, self.started_at)

    def arguments(self, _key: StepKey, given: Given) -> Arguments:
        """Return the hashes of what a step is called with."""
        return read_arguments(given)

    def pass_paged(self, *_step: object) -> StoredStep | None:
        """Return None, because there are no pages."""
        return None

    @contextmanager
    def entered(self, key: StepKey, kind: StepKind, arguments: Arguments) -> Iterator[StoredStep]:
        """Yield a new step."""
        gate, table = self.gate, self.table
        with gate.lock:
            gate.require_open(key[0], kind)
            gate.require_awaited(ended=False)
            step = table.begin(key, kind, arguments)
            gate.in_progress.append(kind)
        try:
            yield step
        finally:
            with gate.lock:
                table.note_passed(table.steps.get(key) or replace(step, at=self.now()))
                table.note_moved(list(table.in_document), ())  # There is no document that could become full.
            gate.leave(kind)

    def raise_unawaited(self) -> None:
        """Raise the error of the first started call that has failed, unless the task has awaited or revoked it."""
        for key, is_revoked in self.table.open_calls.items():
            if not is_revoked and (error := self.outcomes[key][1]):
                raise error

    def before_work(self) -> None:
        """Refuse further work if the task has too many results."""
        self.table.require_results_fit()

    def limited(self, _step: StoredStep, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return the function, because an eager call has no time limits in Celery either."""
        return function

    @contextmanager
    def running(self, step: StoredStep) -> Iterator[None]:
        """Run a step's function in the block."""
        with assigned(current_step, (self, step)), assigned(current_batch, None):
            yield

    def record_value(self, step: StoredStep, value: object) -> StoredStep:
        """Return the step with its value, which is encoded as on a worker."""
        ended = self.with_value(step, value)
        self.table.note_stored(ended)
        return ended
