"""Replay a task without any effect, to learn whether the present code meets its finished steps and its open wait."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn, cast

from celery.app.task import Context

from outbox_core.common.tracebacks import place_of
from outbox_core.engine.run.event_loop import current_body
from outbox_core.engine.run.replaying import end_replay
from outbox_core.engine.run.running import acting_for, assigned
from outbox_core.engine.workflows.paths import WITHOUT_STEPS
from outbox_core.engine.workflows.steps import StepKind
from outbox_core.errors import BotOverstayedError, StrictModeError
from outbox_core.running.attempt import Attempt
from outbox_core.tasks.current import current_attempt, running_attempts
from outbox_core.tasks.headers import RESULTS_OF
from outbox_core.tasks.internals import as_current_task
from outbox_core.workflows.log import StepLog
from outbox_core.workflows.path_checks import PathChecks, path_without
from outbox_core.workflows.writer import StepWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from outbox_core.common.check_catalogue import Check
    from outbox_core.engine.workflows.steps import StepKey, StoredStep, Undo
    from outbox_core.running.handler import Handler
    from outbox_core.running.worker_state import WorkerState
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.values.hashing import Arguments

TIME_LIMIT = timedelta(seconds=30)
UNCHECKED = "not checked: "
"""The start of a place at which a worker would go on, but a replay cannot."""
_MAX_FURTHER_RUNS = 10
_BRANCH_WAIT_S = 2.0
"""How long a branch that has reached a new step waits for another one to reach the open wait."""


class _SilentWriter(StepWriter):
    def _skip(self, *_args: Any, **_options: Any) -> Any:
        """Write nothing."""

    write = close_inbox = store_chunks = store_undos = store_sent = _move_steps = _skip


class _ReplayChecks(PathChecks):
    """Notes the first `departure` from the path, even if the app allows it."""

    departure = ""
    _holds_changes = True
    _may_omit_wait = False

    def check_write(self, what: str) -> None:
        """End the replay, because the function must not run."""
        super().check_write(what)
        self.give_up(what)

    def give_up(self, place: str) -> NoReturn:
        """End the replay at work that it must not do. Another branch may still reach the end of the path."""
        with self._gate.lock:
            is_parallel = self.may_begin_new_step() and not self._table.numbers.body()
            wait = self._path.expected
            wait_s = _BRANCH_WAIT_S if is_parallel or (wait and wait.beside_branches) else 0
            if not self._gate.changed.wait_for(lambda: self._gate.stopped, wait_s):
                self.departure = f"{UNCHECKED}{place}"
        self._gate.requeue()

    def _report_departure(self, _check: Check, place: str, _wait: str) -> None:
        self.departure = place

    def _leave_to_patched_worker(self) -> None:
        """The code that is checked will replace that worker's."""

    def stop(self, check: Check, what: str, missed: StoredStep | Undo) -> None:
        if self._path.resumed_from is None and self._gate.stopped is None:
            self._forget_ignored_patches("")
            self.departure = path_without(missed)
            self._gate.requeue()
        super().stop(check, what, missed)


class _ReplayedSteps(StepLog):
    """Stops at the open wait, or else at the last stored step. It calls and writes nothing."""

    _writer_class: ClassVar[type[StepWriter]] = _SilentWriter
    _path_checks_class: ClassVar[type[PathChecks]] = _ReplayChecks
    _only_sends = False

    def pass_paged(self, key: StepKey, kind: StepKind, arguments: Arguments) -> StoredStep | None:
        """The last stored step may be in a page, if the steps after it have failed."""
        step = super().pass_paged(key, kind, arguments)
        self._stop_at_end()
        return step

    def _begin(self, key: StepKey, kind: StepKind, arguments: Arguments) -> StoredStep:
        failed = self.table.set_aside.get(key)
        if kind is StepKind.BEGIN and failed and failed.started_id:  # A worker would start it again, and go on.
            self.table.note_stored(failed)
        step = super()._begin(key, kind, arguments)
        self._only_sends = self.sent.only_sends(key)
        self._stop_at_end()
        return step

    def _stop_at_end(self) -> None:
        """The code after the end of the path may never have run, and may have side effects outside steps."""
        path = self.table.path
        with self.gate.lock:
            if path.expected is None and (path.has_arrived or path.is_at_end()):
                self.gate.changed.notify_all()
                self.gate.requeue()

    def before_work(self, *, shares_write: bool = False) -> None:  # noqa: ARG002 - as in `StepLog`
        """End the replay at a step that a worker would run before the end of the path."""
        if not self._only_sends:
            cast("_ReplayChecks", self.path_checks).give_up("a step that is not stored")


