"""`self.output`, which checks a task's values and assigns them to parts."""

from __future__ import annotations

import json
import math
import os
import threading
from contextvars import ContextVar, Token
from functools import partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core.common.background import in_background
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.streams import REPEATS
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.telemetry.meters import LASTING_FAILURE_S, Alarm
from outbox_core.errors import AccessDeniedError, ConfigurationError, InvalidInputError, TransientError
from outbox_core.tasks.batched import running_batch
from outbox_core.tasks.current import current_attempt
from outbox_core.tasks.output.buffers import Buffer
from outbox_core.tasks.output.model import EMPTY, MAX_VALUE_BYTES, Entry
from outbox_core.tasks.output.streams import stream_of, writer_of
from outbox_core.tasks.threads import value_in_run

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.output.flushing import Flusher
    from outbox_core.tasks.output.store.pages import MongoOutput
    from outbox_core.tasks.run_state import RunState

_stored_step: ContextVar[str] = ContextVar("outbox_output_step", default="")
"""The label of the running step. Unlike `current_step`, it is never a step of an eager call."""

_HANDLERS = -1
"""The section of a task's handlers."""


class TaskOutput:
    """The attribute `output` of a durable task."""

    def __init__(self, task: Any) -> None:
        self._task = task
        self._attempt = current_attempt.get()
        self._step = _stored_step.get()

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
            attempt.write_output(data, _stored_step.get() or self._step)
        elif not task.request.is_eager and not task.request.called_directly:
            raise ConfigurationError(f"task {task.name} has no output, because it is running from a broker message")


def _encode(value: object) -> bytes:
    try:
        text = json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInputError(f"output.write takes a JSON value: {error}") from None
    data = text.encode(errors="backslashreplace")  # A lone surrogate becomes its JSON escape.
    if len(data) > MAX_VALUE_BYTES:
        raise InvalidInputError(f"output.write takes at most {MAX_VALUE_BYTES:,} bytes of JSON; got {len(data):,}")
    return data


