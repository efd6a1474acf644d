"""`self.output`, which checks a task's values and assigns them to parts."""

from __future__ import annotations

import json
import os
import threading
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from outbox_core.engine.run.replaying import is_replaying
from outbox_core.errors import ConfigurationError, InvalidInputError
from outbox_core.tasks.batched import running_batch
from outbox_core.tasks.current import current_attempt, current_step
from outbox_core.tasks.output.buffers import Buffer
from outbox_core.tasks.output.model import MAX_VALUE_BYTES, Entry
from outbox_core.tasks.threads import value_in_run

if TYPE_CHECKING:
    from collections.abc import Callable

    from outbox_core.tasks.output.flushing import Flusher
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.running.run_state import RunState


class TaskOutput:
    """The attribute `output` of a durable task."""

    def __init__(self, task: Any) -> None:
        self._task = task
        self._attempt = current_attempt.get()

    def write(self, value: object) -> None:
        """Add a JSON value to the call's output, which `outbox.output` reads. This only buffers, so it never waits.

        Raises InvalidInputError for a value that is not JSON or exceeds 64 KiB, and if the output would exceed 16 MiB.
        An eager or direct call outside any run stores nothing.
        """
        task = self._task
        if task.outbox_flow.batch or running_batch.get() is not None:
            raise ConfigurationError(f"task {task.name}: a batch function has no output, because it serves many calls")
        data = _encode(value)
        if attempt := self._attempt or value_in_run(task, current_attempt, "output"):
            attempt.write_output(data)
        elif not task.request.is_eager and not task.request.called_directly:
            raise ConfigurationError(f"task {task.name} has no output, because it is running from a broker message")


def _encode(value: object) -> bytes:
    try:
        data = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":")).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInputError(f"output.write takes a JSON value: {error}") from None
    if len(data) > MAX_VALUE_BYTES:
        raise InvalidInputError(f"output.write takes at most {MAX_VALUE_BYTES:,} bytes of JSON; got {len(data):,}")
    return data


class RunOutput:
    """The output of one run. Thread-safe. A run that writes nothing sends no command."""

    def __init__(self, task: Any, run: ClaimedTask, state: RunState) -> None:
        self._task = task
        self._run = run
        self._state = state
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._begun: set[str | int] = set()
        self._open: tuple[Flusher, Buffer] | None = None

    def write(self, data: bytes, stretch: Callable[[], int | None]) -> None:
        """Buffer an encoded value, unless another run writes it. `stretch` is `RunSteps.stretch`."""
        if is_replaying():
            return
        if self._state.is_settled or os.getpid() != self._pid:
            raise ConfigurationError(
                f"task {self._task.name}: output can be written only by the run's process, before its outcome is stored"
            )
        self._raise_error()
        running = current_step.get()
        step = running[1].label if running else ""
        place = step or stretch()
        if place is None:
            return
        entry = Entry(data, step, self._part(place), is_first=False)
        with self._lock:
            if self._open is None:
                self._open = (self._task.app.outbox.store.output_flusher, Buffer(self._run.effect, self._run.claim_id))
            flusher, buffer = self._open
            flusher.add(buffer, entry._replace(is_first=place not in self._begun))
            self._begun.add(place)

    def _part(self, place: str | int) -> str:
        workflow = self._run.call.workflow
        identity = (self._run.effect.task_id, workflow.replacement if workflow else "", place)
        return sha256(json.dumps(identity).encode()).hexdigest()[:16]

    def begin_again(self, step: str) -> None:
        """Let a step's next item replace its earlier ones, because its function is called again in this run."""
        self._begun.discard(step)

    def flush(self) -> None:
        """Wait until the items are stored. A later run skips the code that has written them."""
        if self._open is not None:
            flusher, buffer = self._open
            flusher.flush(buffer)

    def require_stored(self) -> None:
        """Flush, and raise the error for which accepted items could not be stored, if there is one."""
        self.flush()
        self._raise_error()

    def _raise_error(self) -> None:
        if self._open is not None and (error := self._open[1].error):
            raise error.with_traceback(None)
