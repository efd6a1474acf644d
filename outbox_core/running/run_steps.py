"""The steps of one run of a task."""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NoReturn, cast

from celery.exceptions import Retry

from outbox_core.common.check_catalogue import Check
from outbox_core.common.system import retry_transient
from outbox_core.common.tracebacks import add_outer_frames
from outbox_core.common.user_code import reraise_shutdown
from outbox_core.engine.run.branches import current_branches
from outbox_core.engine.workflows.paths import WITHOUT_STEPS
from outbox_core.errors import ConfigurationError, InvalidInputError, StrictModeError
from outbox_core.tasks.current import current_attempt, is_before_start
from outbox_core.tasks.internals import wrap_inside_autoretry
from outbox_core.tasks.output.writing import RunOutput
from outbox_core.tasks.sql.uses import refusal_of
from outbox_core.tasks.threads import current_origin
from outbox_core.workflows.calling import await_open_calls
from outbox_core.workflows.gate import Suspension
from outbox_core.workflows.sending import send_once
from outbox_core.workflows.sent import SentCalls, digest_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.running.worker_state import WorkerState
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.run_state import RunState
    from outbox_core.tasks.sending.outgoing import Outgoing
    from outbox_core.tasks.task import DurableTask
    from outbox_core.workflows.log import StepLog