class RunOutput:
    """The output of one run. Thread-safe.

    A place is a step's label, or the number of a section, which is the code between two steps. A run that writes
    nothing sends no command, unless an earlier attempt may have written.
    """

    def __init__(self, task: Any, run: ClaimedTask, state: RunState, section: Callable[[], int | None]) -> None:
        self._task = task
        self._run = run
        self._state = state
        self.section = section
        """Returns the number of the current section, or None if another run executes it too."""
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._begun: set[str | int] = set()
        self._running: list[str] = []
        self._finished: set[str | int] = set()
        """The places that have ended without an item since the last flush."""
        self._earlier_parts: set[str] = set()
        """The parts in which earlier attempts have left items."""
        self._must_read_parts = run.effect.may_have_output or REPEATS in run.effect.trace
        self._open: tuple[Flusher, Buffer] | None = None

    def enter(self, step: str) -> Token[str]:
        """Assign the items that this context writes to a step, until `leave` is called with the result."""
        self._running.append(step)
        return _stored_step.set(step)

    def leave(self, step: str, token: Token[str]) -> None:
        """Note that a step's function has ended."""
        _stored_step.reset(token)
        self._running.remove(step)

    @property
    def _may_have_earlier_items(self) -> bool:
        return self._must_read_parts or bool(self._earlier_parts)

    def end_section(self) -> None:
        """Note that the code before a step has ended."""
        if self._may_have_earlier_items:
            self.note_finished(self.section())

    def note_success(self) -> None:
        """Note that the task has succeeded, which also outdates what the handlers of failed attempts have written."""
        if self._may_have_earlier_items:
            self.note_finished(self.section())
            self.note_finished(_HANDLERS)

    def note_finished(self, place: str | int | None) -> None:
        """Note that a place's code has run to its end. If it wrote nothing, the next flush clears its earlier items."""
        if self._may_have_earlier_items and place is not None and place not in self._begun and not is_replaying():
            self._finished.add(place)

    def write(self, data: bytes, step: str) -> None:
        """Buffer an encoded value, unless another run writes it.

        `step` is the step that the writer knows of, if any.
        """
        if is_replaying():
            return
        if self._state.is_settled or os.getpid() != self._pid:
            raise ConfigurationError(
                f"task {self._task.name}: output can be written only by the run's process, before its outcome is stored"
            )
        self._raise_error()
        place = self._place(step)
        if place is None:
            return
        with self._lock:
            self._add(data, place)

    def _add(self, data: bytes, place: str | int) -> None:
        from outbox_core.tasks.output.flushing import Flusher  # noqa: PLC0415

        if self._open is None:
            run = self._run
            store = self._task.app.outbox.store
            self._open = (store.part(Flusher), Buffer(run.effect, run.claim_id, run.runtime.meters))
            run.job.result.has_output = True
        flusher, buffer = self._open
        step = place if isinstance(place, str) else ""
        flusher.add(buffer, Entry(data, step, self._part(place), is_first=place not in self._begun))
        self._begun.add(place)

    def _place(self, step: str) -> str | int | None:
        """Return an item's step, or else its section. No item is skipped while a step's function is running."""
        running = list(self._running)
        is_plain_thread = current_attempt.get() is None
        if step in running:
            return step
        if not running:
            return self._current_section()
        if not is_plain_thread and (section := self._current_section()) is not None:
            return section
        if is_plain_thread and len(running) > 1:
            raise ConfigurationError(
                f"task {self._task.name}: several steps are running, and this thread's output belongs to none of them; "
                "take `output = self.output` in the step's function, and use that in the thread"
            )
        return running[-1]

    def _current_section(self) -> int | None:
        return _HANDLERS if self._state.body_ended else self.section()

    def _part(self, place: str | int) -> str:
        identity = (writer_of(self._run.effect), place)
        return sha256(json.dumps(identity).encode()).hexdigest()[:16]

    def begin_again(self, step: str) -> None:
        """Let a step's next item replace its earlier ones, because its function is called again in this run."""
        if step in self._begun:
            self._begun.remove(step)
            self._earlier_parts.add(self._part(step))

    def _clear_finished(self) -> None:
        """Replace the items that earlier attempts have left in the places that have ended without an item."""
        from outbox_core.tasks.output.store.pages import MongoOutput  # noqa: PLC0415

        if self._must_read_parts:  # In a thread, because the deadline of the task's transaction must not apply.
            read = partial(self._read_parts, self._task.app.outbox.store.part(MongoOutput))
            self._earlier_parts.update(in_background("reading output", read).result())
            self._must_read_parts = False
        with self._lock:
            while self._finished:
                place = self._finished.pop()
                if place not in self._begun and self._part(place) in self._earlier_parts:
                    self._add(EMPTY, place)

    def _read_parts(self, store: MongoOutput) -> Collection[str]:
        """Wait while MongoDB is down. A role that may not read output must still run the tasks that write none."""
        effect = self._run.effect
        runtime = self._run.runtime
        alarm_at = runtime.clock.monotonic() + LASTING_FAILURE_S

        def read() -> Collection[str]:
            try:
                return store.parts(stream_of(effect))
            except TransientError as error:
                if runtime.clock.monotonic() >= alarm_at:
                    text = f"task {effect.task_id} of tenant {effect.tenant_id} waits to read its output"
                    runtime.meters.alarm(Alarm.FAILING_WRITE, "output", f"{text}: {error}")
                raise

        try:
            return retry_transient(runtime.clock, math.inf, read)
        except AccessDeniedError:
            return ()

    def flush(self) -> None:
        """Wait until the items are stored. A later run skips the code that has written them."""
        if self._finished:
            self._clear_finished()
        if self._open is not None:
            flusher, buffer = self._open
            flusher.flush(buffer)

    def flush_after_body(self) -> None:
        """Flush, even past the soft time limit, which a pool also signals to a task that has ended in time."""
        try:
            self.flush()
        except SoftTimeLimitExceeded:
            self.flush()

    def require_stored(self) -> None:
        """Flush, and raise the error for which accepted items could not be stored, if there is one."""
        self.flush()
        self._raise_error()

    @property
    def error(self) -> Exception | None:
        """Why items that `write` had accepted cannot be stored."""
        return self._open[1].error if self._open else None

    def _raise_error(self) -> None:
        if error := self.error:
            raise error.with_traceback(None)