class Replay(Attempt):
    """Calls the task's function directly, so no handler or signal runs."""

    _steps_class: ClassVar[type[StepLog]] = _ReplayedSteps

    def __init__(self, handler: Handler, run: ClaimedTask, worker: WorkerState) -> None:
        super().__init__(handler.task, run, worker)
        self._handler = handler

    def departure(self) -> str:
        """Return where the task leaves its path, or "" if it does not."""
        if self.task.transactional or self.task.outbox_flow.batch:
            return WITHOUT_STEPS
        self._state.body_started = True
        steps: Any = self.steps()
        path = steps.table.path
        if path.is_at_end():
            return ""
        try:
            with self._as_run():
                self._run_body(lambda: self.task(*self._state.request["args"], **self._state.request["kwargs"]))
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - the task is user code
            return self._describe(error)
        patch = next(iter(path.patches.unasked(is_new=False)), "")
        return str(steps.path_checks.departure or (patch and f"code without the patch {patch!r}"))

    def end_at(self, place: str) -> NoReturn:
        """End the replay, because the task does something that a replay cannot."""
        cast("_ReplayChecks", self.steps().path_checks).give_up(place)

    def retry(self, _request: Any, _call_retry: Callable[[], Any], _cause: BaseException | None) -> Any:
        """End the replay. A task that always retries before its open wait never returns to it."""
        self.steps().path_checks.leave_path("a call of retry")
        self.end_at("a call of retry")

    def store_chunks(self, *_others: object) -> None:
        """Store nothing."""

    @contextmanager
    def _as_run(self) -> Iterator[None]:
        request = self._state.request = self._handler.request(self.run)
        if RESULTS_OF in request:
            request["args"][0] = self.load_results(request.pop(RESULTS_OF))
        if self.task.outbox_async:
            self._worker.lifespan.enter()
        running_attempts.add(self)
        try:
            with (
                acting_for(self.run.effect.tenant_id),
                assigned(current_attempt, self),
                assigned(end_replay, self.end_at),
                assigned(current_body, threading.current_thread()),
                as_current_task(self.task, Context(request, called_directly=False)),
                self.run.limited(TIME_LIMIT),
            ):
                yield
        finally:
            running_attempts.discard(self)

    def _describe(self, error: BaseException) -> str:
        """Leave out the message, so that tasks with the same cause form one group."""
        if isinstance(error, BotOverstayedError):
            return f"{UNCHECKED}code that took longer than {TIME_LIMIT.total_seconds():g} s"
        if isinstance(error, StrictModeError):
            return f"the check [{error.key}]"
        place = place_of(error, self.task.__module__)
        return f"the exception {type(error).__name__}" + (f" in {place}" if place else "")


def replay(handler: Handler, new_run: Callable[[], ClaimedTask], worker: WorkerState) -> str:
    """Return `Replay.departure`. Like a worker, this tries again if a run forgets patches or wants a second look."""
    run = new_run()
    departure = Replay(handler, run, worker).departure()
    for _ in range(_MAX_FURTHER_RUNS):
        change = run.job.result.path
        workflow = run.call.workflow
        if change is None or workflow is None or not (change.forgotten_patches or change.changed_arguments):
            break
        workflow = replace(
            workflow,
            patches={key: one for key, one in workflow.patches.items() if one.name not in change.forgotten_patches},
            changed_arguments=change.changed_arguments or (),
            fresh_arguments=change.fresh_arguments or workflow.fresh_arguments,
        )
        run = new_run()
        run.call = replace(run.call, workflow=workflow)
        departure = Replay(handler, run, worker).departure()
    return departure
