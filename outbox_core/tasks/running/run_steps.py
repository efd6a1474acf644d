"""The steps of one run of a task."""

from __future__ import annotations

import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from outbox_core.common.user_code import reraise_shutdown
from outbox_core.engine.workflows.paths import WITHOUT_STEPS
from outbox_core.errors import (
    ConfigurationError,
    InvalidInputError,
)
from outbox_core.tasks.output.writing import RunOutput
from outbox_core.tasks.sql.uses import refusal_of
from outbox_core.tasks.steps.log import Suspension
from outbox_core.tasks.steps.retrying import prepare_step_retries

if TYPE_CHECKING:
    from collections.abc import Iterator

    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.running.run_state import RunState
    from outbox_core.tasks.running.worker_state import WorkerState
    from outbox_core.tasks.steps.checked import CheckedStepLog
    from outbox_core.tasks.task import DurableTask


class RunSteps:
    """Creates the run's step log when the body first needs it. Until then, `log` is None."""

    def __init__(
        self, task: DurableTask, run: ClaimedTask, state: RunState, worker: WorkerState, log_class: type[CheckedStepLog]
    ) -> None:
        self._task = task
        self._run = run
        self._state = state
        self._worker = worker
        self._log_class = log_class
        self._lock = threading.Lock()
        self._early_writes: list[str] = []
        self._early_call = ""
        self._started_at = run.now()
        self._is_inside_autoretry = False
        self.output = RunOutput(task, run, state, self._section)
        self.log: CheckedStepLog | None = None
        self.final_error: BaseException | None = None
        """The error with which the function has ended, if `autoretry_for` must not retry it."""
        prepare_step_retries(task)

    def open(self) -> CheckedStepLog:
        """Return the run's steps. Raises ConfigurationError outside the task's body."""
        if not self._state.body_started or self._state.body_ended:
            raise ConfigurationError(f"task {self._task.name}: only its body can have steps, not its handlers")
        with self._lock:
            if self.log is None:
                self.log = self._log_class(self._task, self._run, self._worker.is_leaving, self._state.transaction)
                self._run.note_steps()
                self.log.refusal = refusal_of(self._run.effect)
                self.log.output = self.output
                self.log.started_at = self._started_at
                self.log.is_inside_autoretry = self._is_inside_autoretry
                for what in self._early_writes:
                    self.log.path.note_unrecorded(what)
                if self._early_call:
                    self.log.note_loose_call(self._early_call)
        return self.log

    def _section(self) -> int | None:
        """Return how many steps the run has passed, or None while it runs code that another run executes too.

        That is the code before a stored step, and the code that runs while a wait ends the run.
        """
        log = self.log
        if log is None:
            workflow = self._run.call.workflow
            return None if workflow and any(step.has_result for step in workflow.steps.values()) else 0
        has_caught_up = log.has_progressed or (log.path.expected is None and log.path.has_passed_finished_steps())
        return log.passed if has_caught_up and log.stopped is None else None

    @contextmanager
    def retrying(self) -> Iterator[None]:
        """Surround the task's function inside `autoretry_for`, and raise the error that the function was not shown."""
        self._is_inside_autoretry = True
        if self.log is not None:
            self.log.is_inside_autoretry = True
        try:
            yield
        except BaseException as error:  # The function may raise anything after a step has ended its run.
            reraise_shutdown(error)
            hidden = self._take_hidden_error()
            if hidden is None:
                self.final_error = error if self.log is not None and self.log.is_final(error) else None
                raise
            self._run.job.errors.append(error)
        else:
            hidden = self._take_hidden_error()
        if hidden is not None:
            raise hidden

    def _take_hidden_error(self) -> Exception | None:
        self._is_inside_autoretry = False
        return None if self.log is None else self.log.take_hidden_error()

    def check_call(self, what: str, *, has_id: bool) -> None:
        """Check a call, event or signal that the body makes outside its steps."""
        if self.log is not None and not self._state.body_ended:
            self.log.check_call(what, has_id=has_id)

    def note_loose_call(self, what: str) -> None:
        """Note a call, event or signal that the body has made outside its steps."""
        if not self._state.body_started or self._state.body_ended:
            return
        if self.log is None:
            self._early_call = self._early_call or what
        else:
            self.log.note_loose_call(what)

    def check_write(self, what: str) -> None:
        """Check a write that the body makes outside its steps, and that no earlier run has made."""
        if self.log is None:
            self._early_writes.append(what)
        elif not self._state.body_ended:
            self.log.check_write(what)

    def refuse(self, refusal: InvalidInputError) -> None:
        """Note that a `run_once` of this run was refused."""
        if self.log is not None:
            self.log.refuse(refusal)

    def held_without_steps(self) -> Outcome | None:
        """Return the outcome of a call that is held, because it has an open wait and its task can have no steps."""
        if not self.has_open_wait or not (self._task.transactional or self._task.outbox_flow.batch):
            return None
        steps = self._log_class(self._task, self._run, self._worker.is_leaving, None)
        with suppress(Suspension):
            steps.leave_path(WITHOUT_STEPS)
        steps.finish(None, is_retry=True)
        return steps.stopped

    @property
    def has_open_wait(self) -> bool:
        """Whether an earlier run ended at a wait that no run has passed yet."""
        workflow = self._run.call.workflow
        return workflow is not None and workflow.open_wait is not None
