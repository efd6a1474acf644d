"""The steps of a claimed run: their fenced writes, and the suspension."""

from __future__ import annotations

import json
import logging
import math
import sys
import threading
from collections import defaultdict
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core.common.ids import join_key
from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.chunks import CHUNK_CHECK, is_large
from outbox_core.engine.model.outcomes import Postponed, Suspended
from outbox_core.engine.run.running import contended, current_tenant, current_transaction
from outbox_core.engine.workflows.chords import task_ids
from outbox_core.engine.workflows.pages import ranges_without
from outbox_core.engine.workflows.paths import place_of_step
from outbox_core.engine.workflows.steps import (
    FailedSteps,
    RevokedError,
    StepKind,
    StoredStep,
    Wait,
    Workflow,
    require_room,
    uncounted_size,
    wait_target,
)
from outbox_core.engine.workflows.store.pages import with_pages
from outbox_core.errors import ClaimLostError, InvalidInputError, TransientError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks import framework
from outbox_core.tasks.steps.call_retries import restart_call
from outbox_core.tasks.steps.calls import build_call, is_empty, start_call
from outbox_core.tasks.steps.causes import errors_in
from outbox_core.tasks.steps.log import WAITS, StepLog, Suspension
from outbox_core.tasks.steps.outcomes import encode_outcomes
from outbox_core.tasks.steps.path import RunPath
from outbox_core.tasks.steps.signalling import undelivered_signals

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.feature_runtime import Runtime
    from outbox_core.store import TenantStore
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.arguments import Arguments

_T = TypeVar("_T")

_logger = logging.getLogger("outbox.run")
_FOREVER = timedelta(days=36_500)
_DELIVERY_CHECK = timedelta(seconds=1)
_RETRIED_MEMBER_CHECK = timedelta(seconds=5)


