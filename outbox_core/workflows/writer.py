"""The fenced writes of a run: its steps, undos and pages, and the records of its calls outside steps.

A wait that finds its signal or call is written together with the next reply or wait. Until then the signal stays in the
inbox as the oldest of its names, so a run that follows a crash takes it again. The wait is written sooner if something
else comes to depend on it: a step's work, its time, a call outside steps, an undo, a page, or the end of the run.
"""

from __future__ import annotations

import math
import threading
from contextlib import nullcontext, suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from celery.exceptions import SoftTimeLimitExceeded

from outbox_core.common.copying import replaced
from outbox_core.common.ids import is_built_in
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.chunks import CHUNK_CHECK, new_chunk
from outbox_core.engine.telemetry.traces import last_turn
from outbox_core.engine.workflows.pages import PAGE_STEPS, is_enough_for_page, movable_steps, ranges_with_page
from outbox_core.engine.workflows.steps import MAX_STEP_BYTES, RevokedError, SentRecord, require_room, uncounted_size
from outbox_core.engine.workflows.store.pages import new_page
from outbox_core.errors import ClaimLostError, InvalidInputError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from datetime import datetime

    from outbox_core.common.transactions import Transaction
    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.workflows.paths import PathChange
    from outbox_core.engine.workflows.steps import StoredStep
    from outbox_core.tasks.claimed import ClaimedTask
    from outbox_core.tasks.output.writing import RunOutput
    from outbox_core.workflows.failures import StepFailures
    from outbox_core.workflows.gate import RunGate
    from outbox_core.workflows.sent import SentCalls
    from outbox_core.workflows.table import StepTable
    from outbox_core.workflows.undos import Undos

_T = TypeVar("_T")

LARGE_BYTES = 10_000
"""The size above which the results of parallel steps could fill the task's document before they are moved."""
_INLINE_CHARS = 500
"""The length above which a record of calls is stored in a chunk, so that the task's document stays small."""
_MAX_TAKEN = 2 * PAGE_STEPS
"""How many waits one write can include. A page usually has them written sooner."""
_FIRST_CHECK = timedelta(minutes=1)
"""When the sweep first checks that a page is in use. A stalled worker can store one after its task was erased."""


