"""The steps that a run knows: their numbers, positions, sizes and values. Nothing here writes."""

from __future__ import annotations

import json
import sys
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from outbox_core.common.copying import created, replaced
from outbox_core.common.limits import MAX_CALL_BYTES
from outbox_core.engine.workflows.steps import (
    BODY,
    MAX_ENTRIES,
    MAX_RESULT_BYTES,
    MAX_SIGNAL_BYTES,
    MAX_SIGNALS,
    MAX_STEPS,
    StepKind,
    StoredStep,
)
from outbox_core.errors import InvalidInputError
from outbox_core.tasks.current import current_step
from outbox_core.tasks.display import STEP_SECRETS, hidden_in_step, hidden_in_steps
from outbox_core.tasks.serialization import split_message
from outbox_core.tasks.values.encoding import encode_result, require_result_size
from outbox_core.workflows.numbers import StepNumbers
from outbox_core.workflows.outcomes import decode_result

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping
    from datetime import datetime

    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.workflows.pages import Ranges
    from outbox_core.engine.workflows.steps import Signal, StepKey, Workflow
    from outbox_core.tasks.started import Call
    from outbox_core.tasks.values.hashing import Arguments
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.options import StepOptions
    from outbox_core.workflows.path import RunPath

_WITH_FUNCTION = {StepKind.RUN, StepKind.TRANSACTION}
_LONGEST_OUTLINED_SECRET = 16_384
"""An outline is in the task's document, so it cannot repeat secrets of any length."""


def stored_kind(kind: StepKind) -> StepKind:
    """Return the kind of the step that a method stores."""
    return StepKind.CALL if kind is StepKind.BEGIN else kind


def is_same_kind(stored: StepKind, kind: StepKind) -> bool:
    """Return whether a method may use the result that another one has stored."""
    return stored is stored_kind(kind) or {stored, kind} == _WITH_FUNCTION


