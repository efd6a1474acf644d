"""The retry that one run of a task asks for."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from celery.exceptions import (
    MaxRetriesExceededError,
    Retry,
)

from outbox_core.common.redaction import REDACTED, redact_arguments, redact_value
from outbox_core.engine.model.call_messages import read_message
from outbox_core.engine.model.flow import MAX_PRIORITY
from outbox_core.engine.model.stored_queues import StoredQueue
from outbox_core.tasks.internals import TIME_LIMITS
from outbox_core.tasks.sending.calls import RANK
from outbox_core.tasks.sending.reused import arguments_digest, has_other_arguments
from outbox_core.tasks.serialization import decode_message
from outbox_core.tasks.sql.uses import raise_refusal

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from outbox_core.engine.model.effect import NewTask
    from outbox_core.running.run_steps import RunSteps
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.task import DurableTask


class RunRetry:
    """Keeps the retry in `call`, so that it is stored with the outcome."""

    def __init__(self, task: DurableTask, run: ClaimedTask, steps: RunSteps) -> None:
        self._task = task
        self._run = run
        self._steps = steps
        self._earlier_retries = 0
        self._requested: list[object] = []
        self._arguments = ""
        self._new_arguments = False
        self.call: NewTask | None = None

    @property
    def cause(self) -> BaseException | None:
        """The exception that the task has last passed to `retry`, if any."""
        return getattr(self._requested[-1], "exc", None) if self._requested else None

    def note_arguments(self, request: Mapping[str, Any]) -> None:
        """Remember a debounced call's arguments, in order to tell whether its retry has others."""
        if self._run.call.debounce_key:
            self._arguments = repr((request["args"], request["kwargs"]))

    def call_celery(self, request: Any, call_retry: Callable[[], Any], cause: BaseException | None) -> Any:
        """Call Celery's `retry`, which sees only the retries since the last finished step."""
        raise_refusal(self._run.effect)
        if self._steps.final_error is not None and self._steps.final_error is cause:
            raise self._steps.final_error  # This call is from `autoretry_for`.
        log = self._steps.log
        if log is not None:
            log.before_retrying(cause)
        progress = log.retries if log else self._run.call.workflow
        earlier = min(progress.retries_base, request.retries) if progress else 0
        if self._steps.is_sending_own_retry:  # Celery then counts no retry at all, which any `max_retries` allows.
            earlier = request.retries + 1
        self._earlier_retries = earlier
        request.retries -= earlier
        try:
            self._requested.append(call_retry())
            return self._requested[-1]
        except Retry as retry:
            self._requested.append(retry)
            raise
        except MaxRetriesExceededError as error:
            self._mask_arguments(error)
            raise
        finally:
            request.retries += earlier
            self._earlier_retries = 0

    def _mask_arguments(self, error: MaxRetriesExceededError) -> None:
        """Celery puts the arguments in the error's text. Show them there as operators see them elsewhere."""
        start = f"Can't retry {self._task.name}[{self._run.effect.task_id}] "
        if not str(error).startswith(start):  # The task has passed another task's error to `retry`.
            return
        stored = read_message(self._run.call.message)
        args = stored.get("argsrepr", tuple(redact_arguments(error.task_args, self._task.outbox_parameters)))
        kwargs = stored.get("kwargsrepr", redact_value(error.task_kwargs))
        masked = f"{start}args:{args} kwargs:{kwargs}"
        if REDACTED in masked or stored.keys() & {"argsrepr", "kwargsrepr"}:
            error.args = (masked,)

    def prepare(self, args: Any, kwargs: Any, options: dict[str, Any]) -> None:
        """Give the retry the effect's tenant, and count its expiry from the effect's creation."""
        effect = self._run.effect
        options["tenant"] = effect.tenant_id
        options["retries"] = (options.get("retries") or 0) + self._earlier_retries
        if effect.rank > MAX_PRIORITY:  # No priority stands for it.
            options[RANK] = effect.rank
        if self._run.call.debounce_key:
            self._new_arguments = repr((list(args or ()), kwargs or {})) != self._arguments
        if self._steps.log is not None:
            self._steps.log.argument_checks.misplaced.note_retry(args or (), kwargs or {})
        stored = read_message(self._run.call.message)
        for name in stored.keys() & {"argsrepr", "kwargsrepr"}:  # Celery drops them, which would reveal what they hide.
            options.setdefault(name, stored[name])
        for name, chosen in zip(TIME_LIMITS, stored.get("timelimit") or (None, None), strict=True):
            if not chosen and options.get(name) == getattr(self._task, name):
                options[name] = None
        if isinstance(options.get("expires"), int | float):
            options["expires"] += (self._run.now() - effect.created_at).total_seconds()

    def keep(self, call: NewTask) -> None:
        """Keep the retry. The effect keeps its key and position."""
        log = self._steps.log
        self._note_other_arguments(call)
        has_pages = self._run.effect.queue.is_paged if log is None else log.writer.has_pages
        queue = str(replace(StoredQueue.parse(call.queue), is_paged=True)) if has_pages else call.queue
        self._steps.has_retry = True
        self.call = replace(call, queue=queue, key=None, new_arguments=self._new_arguments, chunks=())

    def _note_other_arguments(self, call: NewTask) -> None:
        """Compare the stored messages, because a task can change its arguments in place, and hashes cover only part."""
        log, app = self._steps.log, self._task.app
        if log is None or log.argument_checks.misplaced.retry_arguments:
            return
        decode = partial(decode_message, app=app, serializer=self._task.serializer)
        if has_other_arguments(app.outbox.store, call, self._run.call.message, decode):
            log.argument_checks.misplaced.retry_arguments = (arguments_digest(call),)

    def release(self) -> None:
        """Let the run's `Retry` exceptions be freed, and with them the task's arguments, once its handlers have run.

        Celery makes each one its own first argument, which is a reference cycle.
        """
        for retry in self._requested:
            if isinstance(retry, Retry):
                retry.args = tuple(retry.message if one is retry else one for one in retry.args)
        self._requested.clear()
