"""The step log of a claimed run. It has the parts that README.md lists, and calls them in order."""

from __future__ import annotations

import asyncio
import math
import sys
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar, NoReturn

from celery.exceptions import Ignore

from outbox_core.common.check_catalogue import Check
from outbox_core.common.copying import replaced
from outbox_core.common.ids import join_key
from outbox_core.common.limits import DEFAULT_EVENT_BYTES
from outbox_core.common.redaction import without_values
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.chunks import is_large
from outbox_core.engine.model.outcomes import Suspended
from outbox_core.engine.model.transactions import current_transaction
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.telemetry.context import TRACE_PARENT, logged_step
from outbox_core.engine.workflows.paths import place_of_step
from outbox_core.engine.workflows.steps import (
    BODY,
    BRANCH,
    MAX_ENTRIES,
    StepKind,
    Wait,
    Workflow,
    unfinished_children,
    wait_target,
)
from outbox_core.engine.workflows.store.pages import with_pages
from outbox_core.engine.workflows.versions import version_of
from outbox_core.errors import InvalidInputError, RetryLater, StrictModeError
from outbox_core.tasks import framework
from outbox_core.tasks.current import current_attempt, current_step
from outbox_core.tasks.sending.block import current_batch
from outbox_core.workflows.arguments import ArgumentChecks
from outbox_core.workflows.branch_order import BranchOrder
from outbox_core.workflows.failures import HandledErrors, StepFailures, errors_in
from outbox_core.workflows.findings import Findings
from outbox_core.workflows.gate import WAITS, RunGate, Suspension
from outbox_core.workflows.lingering import Lingering
from outbox_core.workflows.path import RunPath
from outbox_core.workflows.path_checks import PathChecks
from outbox_core.workflows.progress import Progress
from outbox_core.workflows.retries import Retries
from outbox_core.workflows.spans import StepSpans
from outbox_core.workflows.table import StepTable, stored_kind
from outbox_core.workflows.time_limit import repairing_connections, with_time_limit
from outbox_core.workflows.turns import Turn
from outbox_core.workflows.undos import Undos
from outbox_core.workflows.writer import StepWriter

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from datetime import datetime

    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.output.writing import RunOutput
    from outbox_core.tasks.values.hashing import Arguments, Given
    from outbox_core.workflows.sent import SentCalls

_UNTRACED = nullcontext()


def _as_started(step: StoredStep) -> StoredStep:
    """Return a call as it was at its start, which must look the same in every run, whether or not it has ended."""
    return replaced(step, kind=StepKind.BEGIN, at=step.began or step.at, error="")


