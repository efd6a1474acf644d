"""Say whether a run may continue, and keep it from ending while its steps are in progress."""

from __future__ import annotations

import threading
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NoReturn

from outbox_core.engine.model.outcomes import Postponed, Suspended
from outbox_core.engine.run.branches import RunSuspended
from outbox_core.engine.workflows.steps import StepKind, Wait
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_step

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import datetime
    from weakref import ref

    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StepKey
    from outbox_core.errors import ClaimLostError

WAITS = {StepKind.SLEEP, StepKind.WAIT_FOR, StepKind.RECEIVE, StepKind.CALL}
"""The kinds of steps that can suspend their task."""


class Suspension(RunSuspended):
    """Ends a run that will be resumed. `except Exception` does not catch it, and catching it changes nothing."""


class RunGate:
    """No step begins once the run is closed, has `stopped` with an outcome, or has a `refusal`."""

    def __init__(self, task_name: str, now: Callable[[], datetime], received: int = 0) -> None:
        """`received` is the value of `Workflow.received` that the run has read."""
        self._task_name = task_name
        self._now = now
        self._received = received
        self.lock = threading.RLock()
        """Protects the state that overlapping steps share, except in `SentCalls`. It is not held during a write."""
        self.changed = threading.Condition(self.lock)
        """Notified when a step ends."""
        self.in_progress: list[StepKind | None] = []
        """The kind of each step that has not ended, and None for each thread that still works for one."""
        self.unawaited: dict[object, tuple[str, ref[Any]]] = {}
        """The name and the coroutine of each async step that the task has not awaited yet."""
        self.is_closed = False
        self.stopped: Suspended | Postponed | None = None
        self.held: PathChange | None = None
        """What is written with the outcome, if the run was stopped because it had left its path."""
        self.lost: ClaimLostError | None = None
        self.is_revoked: bool | None = None
        """Whether a run that has stopped was revoked, or None until that has been read."""
        self.refusal: Exception | None = None
        """The error that fails the task, even if the task catches it."""
        self.refused: dict[StepKey, Exception] = {}
        """The refusals that were raised inside a step's function, whose value may therefore be wrong."""

    # The steps in progress

    def require_open(self, name: str, kind: StepKind) -> None:
        """Raise if a step would begin after the run's end, or a wait during another one."""
        if self.is_closed:
            raise Suspension(f"step {name!r} did not run, because the task's run had ended")
        if kind in WAITS and not WAITS.isdisjoint(self.in_progress):
            problem = "a task waits for one thing at a time; to wait for several, pass them to one `receive`"
            raise self.refuse(InvalidInputError(f"task {self._task_name}, step {name!r}: {problem}"))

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

    def keep_open(self) -> Callable[..., None]:
        """Keep the run from ending until the returned function is called."""
        with self.lock:
            self.in_progress.append(None)
        return lambda *_: self.leave(None)

    def leave(self, kind: StepKind | None) -> None:
        """Note that a step, or a thread that works for one, has ended."""
        with self.lock:
            self.in_progress.remove(kind)
            if self.is_closed or self.stopped:  # Nothing waits for any other change.
                self.changed.notify_all()

    def close(self) -> None:
        """Let no further step begin, and wait for those in progress. Their results could not be stored later."""
        with self.lock:
            self.is_closed = True
            self.changed.wait_for(lambda: not self.in_progress)

    # Stopping

    def refuse(self, error: Exception) -> Exception:
        """Make an error fail the task even if the task catches it, and return the error."""
        self.refusal = self.refusal or error
        if running := current_step.get():
            self.refused[running[1].key] = error
        return error

    def stop(self, outcome: Suspended | Postponed) -> NoReturn:
        """End the run with an outcome, unless it has one already."""
        self.stopped = self.stopped or outcome
        raise Suspension

    def hold(self, outcome: Suspended, change: PathChange) -> NoReturn:
        """End a run that has left its path."""
        self.held = change
        self.stop(outcome)

    def requeue(self) -> NoReturn:
        """End the run, and make the task due at once. The next claim continues it, or drops it if it was revoked."""
        self.stop(Suspended(Wait("", self._now(), self._received)))

    def lose(self, error: ClaimLostError) -> NoReturn:
        """End the run, because the fence has refused one of its writes."""
        self.lost = error
        self.stop(Postponed(timedelta(0), str(error)))

    @property
    def is_waiting(self) -> bool:
        """Whether the run has stopped in one of the task's own waits."""
        return isinstance(self.stopped, Suspended) and bool(self.stopped.wait.target) and self.held is None
