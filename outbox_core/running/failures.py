"""Turn the exceptions of one run of a task into outcomes."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from celery.exceptions import (
    Ignore,
    MaxRetriesExceededError,
    Reject,
    Retry,
    SoftTimeLimitExceeded,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.utils.functional import maybe_list

from outbox_core.common.caching import unlocked_property
from outbox_core.common.redaction import redact_text
from outbox_core.common.tracebacks import place_of
from outbox_core.common.user_code import has_refused
from outbox_core.engine.model.outcomes import (
    DoneAfter,
    Dropped,
    DropReason,
    Failed,
    Postponed,
    Retried,
)
from outbox_core.engine.run.running import failure_from_exception
from outbox_core.errors import (
    ConfigurationError,
    InvalidInputError,
    InvariantError,
    RetryLater,
    RetryLaterExceededError,
    TransientError,
)
from outbox_core.running.logs import RunLog

if TYPE_CHECKING:
    from collections.abc import Sequence

    from outbox_core.engine.model.outcomes import Outcome
    from outbox_core.running.run_retry import RunRetry
    from outbox_core.running.run_steps import RunSteps
    from outbox_core.running.worker_state import WorkerState
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.run_state import RunState
    from outbox_core.tasks.task import DurableTask


_OWN_ERRORS = (InvalidInputError, ConfigurationError, TransientError, InvariantError, WorkerLostError)
"""After these, a task stays retryable and is not undone, because a release or an operator can remove their cause."""
_REQUEUE_DELAY = timedelta(seconds=1)
_DEPLOY_WAIT = timedelta(minutes=5)
_INTERRUPTIONS = (SoftTimeLimitExceeded, TimeLimitExceeded, WorkerLostError)


class Failures:
    """Decides whether an exception fails, retries or postpones the task, and keeps secrets out of its description."""

    def __init__(
        self,
        task: DurableTask,
        run: ClaimedTask,
        state: RunState,
        worker: WorkerState,
        steps: RunSteps,
        retry: RunRetry,
    ) -> None:
        self._task = task
        self._run = run
        self._state = state
        self._worker = worker
        self._steps = steps
        self._retry = retry
        self.log = RunLog()

    @unlocked_property
    def hidden(self) -> Sequence[str]:
        """The values of the call's secret arguments and, after a failure, of its secret steps."""
        return self._state.secrets(self._task.outbox_parameters)

    def outcome_of(self, error: BaseException, earlier: Outcome | None) -> Outcome:
        """Return the outcome of a run that raised. Ignore leaves an `earlier` postponement in place."""
        if isinstance(error, Retry) and self._retry.call is not None:
            return Retried(self._retry.call, self.failure(error.exc or error.__context__ or error, error))
        if isinstance(error, Ignore):
            return earlier if isinstance(earlier, Postponed) else Dropped(DropReason.IGNORED)
        if isinstance(error, Reject) and error.requeue:
            return Postponed(_REQUEUE_DELAY, f"rejected: {error.reason}", self.deadline())
        if isinstance(error, RetryLaterExceededError):
            text = redact_text(str(error), self.hidden)
            return replace(self.failure(error), error=text, error_class=RetryLater.__name__, is_of_task=True)
        is_expected = isinstance(error, tuple(maybe_list(self._task.throws) or ())) and not isinstance(
            error, Retry | Reject
        )
        is_of_task = not isinstance(error, _OWN_ERRORS)
        return replace(self.failure(error), definitive=True, expected=is_expected, is_of_task=is_of_task)

    def failure(self, error: BaseException, retry: Retry | None = None) -> Failed:
        """Describe an error. An exception that was only passed to `retry` has the place of that call.

        If a bare `retry()` has no retries left, the place is that of the exception that the task was handling.
        """
        handled = error.__context__ if isinstance(error, MaxRetriesExceededError) else None
        places = (place_of(one, self._task.__module__) for one in (handled, error, retry) if one is not None)
        place = next(filter(None, places), "")
        step = ""
        if self._steps.log is not None:
            self.hidden = [*self.hidden, *self._steps.log.table.secrets()]
            step = self._steps.log.failures.step_that_raised(error)
        failed = failure_from_exception(error, self.hidden)
        return replace(
            failed, error_at=place, error_step=step, done_after=self._done_after(error), log=self.log.text(self.hidden)
        )

    def _done_after(self, error: BaseException) -> DoneAfter | None:
        """Return the steps that have followed an error, or None if the run cannot tell.

        An interruption may not refer to the error that the task was handling.
        """
        if self._steps.log is None:
            return None
        steps = self._steps.log.handled.done_after(error)
        if not steps and isinstance(error, _INTERRUPTIONS):
            return None
        return DoneAfter(steps, refuses_retry=True)

    def postponement(self, error: object) -> RetryLater | None:
        """Return the delay that an exception stands for.

        During a deploy, another worker may accept a new argument, or have the code that meets the call's steps.
        """
        if isinstance(error, RetryLater):
            return error
        if not self._worker.has_other_workers or not self._may_suit_other_code(error):
            return None
        run = self._run
        waited = run.now() - (run.effect.waiting_since or run.now())
        if waited >= min(_DEPLOY_WAIT, run.limits.retry_later_max):
            return None
        delay = max(_REQUEUE_DELAY, waited / 20) * run.entropy.jitter()
        return RetryLater(delay, f"the call is left for other workers, because here {error}")

    def _may_suit_other_code(self, error: object) -> bool:
        task, log = self._task, self._steps.log
        if log is not None and error is not None and error is log.path_checks.refusal:
            workers = task.app.outbox.store.workers.recent()
            others = (one for one in workers if one.alive and one.worker_id != self._run.job.worker)
            return any(
                one.consumes(self._run.effect.queue.name) and one.has_code(task.name, log.version) for one in others
            )
        # Without `typing`, as for a batch, no caller has checked the arguments against another version of the task.
        if not isinstance(error, TypeError) or not task.typing:
            return False
        return has_refused(task.run, self._state.request["args"], self._state.request["kwargs"], error)

    def deadline(self) -> datetime:
        """Return until when the task may be postponed. A finished step renews that time."""
        is_renewed = self._steps.log is not None and self._steps.log.writer.has_progressed
        return self._run.postponable_until(is_renewed=is_renewed)
