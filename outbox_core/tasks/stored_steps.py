"""The steps of a claimed run: their fenced writes, and the suspension."""

from __future__ import annotations

import json
import logging
import math
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from celery.exceptions import MaxRetriesExceededError, Retry, SoftTimeLimitExceeded

from outbox_core.common.limits import TRANSACTIONAL_MARGIN
from outbox_core.common.system import retry_transient
from outbox_core.effects.outcomes import Postponed, Suspended
from outbox_core.effects.running import contended
from outbox_core.effects.steps import Step, StepKind, Wait, Workflow, require_room, wait_target
from outbox_core.errors import ClaimLostError, TransientError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.signalling import undelivered_signals
from outbox_core.tasks.step_calls import is_empty, start_call
from outbox_core.tasks.step_log import StepLog, Suspension

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.tasks.running import ClaimedTask

_T = TypeVar("_T")

_logger = logging.getLogger("outbox.run")
_FOREVER = timedelta(days=36_500)
_DELIVERY_CHECK = timedelta(seconds=1)


class StoredStepLog(StepLog):
    """Once the run has `stopped` with an outcome, no further step begins."""

    def __init__(self, task: Any, run: ClaimedTask) -> None:
        self._workflow = run.call.workflow or Workflow()
        super().__init__(task, run.effect.effect_id, self._workflow.steps.values())
        self.run = run
        self.stopped: Suspended | Postponed | None = None
        self.lost: ClaimLostError | None = None
        self._positions = {(step.name, step.number): at for at, step in self._workflow.steps.items()}
        self._next_position = max(self._workflow.steps, default=-1) + 1
        self._taken = {step.signal for step in self._steps.values()}

    def now(self) -> datetime:
        """Estimate the server time."""
        return self.run.now()

    def begin(self, name: str, kind: StepKind) -> Step:
        """Also end a run that has stopped, in case the task caught the suspension."""
        if self.stopped:
            raise Suspension
        return super().begin(name, kind)

    def result(self, step: Step) -> Any:
        """Also return the value of a signal."""
        if step.signal is None:
            return super().result(step)
        return json.loads(self._workflow.signals[step.signal].value)

    def take_signal(self, step: Step) -> Step | None:
        """Return a wait as ended by the next signal of its name, or None if there is none."""
        with self._lock:
            for position, signal in sorted(self._workflow.signals.items()):
                if signal.name == step.name and position not in self._taken:
                    self._taken.add(position)
                    return replace(step, signal=position, at=self.run.now())
        return None

    # Writing

    def _record(self, step: Step) -> None:
        if step.error:
            require_room(step, self._size)
        self._patiently(lambda: self._write(step))
        super()._record(step)

    def start_call(self, step: Step, signature: Any) -> Step:
        """Store a signature's tasks together with the step that waits for them."""
        if is_empty(signature):
            return self.record(self.with_value(step, []))

        def body(_transaction: OutboxTransaction) -> Step:
            waiting = start_call(self.task, self.run, step, signature)
            require_room(waiting, self._size)
            return waiting

        return self.transact(step, body)

    def transact(self, step: Step, body: Callable[[OutboxTransaction], Step]) -> Step:
        """Commit the body's writes together with the step that it returns."""
        run = self.run
        committing = False

        def write(transaction: OutboxTransaction) -> Step:
            nonlocal committing
            committing = False
            ended = body(transaction)
            committing = True
            lease_ends = run.now() + run.limits.effect_lease
            transaction.at_last(lambda opened: self._write(ended, opened, lease_ends))
            return ended

        self.record_caught()
        # A renewal would abort the transaction, unless the lease is longer already.
        self._patiently(lambda: run.extend_lease(run.limits.transactional_time_limit + TRANSACTIONAL_MARGIN))
        with self.running(step):
            try:
                ended = run_in_transaction(run.store, run.runtime, write)
            except ClaimLostError as error:
                self._lose(error)
            except TransientError as error:  # It may have committed. The next claim reads whether it did.
                _logger.warning("task %s: step %r will be tried again: %s", self.task.name, step.label, error)
                self._stop(contended(run.runtime, run.effect, run.now(), error))
            except SoftTimeLimitExceeded as error:
                if committing:  # As above.
                    self._stop(contended(run.runtime, run.effect, run.now(), error))
                raise
        super()._record(ended)
        return ended

    def forget_failures(self, ending: BaseException) -> None:
        """Remove the steps whose failure has ended the run, with its outcome, so that a retry or replay repeats them.

        Those are the failures that no step followed, and the one that the task raised again or retried for.
        """
        cause = ending.__context__ if isinstance(ending, Retry | MaxRetriesExceededError) else ending
        again = [step for error, step in self._failures if error is cause]
        failed = filter(self.is_stored, [*self._raised, *again])
        self.run.remove_steps(tuple(self._positions[step.name, step.number] for step in failed))

    def _write(
        self,
        step: Step,
        transaction: Transaction | None = None,
        lease_ends: datetime | None = None,
    ) -> None:
        with self._lock:
            position = self._positions.setdefault((step.name, step.number), self._next_position)
            self._next_position = max(self._next_position, position + 1)
        self.run.store.effects.record_step(self.run.claim, position, step, transaction, lease_ends)

    def _patiently(self, call: Callable[[], _T]) -> _T:
        """Retry for as long as MongoDB is down, because only the fence decides whether a write is too late."""
        try:
            return retry_transient(self.run.runtime.clock, math.inf, call, retry_denied=True)
        except ClaimLostError as error:
            self._lose(error)

    # Stopping

    def has_timed_out(self, step: Step) -> bool:
        """Return whether a wait is over. It is not while a signal that this run has not seen may have been in time."""
        if step.until is None or step.until > self.run.now():
            return False
        store = self.run.store
        task_id = self.run.effect.event_id
        if self._patiently(lambda: undelivered_signals(store, task_id)):
            return False
        current = self._patiently(lambda: store.effects.recipient(task_id))
        return current is None or current.workflow.received == self._workflow.received

    def suspend(self, step: Step) -> NoReturn:
        """End the run until a step's time, or until its signal or its call's result arrives."""
        self.record_caught()
        now = self.run.now()
        until = step.until or now + _FOREVER
        if until <= now and step.kind is StepKind.WAIT_FOR:
            until = now + _DELIVERY_CHECK
        self._stop(Suspended(Wait(wait_target(step.kind, step.name), until, self._workflow.received)))

    def _lose(self, error: ClaimLostError) -> NoReturn:
        self.lost = error
        self._stop(Postponed(timedelta(0), str(error)))

    def _stop(self, outcome: Suspended | Postponed) -> NoReturn:
        self.stopped = self.stopped or outcome
        raise Suspension
