"""Decide whether a workflow makes a call, event or signal outside its steps, and store the records of `sent.py`."""

from __future__ import annotations

import json
import math
import sys
import threading
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Protocol

from celery import Task
from celery.canvas import Signature

from outbox_core.base import OutboxBase
from outbox_core.common.system import retry_transient
from outbox_core.engine.model.chunks import new_chunk
from outbox_core.engine.run.replaying import is_replaying
from outbox_core.engine.workflows.paths import place_of_step
from outbox_core.engine.workflows.steps import SentRecord, StepKind
from outbox_core.errors import DefinitiveError
from outbox_core.tasks.current import current_step
from outbox_core.tasks.steps.sent import SentCalls, digest_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from outbox_core.common.check_catalogue import Check
    from outbox_core.engine.model.chunks import Chunk
    from outbox_core.engine.model.outcomes import Postponed, Suspended
    from outbox_core.engine.workflows.steps import StepKey, StoredStep
    from outbox_core.errors import InvalidInputError
    from outbox_core.tasks.running.claimed import ClaimedTask
    from outbox_core.tasks.steps.outside import Outgoing
    from outbox_core.tasks.steps.path import RunPath

_INLINE_CHARS = 500
"""The length above which a record is stored in a chunk, so that the task's document stays small."""

_SENDING_METHODS = {"delay", "apply_async", "publish", "signal", "append"}
_SENDING_METHODS |= {f"a{name}" for name in _SENDING_METHODS}


class _Log(Protocol):
    """What this module needs from `CheckedStepLog`, where these members are described."""

    run: ClaimedTask
    path: RunPath
    has_progressed: bool
    refusal: InvalidInputError | None
    stopped: Suspended | Postponed | None

    def step_that_raised(self, error: BaseException) -> str: ...

    def note_handled_timeout(self) -> None: ...

    def check_new_call(self, what: str, digest: str, *, is_repeated: bool) -> None: ...

    def leave_path(self, place: str, check: Check = ...) -> None: ...

    def store_sent(self, records: Mapping[int, SentRecord], chunks: Sequence[Chunk]) -> None: ...


class OutsideCalls:
    """The calls of one run that has steps. `sent` has the records."""

    def __init__(self, log: _Log, stored: Mapping[int, SentRecord]) -> None:
        self._log = log
        self._writing = threading.Lock()
        self._next_number = max(stored, default=-1) + 1
        self._has_records = bool(stored)
        self._sending_steps: set[StepKey] = set()
        """The steps whose function only makes a call, as `mail.delay` does."""
        self._moved: set[StepKey] = set()
        """The new steps into which a release may have moved a recorded call."""
        self.sent = SentCalls()
        if stored:
            self.sent.load(self._read([record for _number, record in sorted(stored.items())]))

    def send_once(self, call: Outgoing[Any]) -> Any:
        """Make a call, event or signal, unless an earlier run has made it or the next run will."""
        log = self._log
        if running := current_step.get():
            return self._send_in_step(call, running[1]) if running[1].key in self._moved else call.send()
        digest = digest_of(call)
        if self._has_records and (recorded := self.sent.take(call.what, digest, elsewhere_after=self._passed_position)):
            return call.restore(json.loads(recorded))
        if log.refusal is not None:
            raise log.refusal
        if log.stopped is not None:
            return call.restore(None) if self.is_pausing() else call.send()
        wait = log.path.expected
        if wait and not (wait.follows_no_call or log.has_progressed):
            return self.sent.assume_made(call)
        # An error that no step has raised need not have occurred in an earlier run, and nor need its handler's calls.
        log.note_handled_timeout()
        error = sys.exception()
        is_in_new_handler = error is not None and not log.step_that_raised(error)
        is_repeated = self.sent.has_other(call.what)
        if (is_repeated or not is_in_new_handler) and not self.sent.has_raised(call.what, digest):
            log.check_new_call(call.what, digest, is_repeated=is_repeated)
        return self.sent.make(call, digest)

    @property
    def _passed_position(self) -> float:
        """The position up to which the run has left the places of earlier runs' calls behind."""
        path = self._log.path
        if path.expected is not None or path.step_ahead() is not None:
            return -1
        return math.inf if path.has_arrived or self._log.has_progressed else path.last_reached

    def is_pausing(self) -> bool:
        """Return whether the run is ending early, and a later one will come to the same code.

        A `finally` block then runs too soon. A cancelled task has no later run.
        """
        return self._log.stopped is not None and not self._is_revoked

    @cached_property
    def _is_revoked(self) -> bool:
        run = self._log.run
        read = partial(run.store.effects.relatives, [run.effect.task_id])
        return any(task.is_revoked for task in retry_transient(run.runtime.clock, math.inf, read))

    # A release that moves a call into a step

    def note_function(self, key: StepKey, function: object) -> None:
        """Note the function of a step that is about to begin."""
        owner = getattr(function, "__self__", None) if self._has_records else None
        if isinstance(owner, Task | Signature | OutboxBase) and getattr(function, "__name__", "") in _SENDING_METHODS:
            self._sending_steps.add(key)

    def only_sends(self, key: StepKey) -> bool:
        """Return whether a step's function does nothing but make a call that may be recorded."""
        return key in self._sending_steps and key in self._moved

    def takes_over_call(self, key: StepKey, *, is_sleep_over: bool) -> bool:
        """Note a new step, and return whether it may run before the open wait, in place of a recorded call.

        A function that does more than make a call could be work that belongs after the wait. It may run only if the
        task was refused for a call, and if the wait is a sleep that is over, so that no answer can be skipped.
        """
        if not self.sent.expects_call():
            return False
        self._moved.add(key)
        return key in self._sending_steps or (is_sleep_over and self.sent.was_refused)

    def _send_in_step(self, call: Outgoing[Any], step: StoredStep) -> Any:
        digest = digest_of(call)
        may_skip = step.kind is StepKind.RUN and not call.is_in_transaction()  # A transaction has other writes too.
        if may_skip and (recorded := self.sent.take_for_step(call.what, digest, step.label)):
            return call.restore(json.loads(recorded))
        if self.sent.was_refused and self.sent.has_other(call.what):
            self._log.check_new_call(call.what, digest, is_repeated=True)
        wait = self._log.path.expected
        if step.key in self._sending_steps and wait and not wait.beside_branches:
            self._log.leave_path(place_of_step(*step.key))
        return call.send()

    # Storing

    def store(self) -> None:
        """Store the records of the calls that a step has followed. A parallel step waits for that write too."""
        with self._writing:
            records = {}
            chunks = []
            for position, text in self.sent.take_texts():
                record = SentRecord(position, text)
                if len(text) > _INLINE_CHARS:
                    chunks.append(new_chunk(self._log.run.effect.tenant_id, text))
                    record = SentRecord(position, chunk_id=chunks[-1].chunk_id)
                records[self._next_number] = record
                self._next_number += 1
            if records and not is_replaying():
                self._log.store_sent(records, chunks)

    def _read(self, records: Sequence[SentRecord]) -> list[tuple[int, str]]:
        run = self._log.run
        ids = [record.chunk_id for record in records if record.chunk_id]
        read = partial(run.store.effects.chunks, ids)
        texts = retry_transient(run.runtime.clock, math.inf, read, retry_denied=True) if ids else {}
        if not texts.keys() >= set(ids):
            raise DefinitiveError("the record of the calls outside steps is missing from the collection `chunks`")
        return [(record.position, record.text or texts[record.chunk_id]) for record in records]