class StepWriter:
    """Each write lasts as long as MongoDB is down, and ends the run if the call was revoked or its claim is lost."""

    def __init__(
        self,
        run: ClaimedTask,
        output: RunOutput,
        gate: RunGate,
        table: StepTable,
        sent: SentCalls,
        undos: Undos,
        failures: StepFailures,
    ) -> None:
        self._run = run
        self._output = output
        self._gate = gate
        self._table = table
        self._sent = sent
        self.undos = undos
        self._failures = failures
        self._writing = threading.Lock()
        """Makes a parallel step wait for a write that must precede it too. Take it before the gate's lock."""
        self._storing_large = threading.Lock()
        self.taken: dict[int, StoredStep] = {}
        """The waits that have taken their signals and are not written yet, by position. The table has them already."""
        self._storing_taken = threading.RLock()
        """Makes parallel steps wait for the one write that includes `taken`. Take it after `_writing`."""
        self.next_record = max(table.workflow.sent, default=-1) + 1
        """The number of the next record of calls outside steps."""
        self.has_progressed = False
        """Whether this run has stored a step that restarts the count of retries."""

    def patiently(self, call: Callable[[], _T]) -> _T:
        """Retry for as long as MongoDB is down, because only the fence decides whether a write is too late."""
        try:
            return retry_transient(self._run.runtime.clock, math.inf, call, retry_denied=True)
        except RevokedError:
            self._gate.requeue()
        except ClaimLostError as error:
            self._gate.lose(error)

    # Steps

    def record(self, step: StoredStep) -> StoredStep:
        """Store a step after all that must precede it, and return it. Large results are stored one at a time."""
        with self._storing_large if step.size > LARGE_BYTES else nullcontext():
            self.flush()
            self.store(step)
        return step

    def record_again(self, step: StoredStep) -> StoredStep:
        """Like `record`, for a failed call that gets a value. Once it is stored as caught, it can list pages."""
        self.flush()
        with self._writing:
            self.store(replace(step, pages=self._table.in_document[self._table.positions[step.key]].pages))
        return step

    def record_taken(self, step: StoredStep) -> StoredStep:
        """Like `record`, for a wait that has found its signal or call. It is left for the next write if that is safe.

        After a crash, parallel branches could end in another order, and readers would see earlier output replaced.
        """
        table = self._table
        self.flush()
        may_wait = len(self.taken) < _MAX_TAKEN and not (table.has_given_time or self._run.job.result.has_output)
        with self._gate.lock:
            if may_wait and table.path.is_waiting_alone:
                self.taken[table.position_of(step.key)] = step
                self.note_stored(step)
                return step
        return self.record(step)

    def store_taken(self) -> None:
        """Store the waits that `record_taken` has left."""
        with self._storing_taken:
            if self.taken:
                self.store(self.taken[max(self.taken)])

    def flush(self) -> None:
        """Store what must precede the next work: caught failures, undos and calls. Also move steps to a page."""
        caught, table = self._failures.caught, self._table
        has_changes = caught or self.undos.may_have_changes or self._sent.has_texts
        # The lock is checked last, because a parallel step that has taken the changes holds it until they are written.
        if not (has_changes or is_enough_for_page(len(table.in_document), table.size) or self._writing.locked()):
            return
        for step in list(caught):
            self.store(replace(step, caught=True))
            with suppress(ValueError):  # An overlapping step has stored it too.
                caught.remove(step)
        self.store_undos()
        self._move_steps()
        self.store_sent()

    def store(self, step: StoredStep) -> None:
        """Store this step, and nothing else but the waits in `taken`."""
        if step.error and not step.succeeded:
            self.require_room(step)
        self.patiently(partial(self.write, step))
        self.note_stored(step)

    def write(
        self, step: StoredStep, transaction: Transaction | None = None, lease_ends: datetime | None = None
    ) -> None:
        """Try once to write a step, after its output. Call `note_stored` when the write has committed."""
        run = self._run
        if step.value:
            self._output.note_finished(step.label)
        if step.chunked_size:
            self._write_chunks(self._table.new_chunks[step.key], CHUNK_CHECK, transaction)
        position, path = self._prepare(step)
        if not self.taken:
            run.store.effects.record_step(run.claim, position, step, transaction, lease_ends, path=path)
            return
        with self._storing_taken:  # A transaction does not get here, because `before_work` has stored them.
            if self.taken:
                path = replace(path, closes_wait=True)  # A stored open wait is among them, or precedes them.
            run.store.effects.record_step(run.claim, position, step, path=path, earlier=self.taken)
            self.taken = {}

    def close_inbox(self, step: StoredStep) -> bool:
        """Store a step that closes the inbox, and return True, unless something has arrived since the claim."""
        run, received = self._run, self._table.workflow.received
        self.flush()
        self.store_taken()
        position, path = self._prepare(step)
        is_closed = self.patiently(partial(run.store.effects.close_inbox, run.claim, position, step, received, path))
        if is_closed:
            self.note_stored(step)
        return is_closed

    def _prepare(self, step: StoredStep) -> tuple[int, PathChange]:
        """Write the output that precedes a step, and return the step's position and its change to the path."""
        self._output.flush()
        with self._gate.lock:
            return self._table.position_of(step.key), self._table.path.change_with(step, self._run.now())

    def note_stored(self, step: StoredStep) -> None:
        """Note that the write of a step has committed."""
        self._table.note_stored(step)
        if step.is_progress:
            self.has_progressed = True

    def require_room(self, step: StoredStep, freed: int = 0) -> None:
        """Refuse a step that does not fit in the task's document, from which it removes `freed` characters.

        Parallel steps can finish faster than they are moved, so those that are about to move do not count.
        """
        if self._table.size + step.size <= MAX_STEP_BYTES:
            return
        with self._gate.lock:
            others = self._table.in_document
            if len(self._gate.in_progress) > 1 and others:
                freed += min(sum(others[position].size for position in self._movable()), MAX_STEP_BYTES)
            if freed:
                others = {at: one for at, one in others.items() if one.key != step.key}
            used = self._table.size - freed - uncounted_size(others)
        try:
            require_room(step, used)
        except InvalidInputError as error:
            self._gate.refuse(error)
            raise

    def store_chunks(self, chunks: Sequence[Chunk], keep: timedelta = CHUNK_CHECK) -> None:
        """Store chunks. The task lists them first, so that an erasure finds them even after a crash in between."""
        self.patiently(partial(self._write_chunks, chunks, keep))

    def _write_chunks(self, chunks: Sequence[Chunk], keep: timedelta, transaction: Transaction | None = None) -> None:
        """A step's transaction includes both writes. It would conflict with a listing outside it."""
        effects = self._run.store.effects
        with suppress(RevokedError):  # The step of a revoked call is still stored, and that write ends the run.
            effects.list_chunks(self._run.claim, [chunk.chunk_id for chunk in chunks], transaction)
        effects.store_chunks(chunks, keep, transaction)

    # Pages; see `engine/workflows/pages.py`

    @property
    def has_pages(self) -> bool:
        """Whether the task has moved steps to pages, in this run or an earlier one."""
        return self._run.effect.queue.is_paged or any(step.pages for step in list(self._table.in_document.values()))

    def _movable(self) -> dict[int, int]:
        needed = {step.key for step in self._table.workflow.set_aside}  # The late end of an abandoned call needs it.
        if self._run.runtime.spans.is_on and (wait := last_turn(self._table.in_document.values())):
            needed.add(wait.key)  # A run chooses its trace before it reads the pages.
        return movable_steps(self._table.in_document, needed, self._run.now())

    def _move_steps(self) -> None:
        """Move finished steps to a page if there are enough, so that the task's document stays small."""
        run = self._run
        in_document = self._table.in_document
        with self._writing:
            with self._gate.lock:
                if self._table.path.expected is not None or not is_enough_for_page(len(in_document), self._table.size):
                    return
                movable = self._movable()
                steps = {position: replaced(in_document[position], pages=()) for position in movable}
            size = sum(step.size for step in steps.values())
            if not is_enough_for_page(len(steps), size) or is_built_in(run.effect.name):
                return
            self.store_taken()
            try:
                page = new_page(run.effect.effect_id, steps)
            except ValueError as error:  # Pydantic keeps only the name of an error that has interrupted it.
                raise SoftTimeLimitExceeded if SoftTimeLimitExceeded.__name__ in str(error) else error from None
            ranges = ranges_with_page(in_document, movable, page.chunk_id)
            self.store_chunks([page], _FIRST_CHECK)
            self.patiently(partial(run.store.effects.record_page, run.claim, steps, ranges))
            with self._gate.lock:
                self._table.note_moved(steps, ranges)

    # What is stored beside the steps

    def store_undos(self) -> None:
        """Write the undos that were added or dropped."""
        run = self._run
        with self._writing:
            with self._gate.lock:
                changes = self.undos.take_changes()
                has_undo = bool(changes) and self.undos.has_any
            if changes:
                self.store_taken()
                self.patiently(partial(run.store.effects.record_undos, run.claim, changes, has_undo=has_undo))

    def store_sent(self) -> None:
        """Write the records of the calls that a step has followed, after the chunks that they refer to."""
        with self._writing:
            records = {}
            chunks = []
            for position, text in self._sent.take_texts():
                record = SentRecord(position, text)
                if len(text) > _INLINE_CHARS:
                    chunks.append(new_chunk(self._run.effect.tenant_id, text))
                    record = SentRecord(position, chunk_id=chunks[-1].chunk_id)
                records[self.next_record] = record
                self.next_record += 1
            if chunks:
                self.store_chunks(chunks)
            if records:
                self.store_taken()
                self.patiently(partial(self._run.store.effects.record_sent, self._run.claim, records))
