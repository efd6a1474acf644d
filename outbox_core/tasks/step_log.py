"""The steps of one run: their names and results. By itself, this runs them in place, for an eager call."""

from __future__ import annotations

import threading
from collections import Counter
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from outbox_core.effects.running import assigned, current_tenant
from outbox_core.effects.steps import MAX_STEPS, Step, StepKind, require_name, require_room
from outbox_core.errors import InvalidInputError
from outbox_core.events.transaction import run_in_transaction
from outbox_core.tasks.step_values import decode_error, decode_value, encode_error, encode_value
from outbox_core.tasks.task import outbox_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from weakref import ref

    from outbox_core.events.transaction import OutboxTransaction

current_step: ContextVar[tuple[StepLog, Step] | None] = ContextVar("outbox_step", default=None)

_WITH_FUNCTION = {StepKind.RUN, StepKind.TRANSACTION}


class Suspension(BaseException):
    """Ends a run that will be resumed. `except Exception` does not catch it, and catching it changes nothing."""


class OverlappingWaitsError(InvalidInputError):
    """An async task began a wait during another. This fails the task, although the first wait suspends it."""


class StepLog:
    """Thread-safe, because the steps of an async task can overlap. A failure counts as caught when a step follows."""

    def __init__(self, task: Any, identity: str, stored: Iterable[Step] = ()) -> None:
        self.task = task
        self.identity = identity
        self.in_progress: list[StepKind] = []
        self.unawaited: dict[object, tuple[str, ref[Any]]] = {}
        self._steps = {(step.name, step.number): step for step in stored}
        self._known = set(self._steps)
        self._size = sum(step.size for step in self._steps.values())
        self._uses: Counter[str] = Counter()
        self._failures: list[tuple[Exception, Step]] = []
        self._raised: list[Step] = []
        self._caught: list[Step] = []
        self._lock = threading.Lock()

    def now(self) -> datetime:
        """Return the time."""
        return datetime.now(UTC)

    def begin(self, name: str, kind: StepKind) -> Step:
        """Return the stored step for this use of a name, or a new one. No I/O."""
        require_name(name, "a step's name")
        self.require_awaited(ended=False)
        outer = current_step.get()
        if outer is not None and outer[0] is self:
            raise InvalidInputError(f"step {name!r} cannot be inside step {outer[1].label!r}; call it from the task")
        with self._lock:
            self._caught += self._raised
            self._raised.clear()
            self._uses[name] += 1
            number = self._uses[name]
            if (name, number) not in self._known and len(self._known) >= MAX_STEPS:
                raise InvalidInputError(f"a task has at most {MAX_STEPS} steps; continue in another with self.replace")
            self._known.add((name, number))
        step = self._steps.get((name, number)) or Step(name=name, number=number, kind=kind, at=self.now())
        if step.kind is not kind and {step.kind, kind} != _WITH_FUNCTION:
            raise InvalidInputError(f"step {step.label!r} was stored by {step.kind}, not {kind}; give it a new name")
        return step

    def require_awaited(self, *, ended: bool) -> None:
        """Raise InvalidInputError if an async task has dropped a step, or has `ended`, without awaiting it."""
        for name, reference in self.unawaited.values():
            coroutine = reference()
            if ended and coroutine is not None:
                coroutine.close()
            if ended or coroutine is None:
                raise InvalidInputError(
                    f"step {name!r} was never awaited; in an async task, write `await self.step...`"
                )

    def is_stored(self, step: Step) -> bool:
        """Return whether a step has been written, even if it has not ended."""
        return (step.name, step.number) in self._steps

    def with_value(self, step: Step, value: object) -> Step:
        """Return the step as ended with a value. Raises InvalidInputError if that cannot be stored."""
        ended = replace(step, value=encode_value(self.task.app, self.task.serializer, step, value), at=self.now())
        require_room(ended, self._size)
        return ended

    def result(self, step: Step) -> Any:
        """Return the value of a step that has ended, or raise its error."""
        if step.value:
            return decode_value(self.task.app, self.task.serializer, step.value)
        error = decode_error(self.task.app, self.task.serializer, step.error)
        self._failures.append((error, step))
        if not step.caught:
            self._raised.append(step)
        raise error

    @contextmanager
    def running(self, step: Step) -> Iterator[None]:
        """Run a step's function in the block, and remember its failure in case the task catches that."""
        try:
            with assigned(current_step, (self, step)):
                yield
        except Exception as error:
            self._failures.append((error, step))
            self._raised.append(replace(step, error=encode_error(self.task.serializer, error), at=self.now()))
            raise

    def record_caught(self) -> None:
        """Store the failures that the task has caught. This precedes everything that it does as a result."""
        for step in list(self._caught):
            self._record(replace(step, caught=True))
            with suppress(ValueError):  # An overlapping step has stored it too.
                self._caught.remove(step)

    def record(self, step: Step) -> Step:
        """Store a step, and return it."""
        self.record_caught()
        self._record(step)
        return step

    def _record(self, step: Step) -> None:
        with self._lock:
            earlier = self._steps.get((step.name, step.number))
            self._size += step.size - (earlier.size if earlier else 0)
            self._steps[step.name, step.number] = step

    def transact(self, step: Step, body: Callable[[OutboxTransaction], Step]) -> Step:
        """Commit the body's writes together with the step that it returns."""
        outbox = outbox_of(self.task)
        with self.running(step):
            return run_in_transaction(outbox.tenant(current_tenant.get()), outbox.runtime, body)

    def start_call(self, step: Step, signature: Any) -> Step:
        """Start a signature, and return its step."""
        with self.running(step):
            return self.with_value(step, signature.clone().apply(throw=True).get(disable_sync_subtasks=False))

    def take_signal(self, step: Step) -> Step | None:  # noqa: ARG002 - an eager call has no signals
        """Return a wait as ended by the next signal of its name, or None if there is none."""
        return None

    def has_timed_out(self, step: Step) -> bool:  # noqa: ARG002 - as above
        """Return whether a wait is over."""
        return True

    def suspend(self, step: Step) -> None:
        """End the run until a step can continue. An eager call skips a sleep, as Celery skips its countdown."""