class StepLog:
    """A step is `entered`. Unless it has a result, `before_work`, `running` and `record_value` follow in that block."""

    _writer_class: ClassVar[type[StepWriter]] = StepWriter
    _path_checks_class: ClassVar[type[PathChecks]] = PathChecks

    def __init__(
        self,
        task: Any,
        run: ClaimedTask,
        output: RunOutput,
        sent: SentCalls,
        started_at: datetime,
        is_leaving: Callable[[], bool],
        transaction: object,
    ) -> None:
        """`is_leaving` says whether the worker is shutting down. `transaction` was current before the task began."""
        stored = run.call.workflow or Workflow()
        read = partial(retry_transient, run.runtime.clock, math.inf, retry_denied=True)
        workflow = read(partial(with_pages, run.store.effects.chunks, stored)) if stored.steps else stored
        if workflow.sent:
            read(partial(sent.load, workflow.sent, run.store.effects.chunks))
        self.task = task
        self.run = run
        self.now = run.now
        self.output = output
        self.started_at = started_at
        self.version = version_of(workflow) or max(task.outbox_versions, default=1)
        effect_id = run.effect.effect_id
        self.identity = join_key(effect_id, workflow.replacement) if workflow.replacement else effect_id
        self._is_leaving = is_leaving
        self._transaction = transaction
        self._hidden = run.job.result.hidden = attempt.hidden if (attempt := current_attempt.get()) else ()
        self._is_replaced = False
        request = task.request
        self._chained_request = request if request.chain else None

        # Each part knows only parts that precede it.
        self.gate = gate = RunGate(task.name, run.now, workflow.received)
        self.findings = findings = Findings(task, run, gate)
        path = RunPath(
            workflow, run.effect.claims, run.job.worker, allows_changes=findings.allows(Check.WORKFLOW_CHANGED)
        )
        self.table = table = StepTable(task, gate, run.now, workflow, stored.steps, path)
        self.sent = sent
        self.undos = Undos(task, run, gate, findings, table)
        self.failures = failures = StepFailures(task, gate, table, run.now)
        self.handled = HandledErrors(task.name, run, findings, table, failures)
        self.argument_checks = ArgumentChecks(request, gate, findings, table)
        self.writer = self._writer_class(run, output, gate, table, sent, self.undos, failures)
        self.progress = Progress(run, gate, table, self.writer)
        self.retries = Retries(task, run, gate, table, failures, self.handled, self.writer)
        self.path_checks = self._path_checks_class(task, run, gate, findings, table, sent, self.writer)
        self.branch_order = BranchOrder(gate, table, self.path_checks)
        self.lingering = Lingering(run, gate, table, self.writer)
        self.turn = Turn(run, gate, path)
        self._spans = StepSpans(run, table, failures) if run.runtime.spans.is_on else None

    # Beginning and ending a step

    def arguments(self, key: StepKey, given: Given) -> Arguments:
        """Return the hashes of what a step is called with, and note its function."""
        if self.sent.has_records:
            self.sent.note_function(key, given.function)
        return self.argument_checks.read(key, given)

    def pass_paged(self, key: StepKey, kind: StepKind, arguments: Arguments) -> StoredStep | None:
        """Pass and return a step that is in a page, unless anything is unusual. Otherwise it must be `entered`.

        This is a shortcut, because every run of a long workflow meets all of those steps again.
        """
        gate, table = self.gate, self.table
        step = None if arguments.content else table.paged(key)
        if step is None or step.kind is not stored_kind(kind):
            return None
        with gate.lock:
            branch = table.numbers.body()
            has_ended = gate.stopped or gate.refusal or gate.is_closed
            is_busy = gate.in_progress or gate.unawaited or self.failures.raised or self.retries.cancelled
            is_due = self.sent.has_new_calls or self.undos.late_name or table.path.is_expected(*key)
            if branch is None or has_ended or is_busy or is_due or sys.exception():
                return None
            if self.argument_checks.values.has_changed(step.name):
                return None
            self.output.end_section()
            if key not in table.calls:
                self.argument_checks.note_same(step)
                self.failures.order.note_begun(key, branch, None)
            table.path.note_begun(step, branch, is_start=kind is StepKind.BEGIN)
            table.path.note_finished(table.positions[key], branch)
            table.note_passed(_as_started(step) if kind is StepKind.BEGIN else step)
            self.sent.note_passed(step.label)
        return step

    @contextmanager
    def entered(self, key: StepKey, kind: StepKind, arguments: Arguments) -> Iterator[StoredStep]:
        """Yield the stored step, or a new one. The run does not end before the block does. No I/O."""
        gate = self.gate
        with gate.lock:
            gate.require_open(key[0], kind)
            self.output.end_section()
            try:
                step = self._begin(key, kind, arguments)
            except InvalidInputError as error:
                gate.refuse(error)
                raise
            gate.in_progress.append(kind)
        try:
            if self._spans is None:
                yield step
            else:
                with self._spans.around(step):
                    yield step
        except BaseException as error:
            if failed := next((one for failure, one in self.failures.errors if failure is error), None):
                self._note_ended(failed)
            else:
                self._note_interrupted(step, error)
            raise
        else:
            step = self.table.steps.get(key, step)
            self._note_ended(_as_started(step) if kind is StepKind.BEGIN else step)
        finally:
            gate.leave(kind)

    def _begin(self, key: StepKey, kind: StepKind, arguments: Arguments) -> StoredStep:
        table, failures = self.table, self.failures
        if self.retries.cancelled:
            self.retries.note_timeout()
        branch = table.numbers.branch(with_others=kind in WAITS)
        table.path.note_branch(branch)
        self._check_step(key, kind, arguments)
        failures.note_followed()
        step = table.begin(key, kind, arguments, BODY if branch.is_body else BRANCH)
        table.path.note_begun(step, branch, is_start=kind is StepKind.BEGIN)
        if kind in WAITS:
            table.path.note_waiting(step, branch, beside_steps=any(self.gate.in_progress))
        if key in table.calls:
            return step
        handled = sys.exception()
        if handled is not None:
            failures.note_handler(step, handled)
        failures.order.note_begun(key, branch, handled)
        if step.in_handler and key not in table.steps:  # A run that is killed cannot report `done_after`.
            return replace(step, blocks_retry=not self.handled.is_harmless(step.name))
        return step

    def _check_step(self, key: StepKey, kind: StepKind, arguments: Arguments) -> None:
        """Raise if a step must not begin."""
        gate, table, sent = self.gate, self.table, self.sent
        if gate.stopped:  # The task has caught the suspension.
            raise Suspension
        if current_transaction.get() not in (None, [], self._transaction) or framework.current().has_open_block():
            raise InvalidInputError(
                f"step {key[0]!r} cannot be inside a transaction or an atomic() block, whose rollback would not undo "
                "it; open the block inside the step's function"
            )
        if gate.refusal is not None:
            raise gate.refusal
        stored = table.steps.get(key)
        is_get = key in table.calls
        if sent.has_new_calls and (stored or not sent.has_assumed):
            sent.note_followed(table.next_position if is_get else table.positions.get(key, table.next_position))
            if self.writer.next_record >= MAX_ENTRIES:
                problem = f"at most {MAX_ENTRIES} steps can follow a call outside steps; make such calls in steps"
                raise InvalidInputError(f"task {self.task.name}: {problem}")
        self.undos.check_late("" if is_get else key[0])
        self.path_checks.check_step(key, kind, stored)
        if not is_get:
            self.argument_checks.check_step(key, arguments, stored)
        if stored is None:
            self.handled.check_new_step(key)
        gate.require_awaited(ended=False)

    def _note_ended(self, step: StoredStep) -> None:
        """Note that a step has given its value or its error to the task."""
        table = self.table
        with self.gate.lock:
            table.note_passed(step)
            self.sent.note_passed(step.label)
            if step.kind in WAITS:
                table.path.note_wait_ended()
            if step.key in table.steps and not (table.steps[step.key].error and step.kind is not StepKind.BEGIN):
                table.path.note_finished(table.positions.get(step.key, -1), table.numbers.branch(with_others=False))
            if step.error:
                self.failures.order.note_raised(step.key)

    def _note_interrupted(self, step: StoredStep, error: BaseException) -> None:
        """Note that a step was cancelled, refused or suspended."""
        with self.gate.lock:
            if self.gate.stopped is None and step.key not in self.table.steps:
                self.table.path.note_unrecorded(place_of_step(*step.key))
            if isinstance(error, asyncio.CancelledError) and step.kind not in WAITS:
                self.retries.cancelled.append((error, step))

    # The work of a step

    def before_work(self, *, shares_write: bool = False) -> None:
        """Prepare to call a step's function or to start its tasks, or leave that to another worker.

        The waits that have just taken signals are written first. If the run were killed in the function, their signals
        would count as unread, and could be handled again. A step that does nothing but write `shares_write` with them.
        """
        self.table.require_results_fit()
        self.writer.flush()
        if self.writer.taken and not shares_write:
            self.writer.store_taken()
        if self._is_leaving():
            self.gate.requeue()
        if self.progress.text:
            self.progress.store()

    def store_undos_if_caught_up(self) -> None:
        """Write the changed undos, or leave them for the next work if the run may still leave its path."""
        with self.gate.lock:
            is_due = self.undos.has_unwritten and self.table.path.has_caught_up() and not self.undos.may_be_renamed
        if is_due:
            self.writer.store_undos()

    def time_reached(self) -> datetime:
        """Return the value of `step.now()`. That may be when a wait took its signal, so the wait is stored first.

        An async task must not block its event loop. It stores the wait before its next work or call instead.
        """
        moment = self.table.time_reached(self.started_at)
        if in_event_loop() and current_step.get() is None:
            self.table.has_given_time = True
        elif self.writer.taken:
            with suppress(Suspension):  # The run ends before its next step.
                self.writer.store_taken()
        return moment

    def limited(self, step: StoredStep, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a step's function under the step's time limit."""
        own = self.table.options.get(step.key)
        if own is None or own.soft_time_limit is None:
            return function
        return with_time_limit(function, own.soft_time_limit, self.run.runtime)

    @contextmanager
    def running(self, step: StoredStep) -> Iterator[None]:
        """Run a step's function in the block. Its failure is retried, or remembered in case the task catches it.

        Its calls leave a batch that the task has opened, which could be stored after the step.
        """
        own = self.table.options.get(step.key)
        label = step.label
        shown = without_values(label, self._hidden) if self._hidden else label
        try:
            with repairing_connections(own.soft_time_limit if own else None, self.run.runtime.clock):
                tokens = current_step.set((self, step)), current_batch.set(None), logged_step.set(shown)
                of_output = self.output.enter(label)
                try:
                    with self._spans.inside(step) if self._spans else _UNTRACED:
                        yield
                finally:  # Every step comes here, and `assigned` would make three calls for each variable.
                    self.output.leave(label, of_output)
                    current_step.reset(tokens[0])
                    current_batch.reset(tokens[1])
                    logged_step.reset(tokens[2])
        except Exception as error:
            self.retries.note_failure(step, error)
            raise

    def with_value(self, step: StoredStep, value: object) -> StoredStep:
        """Return the step as ended with a value. Raises InvalidInputError if that cannot or must not be stored."""
        if refusal := self.gate.refused.get(step.key):
            raise refusal
        ended = self.table.with_value(step, value)
        if len(ended.value) > DEFAULT_EVENT_BYTES and len(ended.value) > self.run.limits.max_event_bytes:
            ended = self.table.outlined(ended, self.run.effect.tenant_id)
        if step.key in self.progress.set_by:
            ended = replace(ended, sets_progress=True)
        if self._chained_request is not None and not self._chained_request.chain:
            ended = replace(ended, stops_chain=True)
        self.writer.require_room(ended)
        return ended

    def record_value(self, step: StoredStep, value: object) -> StoredStep:
        """Store what a step's function has returned or, if that cannot be stored, that the function has run."""
        try:
            ended = self.with_value(step, value)
        except InvalidInputError as error:
            self.writer.store(self.failures.add(replace(step, succeeded=True), error))
            self.gate.refuse(error)
            raise
        if ended.sets_progress:  # A later run does not set that value again, so it must be stored first.
            with suppress(Suspension):  # The step of a revoked call is still stored.
                self.progress.store()
        return self.writer.record(ended)

    def result(self, step: StoredStep, *, propagate: bool = False) -> Any:
        """Return the value of a step that has ended, or raise its error. See `value_of` for `propagate`."""
        if step.sets_progress and step.key not in self.progress.set_by:
            self.progress.text = ""  # An earlier run has stored a later value.
        if step.stops_chain and self._chained_request is not None:
            self._chained_request.chain = None
        if is_large(step.value):  # The task must not take a failed read of its chunks for the step's failure.
            return self.writer.patiently(partial(self.table.value_of, step, propagate=propagate))
        if step.value or step.signal is not None:
            return self.table.value_of(step, propagate=propagate)
        raise self.failures.restore(step)

    def suspend(self, step: StoredStep, until: datetime, *, is_stored: bool = True) -> NoReturn:
        """End the run in a wait, until a time, or until a signal or a call's result arrives for it.

        Unless it `is_stored`, the step is written with the outcome.
        """
        self.path_checks.leave_path(place_of_step(*step.key))
        self.writer.flush()
        with self.gate.lock:
            new_step = None if is_stored else (self.table.position_of(step.key), step)
        wait = Wait(wait_target(step.kind, step.name), until, self.table.workflow.received, new_step=new_step)
        self.gate.stop(Suspended(wait))

    # The end of the run

    def before_retrying(self, cause: BaseException | None) -> None:
        """Raise if the task must not be retried, as when it handles the failure of a function that has succeeded."""
        for error, step in self.failures.errors:
            if step.succeeded and step in self.failures.raised:
                raise error
        if self.gate.refusal is not None:
            raise self.gate.refusal
        self.handled.check_retry(cause)

    def before_replacing(self, replacement: Any, hidden: Sequence[str]) -> None:
        """Raise if the task must not be replaced, and otherwise pass its undos on. `hidden` has its secrets."""
        if self.gate.refusal is not None:
            raise self.gate.refusal
        if self.gate.stopped is not None:
            raise Suspension
        self.writer.store_taken()
        self.path_checks.check_replacement()
        self.argument_checks.check_shortened_loops()
        self.argument_checks.report_single_uses()
        self.undos.check_late()
        self.undos.check_steps_exist()
        self.undos.pass_on(replacement, hidden)
        self.writer.store_undos()
        self._is_replaced = True

    def finish(self, error: BaseException | None, *, is_retry: bool) -> None:
        """End the run after its body has returned or raised. Raises what must fail the task in any case."""
        gate = self.gate
        gate.close()
        self.progress.end()
        if self.writer.taken:
            with suppress(Suspension):
                self.writer.store_taken()
        has_returned = error is None and not is_retry and gate.refusal is None
        if gate.stopped is None and error is None:
            gate.require_awaited(ended=True)
        with suppress(Suspension, StrictModeError):
            if has_returned:
                self.path_checks.check_end()
                self.undos.check_late()
                self.argument_checks.check_shortened_loops()
                self.undos.check_steps_exist()
            elif isinstance(error, Ignore) and not (is_retry or gate.refusal or self._is_replaced):
                self.path_checks.check_end()
        has_succeeded = has_returned and gate.stopped is None and gate.refusal is None
        if not has_succeeded:
            self._prepare_next_run(error)
            if gate.stopped is None:
                self.run.job.result.children = unfinished_children(self.table.in_document.values())
        is_complete = has_succeeded or (gate.is_waiting and gate.refusal is None)
        self.run.change_path(self._change_at_end(error, is_complete=is_complete, is_retry=is_retry))
        if gate.refusal is not None:
            raise gate.refusal
        if has_succeeded:
            self.argument_checks.report_single_uses()

    def _prepare_next_run(self, error: BaseException | None) -> None:
        """Store what a later run must find, and remove the failed steps that it must repeat."""
        gate = self.gate
        if (self.retries.is_interrupted or gate.refusal) and not self.sent.has_assumed:
            self.sent.note_followed(self.table.next_position)  # Otherwise each further try would repeat those calls.
        if gate.stopped is None and isinstance(error, Exception):
            self.sent.withdraw_refusals(errors_in(error, self.failures.errors))
        with suppress(Suspension):
            self.writer.store_sent()
        with suppress(Suspension):
            self.retries.store_kept_errors(error)
            # Otherwise they are those of the wrong code.
            if gate.held is None and self.path_checks.refusal is None and not self.undos.renamed():
                self.writer.store_undos()
        if isinstance(error, RetryLater) and gate.stopped is None and gate.refusal is None:
            with suppress(InvalidInputError):
                self.handled.check_retry(error)
        if error is not None and gate.stopped is None:
            if self.path_checks.refusal is None:
                self.retries.forget_failures(error, self.path_checks.repeatable_steps())
        elif isinstance(error, Exception):
            self.table.path.note_failed_branch()

    def _change_at_end(self, error: BaseException | None, *, is_complete: bool, is_retry: bool) -> PathChange:
        """Return what is written with the outcome. A complete run has returned, or is suspended in a wait."""
        table = self.table
        removed = failed.positions if (failed := self.run.job.result.failed_steps) else ()

        def stays(key: StepKey) -> bool:
            return key in table.steps and key in table.positions and table.positions[key] not in removed

        for _error, step in self.failures.errors:
            if step.runner == BRANCH and not stays(step.key):  # Finished steps may be waiting for its branch.
                table.path.note_unrecorded(place_of_step(*step.key))
        after_error = []
        if error is not None and self.gate.stopped is None and self.path_checks.refusal is None:
            after_error = [table.positions[key] for key in self.failures.order.begun_after(error) if stays(key)]
        change = table.path.change_at_end(is_complete=is_complete, after_error=after_error)
        change = self.gate.held or self.argument_checks.with_loops(change)
        version = self.version if table.has_only_begun and not is_complete else 0  # Nothing else shows that it began.
        progress = self.progress.unstored(is_complete=is_complete)
        change = replaced(change, progress=progress, task_version=version, stopped=self.findings.has_stopped_run)
        if self._spans and TRACE_PARENT not in self.run.effect.trace:
            change = replaced(change, trace_parent=self.run.runtime.spans.carrier().get(TRACE_PARENT, ""))
        return self.retries.with_counts(change, is_retry=is_retry)

    def take_errors(self) -> list[BaseException]:
        """Return and forget the exceptions that the steps have met. Call it when the run has ended."""
        return [*self.failures.take_errors(), *(error for error, _step in self.retries.cancelled)]
