"""The steps of one run: their names and results. By itself, this runs them in place, for an eager call."""

from __future__ import annotations

import json
import sys
import threading
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core.common.django_threads import close_interrupted_connections
from outbox_core.engine.run.branches import RunSuspended
from outbox_core.engine.run.event_loop import in_event_loop
from outbox_core.engine.run.running import assigned, current_tenant
from outbox_core.engine.workflows.steps import MAX_RESULT_BYTES, MAX_STEPS, StepKind, StoredStep, require_name
from outbox_core.errors import InvalidInputError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.current import current_step
from outbox_core.tasks.display import hidden_in_step
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.sending.undos import require_undo
from outbox_core.tasks.steps.arguments import NO_ARGUMENTS, Arguments, Given, read_arguments
from outbox_core.tasks.steps.errors import decode_error, encode_error
from outbox_core.tasks.steps.numbers import StepNumbers
from outbox_core.tasks.steps.outcomes import decode_result, eager_outcomes, eager_result
from outbox_core.tasks.steps.values import encode_result
from outbox_core.tasks.task import outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from weakref import ref

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.events.transaction import OutboxTransaction
    from outbox_core.feature_runtime import Runtime
    from outbox_core.store import TenantStore
    from outbox_core.tasks.output.writing import RunOutput
    from outbox_core.tasks.steps.models import ResultType
    from outbox_core.tasks.steps.options import StepOptions


_MAX_PROGRESS_BYTES = 16 * 1024
_WITH_FUNCTION = {StepKind.RUN, StepKind.TRANSACTION}
WAITS = {StepKind.SLEEP, StepKind.WAIT_FOR, StepKind.CALL}


def is_same_kind(stored: StepKind, kind: StepKind) -> bool:
    """Return whether a method may use the result that another one has stored."""
    return stored is kind or {stored, kind} == _WITH_FUNCTION


class Suspension(RunSuspended):
    """Ends a run that will be resumed. `except Exception` does not catch it, and catching it changes nothing."""