class StoredStepLog(StepLog):
    """Once the run has `stopped` with an outcome, no further step begins."""

    def __init__(self, task: Any, run: ClaimedTask, is_leaving: Callable[[], bool], transaction: object) -> None:
        """`is_leaving` says whether the worker is shutting down. `transaction` was current before the task began."""
        stored = run.call.workflow or Workflow()
        read = partial(with_pages, run.store.effects.chunks, stored)
        self._workflow = retry_transient(run.runtime.clock, math.inf, read, retry_denied=True)
        identity = run.effect.effect_id
        if self._workflow.replacement:
            identity = join_key(identity, self._workflow.replacement)
        set_aside = self._workflow.still_set_aside()
        kept = [step for step in set_aside if step.succeeded and step.replay == self._workflow.replay]
        super().__init__(task, identity, [*self._workflow.steps.values(), *kept])
        self._in_document = dict(stored.steps)
        """The steps that are not in pages, by position."""
        self._paged_size = self._size - sum(step.size for step in (*stored.steps.values(), *kept))
        self._size -= self._paged_size
        self.run = run
        self.has_progressed = False
        self._stored_progress = self._workflow.progress
        self.retries_base = self._workflow.retries_base
        self._writing = threading.Lock()
        self._is_leaving = is_leaving
        self._transaction = transaction
        self._set_aside = {step.key: step for step in set_aside}
        self.stopped: Suspended | Postponed | None = None
        self.lost: ClaimLostError | None = None
        self._positions = {step.key: at for at, step in self._workflow.steps.items()}
        self._next_position = max(self._workflow.steps, default=-1) + 1
        self._taken = {step.signal for step in self._steps.values()}
        self._handlers: dict[StepKey, list[StepKey]] = defaultdict(list)
        """The steps that have begun while the task was handling each step's failure."""
        self.path = RunPath(self._workflow, run.effect.claims, run.job.worker)

    def now(self) -> datetime:
        """Estimate the server time."""
        return self.run.now()

    def _first_run_at(self) -> datetime:
        return self.path.first_run_at(self.started_at)

    def _begin(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> StoredStep:
        """Also end a run that has stopped, in case the task caught the suspension."""
        branch = self._numbers.branch(with_others=kind in WAITS)
        self.path.note_branch(branch)
        if self.stopped:
            raise Suspension
        if current_transaction.get() not in (None, [], self._transaction) or framework.current().has_open_block():
            raise InvalidInputError(
                f"step {name!r} cannot be inside a transaction or an atomic() block, whose rollback would not undo it; "
                "open the block inside the step's function"
            )
        self._check_step(name, number, kind, arguments)
        step = super()._begin(name, number, kind, arguments)
        self.path.note_begun(step)
        if kind in WAITS:
            self.path.note_waiting(step, branch, beside_steps=any(self.in_progress))
        for failed in self._causes(sys.exception()):
            self._handlers[failed.key].append(step.key)
        return step

    def _check_step(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> None:
        """Raise if a step must not begin."""

    def _note_ended(self, step: StoredStep) -> None:
        super()._note_ended(step)
        with self._lock:
            self.path.note_ended(step)
            if step.kind in WAITS:
                self.path.note_passed()
            if self.is_stored(step) and not self._steps[step.key].error:
                self.path.note_finished(self._positions.get(step.key, -1), self._numbers.branch(with_others=False))

    def _note_interrupted(self, step: StoredStep) -> None:
        with self._lock:
            if self.stopped is None and not self.is_stored(step):
                self.path.note_unrecorded(place_of_step(*step.key))

    def before_work(self) -> None:
        """Also store the progress, or leave the step to another worker if this one is shutting down."""
        super().before_work()
        if self._is_leaving():
            self._leave_worker()
        if self._progress:
            self._store_progress()

    def set_progress(self, value: object) -> None:
        """A `finally` block that a wait passes through sets nothing."""
        if self.stopped is None:
            super().set_progress(value)

    def _new_progress(self, *, is_complete: bool = False) -> str:
        """Return the progress to store, or "" if it is stored or an earlier run has got further."""
        is_new = self._progress not in {"", self._stored_progress}
        return self._progress if is_new and (is_complete or self.has_progressed or self.path.has_caught_up()) else ""

    def _store_progress(self) -> None:
        with self._writing:  # Otherwise the write of a parallel step could overtake that of a later value.
            with self._lock:
                text = self._new_progress()
            if text:
                self._patiently(partial(self.run.store.effects.record_progress, self.run.claim, text))
                self._stored_progress = text

    def result(self, step: StoredStep) -> Any:
        """Also return the value of a signal."""
        if is_large(step.value):  # The task must not take a failed read of its chunks for the step's failure.
            return self._patiently(partial(super().result, step))
        if step.signal is None:
            return super().result(step)
        return json.loads(self._workflow.signals[step.signal].value)

    def take_signal(self, step: StoredStep) -> StoredStep | None:
        """Return a wait as ended by the next signal of its name, or None if there is none."""
        with self._lock:
            for position, signal in sorted(self._workflow.signals.items()):
                if signal.name == step.name and position not in self._taken:
                    self._taken.add(position)
                    return replace(step, signal=position, at=self.run.now())
        return None

    # Writing

    def _require_room(self, step: StoredStep, freed: int = 0) -> None:
        with self._lock:
            others = self._in_document
            if freed:
                others = {at: one for at, one in others.items() if one.key != step.key}
            used = self._size - freed - uncounted_size(others)
        try:
            require_room(step, used)
        except InvalidInputError as error:
            self.refuse(error)
            raise

    def _record(self, step: StoredStep) -> None:
        if step.error and not step.succeeded:
            self._require_room(step)
        self._patiently(lambda: self._write(step))
        self._note_stored(step)

    def _note_stored(self, step: StoredStep) -> None:
        with self._lock:
            super()._record(step)
            self._in_document[self._position_of(step)] = step
        self._set_aside.pop(step.key, None)
        if step.is_progress:
            self.has_progressed = True
            self.retries_base = self.run.call.retries

    def call(self, step: StoredStep, signature: Any, *, propagate: bool) -> Any:
        """Start the signature unless an earlier run has, and end the run until its tasks have ended."""
        if not self.is_stored(step):
            self.before_wait()
            step = self._start_call(step, signature)
        if not step.has_result:
            self.suspend(step)
        if step.error and not step.caught and not propagate:
            step = self._record_outcomes(step)
        return self.result(step)

    def _record_outcomes(self, step: StoredStep) -> StoredStep:
        """Replace a call's error by each task's result or error."""
        effects = self.run.store.effects
        chord = self._patiently(partial(effects.chord, step.chord_id))
        if chord is None:
            raise InvalidInputError(
                f"step {step.label!r}: the results of its tasks have expired; retry with --from-start"
            )
        if not chord.parts.keys() >= set(task_ids(chord.shape)):  # An operator has retried one of them meanwhile.
            self._stop(Postponed(_RETRIED_MEMBER_CHECK, f"a task of step {step.label!r} is being retried"))
        encode = partial(encode_outcomes, self.task.app, self.task.serializer, step, chord, self.run.effect.tenant_id)
        value, chunks = self._patiently(encode)
        # It keeps the ids of the tasks that may have failed, because those are undone with their caller.
        children = tuple(one for one in step.children if one not in chord.parts or not chord.parts[one].succeeded)
        ended = replace(step.with_call_value(value), error="", children=children)
        self._require_room(ended, freed=step.size)
        if chunks:
            self._store_chunks(chunks)
        return self.record(ended)

    def _store_chunks(self, chunks: Sequence[Chunk], keep: timedelta = CHUNK_CHECK) -> None:
        """The task lists them first, so that an erasure finds them even after a crash between the two writes."""
        effects = self.run.store.effects
        self._patiently(partial(effects.list_chunks, self.run.claim, [chunk.chunk_id for chunk in chunks]))
        self._patiently(partial(effects.store_chunks, chunks, keep))

    def _start_call(self, step: StoredStep, signature: Any) -> StoredStep:
        """Store a signature's tasks, or run the failed ones again, together with the step that waits for them."""
        if is_empty(signature):
            return self.record(replace(self.with_value(step, []), group_size=0))

        failed = self._set_aside.get(step.key)
        if failed is None and self._may_suspend_with(signature):
            self._suspend_with_call(step, signature)

        def body(transaction: OutboxTransaction) -> StoredStep:
            if failed is not None and failed.chord_id:
                replay = "" if failed.replay == self._workflow.replay else self._workflow.replay
                if restarted := restart_call(self.run, failed, signature, transaction, replay):
                    return restarted
            waiting = start_call(self.task, self.run, step, signature)
            self._require_room(waiting)
            return waiting

        return self.transact(step, body, is_quick=not signature.subtask_type)

    def _may_suspend_with(self, signature: Any) -> bool:
        """Return whether a call can be stored with the run's outcome: it has a new id, and the run ends at once."""
        is_new_task = not signature.subtask_type and "task_id" not in signature.options
        return is_new_task and self.path.is_waiting_alone and current_tenant.get() == self.run.effect.tenant_id

    def _suspend_with_call(self, step: StoredStep, signature: Any) -> NoReturn:
        """End the run. Its outcome stores the step and the called task, which this worker can then start at once."""
        run = self.run
        self.before_work()
        with self.running(step):
            waiting, calls = build_call(self.task, run, step, signature)
            self._require_room(waiting)
        if chunks := [chunk for call in calls for chunk in call.chunks]:
            self._patiently(partial(run.store.effects.store_chunks, chunks))
        with self._lock:
            target = wait_target(step.kind, step.name)
            new_step = (self._position_of(waiting), waiting)
            if self.stopped is None:
                self.stopped = Suspended(Wait(target, run.now() + _FOREVER, self._workflow.received, new_step=new_step))
                run.follow_ons += [replace(call, chunks=()) for call in calls]
        raise Suspension

    def transact(
        self, step: StoredStep, body: Callable[[OutboxTransaction], StoredStep], *, is_quick: bool = False
    ) -> StoredStep:
        """Commit the body's writes together with the step that it returns. A quick body can simply be repeated."""
        run = self.run
        committing = False

        def write(transaction: OutboxTransaction) -> StoredStep:
            nonlocal committing
            committing = False
            self.before_body(step)
            ended = body(transaction)
            committing = True
            transaction.at_last(self.step_writer(ended))
            return ended

        self.before_transaction(is_quick=is_quick)
        with self.transacting(step):
            try:
                ended = run_in_transaction(run.store, run.runtime, write)
            except SoftTimeLimitExceeded as error:
                if committing:  # It may have committed. The next claim reads whether it did.
                    self._stop(contended(run.runtime, run.effect, run.now(), error))
                raise
        self.note_committed(ended)
        return ended

    def before_transaction(self, *, is_quick: bool = False) -> None:
        """Store the caught failures, and extend the lease for the length of a transaction."""
        run = self.run
        self.before_work()
        if not is_quick:  # A renewal would abort the transaction, unless the lease is longer already.
            self._patiently(lambda: run.extend_lease(run.limits.transactional_time_limit + TRANSACTIONAL_MARGIN))

    @contextmanager
    def transacting(self, step: StoredStep) -> Iterator[tuple[TenantStore, Runtime]]:
        """Also end the run if the fence has refused the step, or if the transaction must be tried again later."""
        run = self.run
        with self.running(step):
            try:
                yield run.store, run.runtime
            except RevokedError:
                self._leave_worker()
            except ClaimLostError as error:
                self._lose(error)
            except TransientError as error:  # It may have committed. The next claim reads whether it did.
                _logger.warning("task %s: step %r will be tried again: %s", self.task.name, step.label, error)
                self._stop(contended(run.runtime, run.effect, run.now(), error))

    def step_writer(self, ended: StoredStep) -> Callable[[Transaction], None]:
        """Return the fenced write of a step, which also gives the lease its usual length again."""
        lease_ends = self.run.now() + self.run.limits.effect_lease
        return lambda opened: self._write(ended, opened, lease_ends)

    def note_committed(self, ended: StoredStep) -> None:
        """Note that a step is stored."""
        self._note_stored(ended)

    def refuse_retry(self) -> None:
        """Raise the failure that the task is handling, if it is that of a function that has succeeded."""
        for error, step in self._failures:
            if step.succeeded and step in self._raised:
                raise error

    def forget_failures(self, ending: BaseException, among: Container[StepKey] | None = None) -> None:
        """Remove the steps whose failure has ended the run, with its outcome, so that a retry or replay repeats them.

        Those are the failures that no step followed, and those that the task raised again, wrapped or retried for.
        """
        causes = list(self._causes(ending))
        failed = [step for step in dict.fromkeys([*self._raised, *causes]) if self.is_stored(step)]
        if isinstance(ending, SystemExit):  # The task is then run again automatically, as after a crash.
            failed = [step for step in failed if not step.is_last_error]
        failed = [step for step in failed if not self._keeps_error(step, ending)]
        if among is not None:
            failed = [step for step in failed if step.key in among]
        for step in failed:
            handled_by = self._handler_of(step)
            aside = replace(step, caught=False, replay=self._workflow.replay, handled_by=handled_by, pages=())
            if step.succeeded:
                self._set_aside[step.key] = aside
            elif step.chord_id or handled_by:
                may_continue = step in self._raised and step in causes and not self._needs_despite(ending)
                claim_id = self.run.claim_id if may_continue else ""
                self._set_aside[step.key] = replace(aside, error="", ended_claim=claim_id)
        keys = [step.key for step in failed]
        if keys:
            positions = tuple(self._positions[key] for key in keys if key in self._positions)
            pages = ranges_without(self._in_document, positions)
            self.run.remove_steps(FailedSteps(positions, tuple(self._set_aside.values()), pages))

    def _keeps_error(self, step: StoredStep, ending: BaseException | None) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether the next run must get a step's error again, although no other step has followed it."""
        return False

    def _needs_despite(self, error: BaseException) -> bool:  # noqa: ARG002 - for subclasses
        """Return whether only an operator who names the steps that followed this error may continue the task."""
        return False

    def _handler_of(self, failed: StoredStep) -> str:
        """Return the label of a step that has done work because of a failure, or "". A wait does none."""
        handlers = (self._steps.get(key) for key in self._handlers[failed.key])
        return next((step.label for step in handlers if step is not None and step.value), "")

    def step_that_raised(self, error: BaseException) -> str:
        """Return the label of the step whose failure an exception stands for, or ""."""
        return next((step.label for step in self._causes(error)), "")

    def _causes(self, error: object) -> Iterator[StoredStep]:
        """Yield the failed steps that an exception stands for."""
        return (step for _failure, step in self._failures_in(error))

    def _failures_in(self, error: object) -> Iterator[tuple[Exception, StoredStep]]:
        for inner in errors_in(error, self._failures):
            yield from ((failure, step) for failure, step in self._failures if failure is inner)

    def _write(
        self,
        step: StoredStep,
        transaction: Transaction | None = None,
        lease_ends: datetime | None = None,
    ) -> None:
        if self.output is not None:
            if step.value:
                self.output.note_finished(step.label)
            self.output.flush()
        with self._lock:
            position = self._position_of(step)
            path = self.path.change_with(step, self.run.now())
        self.run.store.effects.record_step(self.run.claim, position, step, transaction, lease_ends, path=path)

    def _position_of(self, step: StoredStep) -> int:
        position = self._positions.setdefault(step.key, self._next_position)
        self._next_position = max(self._next_position, position + 1)
        return position

    def _patiently(self, call: Callable[[], _T]) -> _T:
        """Retry for as long as MongoDB is down, because only the fence decides whether a write is too late."""
        try:
            return retry_transient(self.run.runtime.clock, math.inf, call, retry_denied=True)
        except RevokedError:
            self._leave_worker()
        except ClaimLostError as error:
            self._lose(error)

    # Stopping

    def has_timed_out(self, step: StoredStep) -> bool:
        """Return whether a wait is over. It is not while a signal that this run has not seen may have been in time."""
        if step.until is None or step.until > self.run.now():
            return False
        store = self.run.store
        task_id = self.run.effect.task_id
        # In the order in which a signal passes through them.
        if self.task.app.outbox._has_unrelayed_signal(task_id):  # noqa: SLF001 - not for applications
            return False
        if self._patiently(lambda: undelivered_signals(store, task_id)):
            return False
        current = self._patiently(lambda: store.effects.recipient(task_id))
        return current is None or current.received == self._workflow.received

    def suspend(self, step: StoredStep) -> None:
        """End the run until a step's time, or until its signal or its call's result arrives."""
        self.record_caught()
        now = self.run.now()
        until = step.until or now + _FOREVER
        if until <= now and step.kind is StepKind.WAIT_FOR:
            until = now + _DELIVERY_CHECK
        self._stop(Suspended(Wait(wait_target(step.kind, step.name), until, self._workflow.received)))

    def _leave_worker(self) -> NoReturn:
        """End the run, and make the task due at once. The next claim continues it, or drops it if it was revoked."""
        self._stop(Suspended(Wait("", self.run.now(), self._workflow.received)))

    def _lose(self, error: ClaimLostError) -> NoReturn:
        self.lost = error
        self._stop(Postponed(timedelta(0), str(error)))

    def _stop(self, outcome: Suspended | Postponed) -> NoReturn:
        self.stopped = self.stopped or outcome
        raise Suspension
