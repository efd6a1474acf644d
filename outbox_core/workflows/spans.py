"""Give a span to each step that a run does not replay.

A step has one span for each try. That of a function covers the function and the write of its result. That of a call or
a sleep is in the run that begins it, and that of a wait for a signal is in the run in which the wait ends.
"""

from __future__ import annotations

import asyncio
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from celery.exceptions import Ignore, Reject, Retry

from outbox_core.common.copying import replaced
from outbox_core.common.redaction import redact, without_values
from outbox_core.common.user_code import is_shutdown
from outbox_core.engine.run.branches import RunSuspended
from outbox_core.engine.run.running import failure_from_exception
from outbox_core.engine.telemetry.traces import is_past_trace
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.engine.workflows.store.undos import UNDO
from outbox_core.errors import BotOverstayedError, RetryLater
from outbox_core.tasks.current import current_attempt

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from outbox_core.engine.model.outcomes import Failed
    from outbox_core.engine.telemetry.context import OpenSpan
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.workflows.failures import StepFailures
    from outbox_core.workflows.table import StepTable

_NOT_FAILURES = (RunSuspended, asyncio.CancelledError, GeneratorExit, Ignore, Retry, RetryLater)


class StepSpans:
    """The spans of one run's steps. A run has this part only if traces are on."""

    def __init__(self, run: ClaimedTask, table: StepTable, failures: StepFailures) -> None:
        self._run = run
        self._table = table
        self._failures = failures
        self._attempt = current_attempt.get()
        self._open: dict[StepKey, OpenSpan] = {}
        """The spans of the steps whose work has begun. A run can enter a step and end before that, as in a shutdown."""
        self._has_taken_signal = False

    @contextmanager
    def around(self, step: StoredStep) -> Iterator[None]:
        """Surround a step that the run has entered, and end its span unless it was replayed or has to wait."""
        if step.has_result or (step.kind in {StepKind.SLEEP, StepKind.CALL} and step.key in self._table.steps):
            yield
            return
        try:
            yield
        except BaseException as error:
            failure = self._failure(step, error)
            is_sleeping = step.kind is StepKind.SLEEP and step.key in self._table.steps
            if failure or is_sleeping or step.key in self._open:
                self._end(step, failure)
            raise
        self._end(step, None)

    def inside(self, step: StoredStep) -> AbstractContextManager[None]:
        """Make the step's span the current one in a block that does its work."""
        if step.key not in self._open:
            self._open[step.key] = self._start(step)
        return self._open[step.key].current()

    def _end(self, step: StoredStep, failure: Failed | None) -> None:
        span = self._open.pop(step.key, None) or self._start(self._table.steps.get(step.key, step))
        span.end(failure)

    def _start(self, step: StoredStep) -> OpenSpan:
        """Start a span. One run of an entity can take any number of signals, so each further one starts a trace."""
        run = self._run
        what = "undo" if run.effect.name == UNDO else "step"  # An undo has the name of the step that it undoes.
        hidden = self._attempt.hidden if self._attempt else ()
        signal = self._table.workflow.signal_of(step)
        step = replaced(step, name=without_values(step.name, hidden))
        own = "reply" if step.kind is StepKind.REPLY else redact(step.name)  # A reply's name has an id.
        name = f"outbox {what} {own}"
        if signal is None:
            return run.runtime.spans.step(run.job, name, step)
        signal = replace(signal, name=without_values(signal.name, hidden))
        is_root = self._has_taken_signal and is_past_trace(run.effect, step.number - 1)
        self._has_taken_signal = True
        return run.runtime.spans.step(run.job, name, step, signal, is_root=is_root)

    def _failure(self, step: StoredStep, ending: BaseException) -> Failed | None:
        """Describe the step's error without secrets. A step that will be retried hides its error in a suspension."""
        error = next((error for error, failed in self._failures.errors if failed.key == step.key), ending)
        if isinstance(error, Retry):
            error = error.exc or error.__context__ or error
        if isinstance(error, _NOT_FAILURES) or (isinstance(error, Reject) and error.requeue):
            return None
        if not isinstance(error, Exception | BotOverstayedError) and is_shutdown(error):
            return None
        return failure_from_exception(error, [*(self._attempt.hidden if self._attempt else ()), *self._table.secrets()])