class StepTable:
    """The task identifies a step by its key, and the store by its position, which is the order of first writes."""

    def __init__(
        self,
        task: Any,
        gate: RunGate,
        now: Callable[[], datetime],
        workflow: Workflow,
        in_document: Mapping[int, StoredStep],
        path: RunPath,
    ) -> None:
        self._task = task
        self._gate = gate
        self._now = now
        self.workflow = workflow
        """What earlier runs have stored, with the steps in pages. Only new signals change it during the run."""
        self.path = path
        self.numbers = StepNumbers()
        self.options: dict[StepKey, StepOptions] = {}
        """The options of the steps that have their own."""
        self.set_aside = {step.key: step for step in workflow.still_set_aside()}
        kept = [step for step in self.set_aside.values() if step.succeeded and step.replay == workflow.replay]
        self.steps = {step.key: step for step in (*workflow.steps.values(), *kept)}
        """The stored steps, including those of this run."""
        self._known = set(self.steps)
        self.positions = {step.key: at for at, step in workflow.steps.items()}
        self.keys = {at: key for key, at in self.positions.items()}
        self.next_position = workflow.next_position
        self.in_document = dict(in_document)
        """The steps that are not in pages, by position."""
        self.size = sum(step.size for step in (*in_document.values(), *kept))
        """The size of the steps that are not in pages."""
        self._paged_size = sum(step.size for step in self.steps.values()) - self.size
        self._chunked_sizes: dict[StepKey, int] = {}
        """The sizes of the functions' results that are in chunks, or are about to be."""
        for step in workflow.steps.values():
            if step.chunked_size:
                self._chunked_sizes[step.key] = step.chunked_size
        self.new_chunks: dict[StepKey, tuple[Chunk, ...]] = {}
        """The chunks of the results whose steps are not stored yet."""
        self._new_texts: dict[StepKey, str] = {}
        """The whole texts of those results until the task has got them, so that this run does not read its chunks."""
        taken = {step.signal for step in in_document.values()}
        self._unread = {at: signal for at, signal in sorted(workflow.signals.items()) if at not in taken}
        self.calls: dict[StepKey, Call[Any]] = {}
        """The calls that `start` has returned in this run. `Call.get` enters such a step again."""
        self.open_calls: dict[StepKey, bool] = {}
        """Those that the task has not awaited, in order, and whether it has revoked each."""
        self.open_until: dict[StepKey, datetime] = {}
        """For started calls without a result, a time before which each is known not to have ended."""
        self.passed = 0
        """The number of steps that have given their value or their error to the task."""
        self._passed_at: datetime | None = None
        self.has_given_time = False
        """Whether the task has asked for the time in an event loop, where it could not wait for a write."""
        self.last_signalled: tuple[StoredStep, ...] = ()
        """The last two waits that have given a signal to the task."""

    # Beginning and ending

    def number(self, name: str, kind: StepKind, options: StepOptions | None = None) -> StepKey:
        """Count a use of a name, and return the key of that step, which gets the `options`.

        The stored steps of another kind keep their numbers, if an operator has accepted that change.
        """
        with self._gate.lock:
            key = (name, self.numbers.take(name))
            while (stored := self.steps.get(key)) and not is_same_kind(stored.kind, kind) and self._is_left_behind(key):
                key = (name, self.numbers.take(name))
            if options is not None:
                self.options[key] = options
        return key

    def _is_left_behind(self, key: StepKey) -> bool:
        return self.workflow.changes_accepted or self.positions.get(key) in self.workflow.unreached

    @property
    def has_only_begun(self) -> bool:
        """Whether a step has begun, but the call has stored none."""
        return bool(self._known) and not self.steps

    def begin(self, key: StepKey, kind: StepKind, arguments: Arguments, runner: str = BODY) -> StoredStep:
        """Return the stored step, or a new one. Raises InvalidInputError."""
        if key not in self._known and len(self._known) >= MAX_STEPS:
            raise InvalidInputError(
                f"task {self._task.name}: a task has at most {MAX_STEPS} steps; continue with self.replace after them"
            )
        self._known.add(key)
        step = self.steps.get(key)
        if step is None:
            if len(self.in_document) >= MAX_ENTRIES:
                raise InvalidInputError(
                    f"task {self._task.name}: a task has at most {MAX_ENTRIES} steps that have failed, are in "
                    "`except` blocks or are unfinished calls; continue with self.replace after them"
                )
            now = self._now()
            return created(
                StoredStep,
                name=key[0],
                number=key[1],
                kind=stored_kind(kind),
                at=now,
                began=now,
                arguments=arguments.values,
                argument_keys=arguments.keys,
                runner=runner,
                in_handler=sys.exception() is not None,
            )
        if not is_same_kind(step.kind, kind):
            raise InvalidInputError(f"step {step.label!r} was stored by {step.kind}, not {kind}; give it a new name")
        return step

    def note_passed(self, step: StoredStep) -> None:
        """Note that a step has given its value or its error to the task."""
        self.passed += 1
        if step.signal is not None:
            self.last_signalled = (*self.last_signalled[-1:], step)
        ended_at = step.ended_at
        self._passed_at = max(self._passed_at or ended_at, ended_at)

    def time_reached(self, started_at: datetime) -> datetime:
        """Return when the last step that this run has passed ended, or else when the call first started."""
        with self._gate.lock:
            if current_step.get() is None and not self.numbers.branch(with_others=False).is_body:
                raise InvalidInputError(
                    "step.now() would differ between the runs of a parallel branch; call it before starting the branch"
                )
            moment = self._passed_at or self.path.first_run_at(started_at)
        return moment.replace(microsecond=moment.microsecond // 1_000 * 1_000)  # As it is stored.

    def take_signal(self, step: StoredStep, names: Container[str], deadline: datetime | None) -> StoredStep | None:
        """Return a wait as ended by the oldest unread signal with one of the names that was in time, or else None.

        The signal moves to its step, and later with it to a page. That of a `wait_for` stays while there is room,
        because the id of a signal in a page is remembered only for DONE_TTL.
        """
        with self._gate.lock:
            for position, signal in self._unread.items():
                if signal.name in names and not (deadline and signal.at and signal.at > deadline):
                    del self._unread[position]
                    moves = step.kind is StepKind.RECEIVE or not self._has_room_for(signal)
                    return replaced(
                        step, signal=position, taken=replaced(signal, call="") if moves else None, at=self._now()
                    )
        return None

    def add_signals(self, signals: Mapping[int, Signal]) -> None:
        """Add signals that have arrived during the run. Each has raised the task's `received` by one."""
        with self._gate.lock:
            known = self.workflow
            self.workflow = replaced(
                known, signals={**known.signals, **signals}, received=known.received + len(signals)
            )
            self._unread.update(sorted(signals.items()))

    def _has_room_for(self, signal: Signal) -> bool:
        staying = (step.signal for step in self.in_document.values() if step.signal is not None and not step.taken)
        sizes = [signal.size, *(self.workflow.signals[position].size for position in staying)]
        return len(sizes) <= MAX_SIGNALS and sum(sizes) <= MAX_SIGNAL_BYTES

    @property
    def has_closed_inbox(self) -> bool:
        """Whether a `receive` has closed the inbox, so that no signal can arrive."""
        with self._gate.lock:
            return any(step.closes for step in self.in_document.values())

    # Positions and sizes

    def position_of(self, key: StepKey) -> int:
        """Return a step's position. A new step gets the next one, and a started call that runs again keeps its own."""
        failed = self.set_aside.get(key)
        position = self.positions.setdefault(
            key, failed.position if failed and failed.started_id else self.next_position
        )
        self.keys[position] = key
        self.next_position = max(self.next_position, position + 1)
        return position

    def paged(self, key: StepKey) -> StoredStep | None:
        """Return a step if it is in a page."""
        position = self.positions.get(key)
        return None if position is None or position in self.in_document else self.steps[key]

    def note_stored(self, step: StoredStep) -> None:
        """Note that a step has been written, even if it has not ended."""
        with self._gate.lock:
            earlier = self.steps.get(step.key)
            self.size += step.size - (earlier.size if earlier else 0)
            self.steps[step.key] = self.in_document[self.position_of(step.key)] = step
            if step.key in self.new_chunks:
                del self.new_chunks[step.key]
                self._chunked_sizes[step.key] = step.chunked_size  # A transaction's last try may have returned less.
        self.set_aside.pop(step.key, None)

    def note_moved(self, positions: Iterable[int], ranges: Ranges) -> None:
        """Note that the steps at these positions are in a page, and which other steps now list them."""
        for position, own in ranges:
            self.in_document[position] = replace(self.in_document[position], pages=own)
        size = sum(self.in_document.pop(position).size for position in positions)
        self.size -= size
        self._paged_size += size

    def require_results_fit(self) -> None:
        """Refuse further work if the task has too many results."""
        if self.size + self._paged_size + sum(self._chunked_sizes.values()) > MAX_RESULT_BYTES:
            raise self._gate.refuse(self._too_many_results())

    def _too_many_results(self) -> InvalidInputError:
        problem = f"task {self._task.name}: the results of a task's steps are limited to {MAX_RESULT_BYTES} bytes"
        return InvalidInputError(f"{problem}; return ids, or continue in another task with self.replace")

    # Values

    def with_value(self, step: StoredStep, value: object) -> StoredStep:
        """Return the step as ended with a value. Raises InvalidInputError if that cannot be encoded."""
        notes = None
        if (options := self.options.get(step.key)) and options.result_type:
            value, notes = self._typed(options.result_type.dump, step.label, value)
        encoded = encode_result(self._task.app, self._task.serializer, step, value, notes)
        if len(encoded) > MAX_CALL_BYTES:
            self._typed(require_result_size, step, encoded)
        return replaced(step, value=encoded, at=self._now())

    def outlined(self, step: StoredStep, tenant_id: str) -> StoredStep:
        """Return an ended step with its value in `new_chunks`. Raises InvalidInputError if the task has no room.

        The room is reserved at once, because parallel steps have all passed `require_results_fit` already.
        """
        secrets = [one for one in hidden_in_step(step.name, step.value) if len(one) <= _LONGEST_OUTLINED_SECRET]
        outline, chunks = split_message(step.value, tenant_id)
        if secrets:
            outline = json.dumps({**json.loads(outline), STEP_SECRETS: secrets})
        size = len(step.value)
        with self._gate.lock:
            self._chunked_sizes.pop(step.key, None)
            if self.size + self._paged_size + sum(self._chunked_sizes.values()) + size > MAX_RESULT_BYTES:
                raise self._gate.refuse(self._too_many_results())
            self._chunked_sizes[step.key] = size
            self.new_chunks[step.key] = chunks
            self._new_texts[step.key] = step.value
        return replaced(step, value=outline, chunked_size=size)

    def value_of(self, step: StoredStep, *, propagate: bool = False) -> Any:
        """Return the value of a step, or of the signal that it has taken. A large one is read from its chunks.

        With `propagate`, the first error in the value of a call is raised.
        """
        if step.signal is not None and (signal := self.workflow.signal_of(step)):
            return json.loads(signal.value)
        text = self._new_texts.pop(step.key, step.value) if step.chunked_size else step.value
        value, notes = decode_result(self._task.app, self._task.serializer, text, propagate=propagate)
        if (options := self.options.get(step.key)) and options.result_type:
            return self._typed(options.result_type.load, step.label, value, notes)
        return value

    def _typed(self, convert: Callable[..., Any], *args: object) -> Any:
        """Convert or check a value, and fail the task if it does not fit the step's `result_type`, or is too large."""
        try:
            return convert(*args)
        except InvalidInputError as error:  # The function has succeeded, so no handler of its failure may run.
            self._gate.refuse(error)
            raise

    def secrets(self) -> list[str]:
        """Return the secrets that the finished steps have returned, or have received in signals."""
        return hidden_in_steps(self.workflow, list(self.steps.values()))