class StepLog:
    """Thread-safe, because steps can overlap. A failure counts as caught when a step follows.

    `in_progress` has the kind of each step that has not ended, and None for each thread that still works for one.
    """

    def __init__(self, task: Any, identity: str, stored: Iterable[StoredStep] = ()) -> None:
        self.task = task
        self.identity = identity
        self.in_progress: list[StepKind | None] = []
        self.unawaited: dict[object, tuple[str, ref[Any]]] = {}
        self._options: dict[StepKey, StepOptions] = {}
        """The options of the steps that have their own."""
        self._progress = ""
        self._steps = {step.key: step for step in stored}
        self._known = set(self._steps)
        self._size = sum(step.size for step in self._steps.values())
        self._paged_size = 0
        """The size of the steps in pages, which `_size` leaves out."""
        self._numbers = StepNumbers()
        self._failures: list[tuple[Exception, StoredStep]] = []
        self._raised: list[StoredStep] = []
        self._caught: list[StoredStep] = []
        self._closed = False
        self.passed = 0
        """The number of steps that have given their value or their error to the task."""
        self.output: RunOutput | None = None
        self._passed_at: datetime | None = None
        self.started_at = datetime.now(UTC)
        self._lock = threading.Condition()

    def now(self) -> datetime:
        """Return the time."""
        return datetime.now(UTC)

    def time_reached(self) -> datetime:
        """Return when the last step that this run has passed ended, or else when the call first started."""
        with self._lock:
            if current_step.get() is None and not self._numbers.branch(with_others=False).is_body:
                raise InvalidInputError(
                    "step.now() would differ between the runs of a parallel branch; call it before starting the branch"
                )
            moment = self._passed_at or self._first_run_at()
        return moment.replace(microsecond=moment.microsecond // 1_000 * 1_000)  # As it is stored.

    def _first_run_at(self) -> datetime:
        return self.started_at

    # Beginning and ending

    def number(self, name: str, options: StepOptions | None = None) -> int:
        """Count a use of a name, and return its number. That step gets the `options`."""
        try:
            require_name(name, "a step's name")
            self._require_outside_steps(f"step {name!r}")
            with self._lock:
                number = self._numbers.take(name)
                if options is not None:
                    self._options[name, number] = options
        except InvalidInputError as error:
            self.refuse(error)
            raise
        return number

    def set_progress(self, value: object) -> None:
        """Note the task's progress. An eager call stores none."""
        self._require_outside_steps("set_progress")
        try:
            text = json.dumps(value, allow_nan=False, ensure_ascii=False, separators=(",", ":"))
            size = len(text.encode())
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidInputError(f"set_progress takes a JSON value: {error}") from None
        if size > _MAX_PROGRESS_BYTES:
            raise InvalidInputError(f"set_progress takes at most {_MAX_PROGRESS_BYTES} bytes of JSON; got {size}")
        self._progress = text

    def patched(self, name: str) -> bool:
        """Return whether the call takes the new path of this name. An eager call always does."""
        require_name(name, "a patch's name")
        self._require_outside_steps(f"patched({name!r})")
        return True

    def add_undo(self, name: str, signature: Any, *, on_failure: bool) -> None:
        """Check an undo. An eager call is never undone."""
        require_name(name, "an undo's name")
        self._require_outside_steps(f"add_undo({name!r})")
        require_undo(self.task.app, signature, "add_undo")
        if not isinstance(on_failure, bool):
            raise InvalidInputError(f"add_undo: on_failure must be True or False, not {on_failure!r:.80}")

    def drop_undo(self, name: str) -> None:
        """Check the dropping of an undo."""
        require_name(name, "an undo's name")
        self._require_outside_steps(f"drop_undo({name!r})")

    def store_undos(self) -> None:
        """Write the undos that were added or dropped."""

    def _require_outside_steps(self, what: str) -> None:
        outer = current_step.get()
        if outer is not None and outer[0] is self:
            raise InvalidInputError(f"{what} cannot be inside step {outer[1].label!r}; call it from the task")

    def arguments(self, key: StepKey, given: Given) -> Arguments:  # noqa: ARG002 - for subclasses
        """Return the hashes of what a step is called with."""
        return read_arguments(given)

    def pass_paged(self, key: StepKey, kind: StepKind, arguments: Arguments) -> StoredStep | None:  # noqa: ARG002 - an eager call has no pages
        """Pass and return a step if it is in a page. Otherwise it must be `entered`."""
        return None

    @contextmanager
    def entered(
        self, name: str, number: int, kind: StepKind, arguments: Arguments = NO_ARGUMENTS
    ) -> Iterator[StoredStep]:
        """Yield the stored step, or a new one. The run does not end before the block does. No I/O."""
        with self._lock:
            if self._closed:
                raise Suspension(f"step {name!r} did not run, because the task's run had ended")
            if kind in WAITS and not WAITS.isdisjoint(self.in_progress):
                problem = "a task waits for one thing at a time; let each wait end before the next begins"
                raise self.refuse(InvalidInputError(f"task {self.task.name}, step {name!r}: {problem}"))
            if self.output is not None:
                self.output.end_section()
            try:
                step = self._begin(name, number, kind, arguments)
            except InvalidInputError as error:
                self.refuse(error)
                raise
            self.in_progress.append(kind)
        try:
            yield step
        except BaseException as error:
            if failed := next((one for failure, one in self._failures if failure is error), None):
                self._note_ended(failed)
            else:
                self._note_interrupted(step)
            raise
        else:
            self._note_ended(self._steps.get(step.key, step))
        finally:
            self._leave(kind)

    def _note_ended(self, step: StoredStep) -> None:
        """Note that a step has given its value or its error to the task."""
        with self._lock:
            self._note_passed(step)

    def _note_passed(self, step: StoredStep) -> None:
        self.passed += 1
        ended_at = step.ended_at
        self._passed_at = max(self._passed_at or ended_at, ended_at)

    def _note_interrupted(self, step: StoredStep) -> None:
        """Note that a step was cancelled, refused or suspended."""

    def keep_open(self) -> Callable[..., None]:
        """Keep the run from ending until the returned function is called."""
        with self._lock:
            self.in_progress.append(None)
        return lambda *_: self._leave(None)

    def _leave(self, kind: StepKind | None) -> None:
        with self._lock:
            self.in_progress.remove(kind)
            self._lock.notify_all()

    def close(self) -> None:
        """Let no further step begin, and wait for those in progress. Their results could not be stored later."""
        with self._lock:
            self._closed = True
            self._lock.wait_for(lambda: not self.in_progress)

    def _begin(self, name: str, number: int, kind: StepKind, arguments: Arguments) -> StoredStep:
        self.require_awaited(ended=False)
        self._caught += self._raised
        self._raised.clear()
        if (name, number) not in self._known and len(self._known) >= MAX_STEPS:
            raise InvalidInputError(
                f"task {self.task.name}: a task has at most {MAX_STEPS} steps; continue with self.replace after them"
            )
        self._known.add((name, number))
        step = self._steps.get((name, number))
        if step is None:
            now = self.now()
            new = StoredStep(name=name, number=number, kind=kind, at=now, began=now)
            new = replace(new, arguments=arguments.values, argument_keys=arguments.keys)
            return new if sys.exception() is None else replace(new, in_handler=True)
        if not is_same_kind(step.kind, kind):
            raise InvalidInputError(f"step {step.label!r} was stored by {step.kind}, not {kind}; give it a new name")
        return step

    def require_awaited(self, *, ended: bool) -> None:
        """Raise InvalidInputError if an async task has dropped a step, or has `ended`, without awaiting it."""
        for name, reference in list(self.unawaited.values()):
            coroutine = reference()
            if ended and coroutine is not None:
                coroutine.close()
            if ended or coroutine is None:
                raise InvalidInputError(
                    f"step {name!r} was never awaited; in an async task, write `await self.step...`"
                )

    # Results

    def is_stored(self, step: StoredStep) -> bool:
        """Return whether a step has been written, even if it has not ended."""
        return step.key in self._steps

    def with_value(self, step: StoredStep, value: object) -> StoredStep:
        """Return the step as ended with a value. Raises InvalidInputError if that cannot be stored."""
        with self._result_type(step) as result_type:
            value, notes = result_type.dump(step.label, value) if result_type else (value, None)
        encoded = encode_result(self.task.app, self.task.serializer, step, value, notes)
        ended = replace(step, value=encoded, at=self.now())
        self._require_room(ended)
        return ended

    def _require_room(self, step: StoredStep, freed: int = 0) -> None:
        """Raise InvalidInputError if a step does not fit in the task's document. An eager call has none."""

    def record_value(self, step: StoredStep, value: object) -> StoredStep:
        """Store what a step's function has returned or, if that cannot be stored, that the function has run."""
        try:
            ended = self.with_value(step, value)
        except InvalidInputError as error:
            self._record(self._note_failure(replace(step, succeeded=True), error))
            self.refuse(error)
            raise
        return self.record(ended)

    def result(self, step: StoredStep) -> Any:
        """Return the value of a step that has ended, or raise its error."""
        if step.value:
            value, notes = decode_result(self.task.app, self.task.serializer, step.value)
            with self._result_type(step) as result_type:
                return result_type.load(step.label, value, notes) if result_type else value
        error = decode_error(self.task.app, self.task.serializer, step.error)
        self._failures.append((error, step))
        if not step.caught:
            self._raised.append(step)
            if step.succeeded and isinstance(error, InvalidInputError):
                self.refuse(error)
        raise error

    @contextmanager
    def _result_type(self, step: StoredStep) -> Iterator[ResultType | None]:
        """Yield the step's `result_type`, if it has one, and fail the task if a value does not fit it."""
        options = self._options.get(step.key)
        try:
            yield options.result_type if options else None
        except InvalidInputError as error:  # The function has succeeded, so no handler of its failure may run.
            self.refuse(error)
            raise

    def refuse(self, error: InvalidInputError) -> InvalidInputError:
        """Make an error fail the task even if the task catches it, and return the error."""
        return error

    def limited(self, step: StoredStep, function: Callable[..., Any]) -> Callable[..., Any]:  # noqa: ARG002 - for subclasses
        """Return a step's function under the step's time limit. As in Celery, an eager call has none."""
        return function

    def is_of_called_task(self, error: BaseException) -> bool:
        """Return whether a `step.call` has raised an error after it had stored its tasks."""
        return any(failure is error and step.chord_id for failure, step in self._failures)

    def take_errors(self) -> list[BaseException]:
        """Return and forget the exceptions that the steps have raised. Call it when the run has ended."""
        errors: list[BaseException] = [error for error, _step in self._failures]
        self._failures.clear()
        return errors

    def hidden(self) -> list[str]:
        """Return the secrets that the finished steps have returned."""
        steps = list(self._steps.values())
        return [secret for step in steps if step.value for secret in hidden_in_step(step.name, step.value)]

    @contextmanager
    def running(self, step: StoredStep) -> Iterator[None]:
        """Run a step's function in the block, and remember its failure in case the task catches that.

        Its calls leave a batch that the task has opened, which could be stored after the step.
        """
        writing = self.output.inside(step.label) if self.output else nullcontext()
        try:
            with assigned(current_step, (self, step)), assigned(current_batch, None), writing:
                yield
        except Exception as error:
            if isinstance(error, SoftTimeLimitExceeded) and not in_event_loop():
                close_interrupted_connections()
            self._note_failure(step, error)
            raise

    def _note_failure(self, step: StoredStep, error: Exception) -> StoredStep:
        failed = replace(step, error=encode_error(self.task.app, self.task.serializer, error), at=self.now())
        self._failures.append((error, failed))
        self._raised.append(failed)
        return failed

    def before_body(self, step: StoredStep) -> None:
        """Prepare to call the body of a step's transaction, which is called again after a conflict."""
        if self.output is not None:
            self.output.begin_again(step.label)

    def before_work(self) -> None:
        """Prepare to call a step's function, or to start its tasks. Refuses that if the task has too many results."""
        if self._size + self._paged_size > MAX_RESULT_BYTES:
            problem = f"task {self.task.name}: the results of a task's steps are limited to {MAX_RESULT_BYTES} bytes"
            raise self.refuse(
                InvalidInputError(f"{problem}; return ids, or continue in another task with self.replace")
            )
        self.record_caught()

    def before_wait(self) -> None:
        """Raise the error for which the run's output could not be stored, because the next run would not know of it."""
        if self.output is not None:
            self.output.require_stored()

    def record_caught(self) -> None:
        """Store the failures that the task has caught. This precedes everything that it does as a result."""
        for step in list(self._caught):
            self._record(replace(step, caught=True))
            with suppress(ValueError):  # An overlapping step has stored it too.
                self._caught.remove(step)

    def record(self, step: StoredStep) -> StoredStep:
        """Store a step, and return it."""
        self.record_caught()
        self._record(step)
        return step

    def _record(self, step: StoredStep) -> None:
        with self._lock:
            earlier = self._steps.get(step.key)
            self._size += step.size - (earlier.size if earlier else 0)
            self._steps[step.key] = step

    # What an eager call does in place

    def transact(self, step: StoredStep, body: Callable[[OutboxTransaction], StoredStep]) -> StoredStep:
        """Commit the body's writes together with the step that it returns."""
        with self.transacting(step) as (store, runtime):
            return run_in_transaction(store, runtime, body)

    def before_transaction(self) -> None:
        """Prepare to begin a step's transaction."""

    def after_transaction(self, step: StoredStep) -> None:
        """Continue after a step's transaction has committed. Unlike `note_committed`, this may block."""

    @contextmanager
    def transacting(self, step: StoredStep) -> Iterator[tuple[TenantStore, Runtime]]:
        """Like `running`, for a step's transaction. Yields the store in which to begin it, and the runtime."""
        outbox = outbox_of(self.task)
        with self.running(step):
            yield outbox.tenant(current_tenant.get()), outbox.runtime

    def step_writer(self, ended: StoredStep) -> Callable[[Transaction], None]:  # noqa: ARG002 - an eager call stores no step
        """Return the last write of a step's transaction."""
        return lambda _transaction: None

    def note_committed(self, ended: StoredStep) -> None:
        """Note that a step's transaction has committed."""

    def call(self, step: StoredStep, signature: Any, *, propagate: bool) -> Any:
        """Return the result of a signature. Without `propagate`, the errors of its tasks take their results' places."""
        with self.running(step):
            return (
                self.result(self.with_value(step, eager_result(signature))) if propagate else eager_outcomes(signature)
            )

    def take_signal(self, step: StoredStep) -> StoredStep | None:  # noqa: ARG002 - an eager call has no signals
        """Return a wait as ended by the next signal of its name, or None if there is none."""
        return None

    def has_timed_out(self, step: StoredStep) -> bool:  # noqa: ARG002 - as above
        """Return whether a wait is over."""
        return True

    def suspend(self, step: StoredStep) -> None:
        """End the run until a step can continue. An eager call skips a sleep, as Celery skips its countdown."""