class RunSteps:
    """Creates the run's step log when the body first needs it. Until then, `log` is None."""

    def __init__(
        self, task: DurableTask, run: ClaimedTask, state: RunState, worker: WorkerState, log_class: type[StepLog]
    ) -> None:
        self._task = task
        self._run = run
        self._state = state
        self._worker = worker
        self._log_class = log_class
        self._lock = threading.Lock()
        self._early_writes: list[str] = []
        self._started_at = run.now()
        self._is_inside_autoretry = False
        self.output = RunOutput(task, run, state, self._section)
        self.log: StepLog | None = None
        self.sent: SentCalls | None = None
        """The calls that the body has made, which the log takes over if a step follows them."""
        self.was_interrupted = False
        """Whether the run is over, and a step has ended it. It outlasts `log`."""
        self.final_error: BaseException | None = None
        """The error with which the function has ended, if `autoretry_for` must not retry it."""
        self.is_sending_own_retry = False
        """Whether `retry` is being called for steps with their own options, so that the task's limit does not apply."""
        self.has_retry = False
        """Whether the body has called `retry`, which need not raise."""
        wrap_inside_autoretry(task, partial(_surrounded, task))

    def open(self) -> StepLog:
        """Return the run's steps. Raises ConfigurationError outside the task's body."""
        if not self._state.body_started or self._state.body_ended:
            raise ConfigurationError(f"task {self._task.name}: only its body can have steps, not its handlers")
        with self._lock:
            if self.log is None:
                self.log = log = self._new_log(self._state.transaction)
                self._run.note_steps()
                log.gate.refusal = refusal_of(self._run.effect)
                log.retries.is_inside_autoretry = self._is_inside_autoretry
                for what in self._early_writes:
                    log.table.path.note_unrecorded(what)
        return self.log

    def _new_log(self, transaction: object) -> StepLog:
        sent = self.sent or SentCalls(self._task.app)
        is_leaving = self._worker.is_leaving
        return self._log_class(self._task, self._run, self.output, sent, self._started_at, is_leaving, transaction)

    def release(self) -> list[BaseException]:
        """Drop what refers back to this object, so that no garbage collection is needed. Return the steps' errors."""
        log, self.log, self.sent, self.final_error = self.log, None, None, None
        self.output.section = _no_section
        return log.take_errors() if log else []

    def _section(self) -> int | None:
        """Return how many steps the run has passed, or None while it runs code that another run executes too.

        That is the code before a stored step, and the code that runs while a wait ends the run.
        """
        log = self.log
        if log is None:
            workflow = self._run.call.workflow
            return None if workflow and any(step.is_finished for step in workflow.steps.values()) else 0
        path = log.table.path
        has_caught_up = log.writer.has_progressed or (path.expected is None and path.has_passed_finished_steps())
        return log.table.passed if has_caught_up and log.gate.stopped is None else None

    def call_retrying(self, function: Callable[[], object], *, is_inside_autoretry: bool) -> object:
        """Call the task's function, and send the retry for the error of a step that the function was not shown.

        Inside `autoretry_for`, also send the retry for any other error, because Celery's backoff would not start again.
        """
        if is_inside_autoretry:
            self._is_inside_autoretry = True
            if self.log is not None:
                self.log.retries.is_inside_autoretry = True
        try:
            result = function()
            if self.log is not None and not (self.has_retry or self._state.is_replacing):
                await_open_calls(self.log)
        except BaseException as ending:  # The function may raise anything after a step has ended its run.
            reraise_shutdown(ending)
            error = self._take_hidden_error()
            if error is not None:
                self._run.job.errors.append(ending)
                add_outer_frames(error, ending)
            elif is_inside_autoretry and self._is_retried(ending):
                error = ending
            else:
                raise
        else:
            error = self._take_hidden_error()
            if error is None:
                return result
        return self._retry(error)

    def _take_hidden_error(self) -> BaseException | None:
        self._is_inside_autoretry = False
        return None if self.log is None else self.log.retries.take_hidden_error()

    def _is_retried(self, error: BaseException) -> bool:
        if self.log is None:
            return False
        if self.log.retries.is_final(error):
            self.final_error = error
            return False
        return self.log.retries.prepare_retry_for(error)

    def _retry(self, error: BaseException) -> NoReturn:
        log = cast("StepLog", self.log)
        self.is_sending_own_retry = log.retries.is_own_retry
        try:
            try:
                raise error  # noqa: TRY301 - as in Celery, `retry` is called in the handler of its cause
            except Exception:  # noqa: BLE001 - as above
                raise self._task.retry(exc=error, **log.retries.retry_options())  # noqa: B904 - as above
        except Exception as ending:
            self.final_error = None if isinstance(ending, Retry) else ending
            raise
        finally:
            self.is_sending_own_retry = False
            del error  # Its traceback refers to this frame.

    def send_once(self, call: Outgoing[Any]) -> Any:
        """Make a call, event or signal of the task. The body's are noted, because a step may follow them."""
        if self.was_interrupted and current_branches.get() is not None:
            raise InvalidInputError(
                f"task {self._task.name}: {call.what} is not made, because its asyncio task has outlived the run, and "
                "the next run starts it again; start that task in a TaskGroup or, if runs share it, in the lifespan"
            )
        is_aside = is_before_start.get() or current_attempt.get() is None
        if not (self._state.body_started or is_aside) or self._state.body_ended or not self._may_have_steps:
            return call.send()
        with self._lock:
            log = self.log
            sent = self.sent = log.sent if log else self.sent or SentCalls(self._task.app)
        if not is_aside:
            return send_once(log, call) if log else sent.make(call, digest_of(call))
        if log and log.gate.in_progress and not current_origin().is_job:  # The thread may work for the step.
            return call.send()
        run = self._run
        if run.call.workflow and run.call.workflow.sent:
            load = partial(sent.load, run.call.workflow.sent, run.store.effects.chunks)
            retry_transient(run.runtime.clock, math.inf, load)
        return sent.make_aside(call, is_behind=self._section() is None if log else self.opens_before_body)

    @property
    def _may_have_steps(self) -> bool:
        return not (self._task.transactional or self._task.outbox_flow.batch)

    def check_write(self, what: str) -> None:
        """Check a write that the body makes outside its steps, and that no earlier run has made."""
        if self.log is None:
            self._early_writes.append(what)
        elif not self._state.body_ended:
            self.log.path_checks.check_write(what)

    def refuse(self, refusal: InvalidInputError) -> None:
        """Note that a `run_once` of this run was refused."""
        if self.log is not None:
            self.log.gate.refuse(refusal)

    def held_without_steps(self) -> Outcome | None:
        """Return the outcome of a call that has steps, if its task can no longer have any. Raises StrictModeError."""
        if not self.opens_before_body or self._may_have_steps:
            return None
        steps = self._new_log(None)
        with suppress(Suspension, StrictModeError):  # `finish` raises the latter again.
            steps.path_checks.leave_path(WITHOUT_STEPS)
            if step := steps.table.path.step_ahead():
                steps.path_checks.stop(Check.WORKFLOW_CHANGED, f"it reached {WITHOUT_STEPS}", step)
        steps.finish(None, is_retry=True)
        return steps.gate.stopped

    @property
    def opens_before_body(self) -> bool:
        """Whether the run must return to what earlier runs have stored, even if the body uses no step."""
        workflow = self._run.call.workflow
        return workflow is not None and bool(workflow.open_wait or workflow.steps or workflow.sent)


def _no_section() -> None:
    return None


def _surrounded(task: Any, function: Callable[..., Any]) -> Callable[..., Any]:
    """Let the running attempt surround the function of a task that has `autoretry_for`."""

    @wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        attempt = current_attempt.get()
        if attempt is None or attempt.task is not task or task.request.called_directly:
            return function(*args, **kwargs)
        return attempt.call_retrying(partial(function, *args, **kwargs))

    return run
