"""The record of the calls, events and signals that a workflow has made outside its steps.

Code outside the steps runs again each time that the workflow resumes. A call is therefore recorded once a step follows
it, and later runs skip it. One that only a retry or the task's end follows is not recorded, so a task without steps
stores nothing.

A record is a line with the call's place, a hash of its arguments and the JSON of its result. The place says which task
was called after which step. It tells a call whose arguments have changed from a new call of the same task elsewhere.

A refusal is recorded in place of a result, and later runs raise it again. If it ends the task, a further line withdraws
it, so that a retry makes the call. A call that has raised any other error is tried again by the next run.
"""

from __future__ import annotations

import io
import json
import sys
import threading
from collections import defaultdict, deque
from contextvars import ContextVar
from dataclasses import astuple, dataclass, field
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import ref

from celery import Task
from celery.canvas import Signature
from celery.result import ResultBase
from kombu.utils.encoding import safe_repr

from outbox_core.common.user_code import catchable
from outbox_core.engine.model.chunks import packed, unpacked
from outbox_core.errors import DefinitiveError
from outbox_core.tasks.outbox_base import OutboxBase
from outbox_core.tasks.results import bound_tenants
from outbox_core.tasks.sending.block import current_batch
from outbox_core.tasks.sending.watches import watch_of
from outbox_core.tasks.signals.asking import Answer
from outbox_core.tasks.values.errors import decode_error, encode_error
from outbox_core.tasks.values.hashing import short_hash

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from outbox_core.engine.workflows.steps import SentRecord, StepKey
    from outbox_core.tasks.sending.block import TaskBlock
    from outbox_core.tasks.sending.outgoing import Outgoing

_CHARS_PER_TEXT = 1_000_000
_HASH_CHARS = 8

_SENDING_METHODS = {"delay", "apply_async", "publish", "signal", "append"}
_SENDING_METHODS |= {f"a{name}" for name in _SENDING_METHODS}

_ANY_ARGUMENTS = "any"
"""In place of the hash, for a call that is assumed to have been made without a record."""
_IN_TRANSACTION = "transaction"
"""In place of the hash, for a call that may have been rolled back. No call outside steps matches it."""
_REFUSED = "refused"
"""In place of the hash, to say that a run was refused for calling with other arguments. The result has their hash."""
_MOVED = "moved"
"""In place of the hash, to say that a step has taken over a call. The result has that call's hash and the step."""
_RAISED = "raised"
"""In place of the result, for a call that has raised.

For a refusal, a second such line has a colon and the error after the hash. A colon alone withdraws that refusal.
"""

_last_step: ContextVar[tuple[object, str]] = ContextVar("outbox_last_step", default=(None, ""))
"""A token of the run, and the label of the step that the current branch has last passed."""


class _Place(NamedTuple):
    """`after` and `what` are hashes of the preceding step's label, and of the description of the call."""

    after: str
    in_handler: bool
    what: str


_ASIDE = _Place("aside", in_handler=False, what="any")
"""The place of a call by `before_start`, or by a thread that lacks the run's context. It is no part of the path."""


class _Refusal(NamedTuple):
    """The record of a refused call. `text` is the packed JSON of the error, and of the result that a batch returned."""

    place: _Place
    digest: str
    text: str


@dataclass
class _Section:
    """The calls that a run has made between two steps."""

    lines: io.StringIO = field(default_factory=io.StringIO)
    buffered: deque[tuple[TaskBlock | Answer, _Place, str, object]] = field(default_factory=deque)
    """The calls whose batch or `ask` may not have ended yet, each with its hash and its result."""
    has_assumed: bool = False
    """Whether a call was skipped on the assumption that an earlier run has made it without a record."""

    def add(self, place: _Place, digest: str, result: str = "null") -> None:
        self.lines.write(f"{place.after} {place.in_handler:d} {place.what} {digest} {result}\n")


def _has_ended(pending: TaskBlock | Answer) -> bool:
    return pending.has_ended if isinstance(pending, Answer) else pending.is_stored or pending.refusal is not None


def digest_of(call: Outgoing[Any]) -> str:
    """Return the hash by which later runs recognize a call. It does not depend on the order of a dictionary."""
    identity = (call.what, call.identity())
    try:
        text = json.dumps(identity, sort_keys=True, default=_content)
    except (TypeError, ValueError, RecursionError):  # Pickle also takes cycles, and keys of any type.
        text = _content(identity)
    return sha256(text.encode(errors="replace")).hexdigest()[:16]


def _content(value: object) -> Any:
    """Return what JSON can show of another object. Its `repr` may leave out its attributes."""
    if isinstance(value, set | frozenset):
        return sorted(map(repr, value))
    if not callable(value) and (attributes := getattr(value, "__dict__", None)):
        return [type(value).__qualname__, attributes]
    try:
        return repr(value)
    except catchable():  # `safe_repr` alone would swallow a time limit that ends a slow `__repr__`.
        return safe_repr(value)  # type: ignore[no-untyped-call]


def _as_json(result: Any) -> str:
    if isinstance(result, ResultBase):
        duplicate = watch_of(result).error or getattr(result, "duplicate", None)
        result = [result.as_tuple(), bound_tenants(result), duplicate]
    elif isinstance(result, Answer):
        result = result.as_record()
    return json.dumps(result, default=astuple, separators=(",", ":"))


class SentCalls:
    """The records of earlier runs that this run has not matched yet, and the calls that it has made. Thread-safe."""

    def __init__(self, app: Any) -> None:
        self._app = app
        self._lock = threading.Lock()
        self._token = object()
        self.has_records = False
        self.taking_over: set[StepKey] = set()
        """The new steps into which a release may have moved a recorded call."""
        self._sending_steps: set[StepKey] = set()
        """The steps whose function only makes a call, as `mail.delay` does."""
        self._unmatched: dict[_Place, dict[str, deque[str | _Refusal]]] = {}
        """The results of the recorded calls, by their place and hash."""
        self._aside: dict[str, deque[str | _Refusal]] = {}
        self._positions: dict[_Place, int] = {}
        """The position of the step that has followed each place."""
        self._raised: set[tuple[_Place, str]] = set()
        self._refusals: list[tuple[ref[Exception], _Section | None, _Place, str]] = []
        """The refusals that this run has raised, with their places and hashes. One from a record has no section."""
        self._moved: dict[str, set[tuple[_Place, str]]] = defaultdict(set)
        """For the label of each step that has taken over calls, the places and hashes of their records."""
        self.was_refused = False
        """Whether a run was refused because a call had other arguments than its record."""
        self._new_item = ""
        """The hash of that call, if a loop has made it. Unless it has a fresh argument, it is for a new item."""
        self._has_new_item = False
        self._section: _Section | None = None
        self._followed: list[tuple[int, _Section]] = []
        """The sections to store, each with the position of the step that has followed it."""

    # The calls of earlier runs

    def load(self, records: Mapping[int, SentRecord], read: Callable[[Sequence[str]], Mapping[str, str]]) -> None:
        """Take over the stored records, unless that was done already. `read` returns the texts of chunks."""
        if self.has_records:
            return
        ids = [record.chunk_id for record in records.values() if record.chunk_id]
        texts = read(ids) if ids else {}
        if not texts.keys() >= set(ids):
            raise DefinitiveError("the record of the calls outside steps is missing from the collection `chunks`")
        self.has_records = True
        unmatched: dict[_Place, dict[str, deque[str | _Refusal]]] = defaultdict(lambda: defaultdict(deque))
        for _number, record in sorted(records.items()):
            for line in (record.text or texts[record.chunk_id]).splitlines():
                after, in_handler, what, digest, result = line.split(" ", 4)
                place = _Place(after, in_handler == "1", what)
                digest, is_refusal, error = digest.partition(":")
                if digest == _REFUSED:
                    self.was_refused = True
                    self._new_item = json.loads(result) if sum(map(len, unmatched.get(place, {}).values())) > 1 else ""
                elif digest == _MOVED:
                    own_digest, label = json.loads(result)
                    self._moved[label].add((place, own_digest))
                elif is_refusal and not error:
                    results = unmatched[place][digest]
                    for refusal in [one for one in results if isinstance(one, _Refusal)][-1:]:
                        results.remove(refusal)
                elif result == _RAISED and not error:
                    self._raised.add((place, digest))
                else:
                    unmatched[place][digest].append(_Refusal(place, digest, error) if error else result)
                    self._positions[place] = record.position
        self._aside = unmatched.pop(_ASIDE, {})
        for place, by_hash in unmatched.items():
            if remaining := {digest: results for digest, results in by_hash.items() if results}:
                self._unmatched[place] = remaining

    def _place(self, what: str) -> _Place:
        token, label = _last_step.get()
        after = short_hash(label if token is self._token else "", _HASH_CHARS)
        return _Place(after, sys.exception() is not None, short_hash(what, _HASH_CHARS))

    def take(self, what: str, digest: str, *, elsewhere_after: float) -> str | _Refusal | None:
        """Return a call's record for `restore`, or None if it has none.

        A release can add or remove the preceding step, so the record may be of another place, if the position of the
        step that followed it is above `elsewhere_after`.
        """
        place = self._place(what)
        with self._lock:
            if result := self._take(place, digest) or self._take(place, _ANY_ARGUMENTS):
                return result
            others = (one for one, results in self._unmatched.items() if digest in results)
            return self._take(next((one for one in others if self._positions[one] > elsewhere_after), place), digest)

    def take_for_step(self, what: str, digest: str, label: str) -> str | _Refusal | None:
        """Like `take`, for a call that a release has moved into a step. After a refusal, its arguments may differ."""
        place = self._place(what)
        with self._lock:
            recorded = list(self._unmatched.get(place, ()))
            self._has_new_item |= digest == self._new_item
            may_differ = _ANY_ARGUMENTS in recorded or (self.was_refused and not self._has_new_item)
            if digest not in recorded and recorded and may_differ:
                digest = recorded[0]
            if result := self._take(place, digest):
                self._moved[label].clear()
                section = _Section()
                section.add(place, _MOVED, json.dumps([digest, label]))
                self._followed.append((self._positions[place], section))
        return result

    def _take(self, place: _Place, digest: str) -> str | _Refusal | None:
        results = self._unmatched.get(place, {})
        if digest not in results:
            return None
        result = results[digest].popleft()
        if not results[digest]:
            del results[digest]
        if not results:
            del self._unmatched[place]
        return result

    def restore(self, call: Outgoing[Any], recorded: str | _Refusal) -> Any:
        """Return a recorded call's result, or raise its refusal. A batch's refusal is raised when the batch ends."""
        if isinstance(recorded, str):
            return call.restore(json.loads(recorded))
        encoded, result = json.loads(unpacked(recorded.text))
        block = current_batch.get() if result else None
        error = (block and block.recorded_refusal) or decode_error(self._app, "json", encoded)
        with self._lock:
            self._refusals.append((ref(error), None, recorded.place, recorded.digest))
        if block is None:
            raise error
        block.recorded_refusal = error
        return call.restore(json.loads(result))

    def has_raised(self, what: str, digest: str) -> bool:
        """Return whether an earlier run has tried this call, and got an error."""
        return (self._place(what), digest) in self._raised

    def has_other(self, what: str) -> bool:
        """Return whether an earlier run has made such a call here that this run has not matched."""
        return self._place(what) in self._unmatched

    def expects_call(self) -> bool:
        """Return whether an earlier run has made any call here that this run has not matched."""
        after = self._place("").after
        with self._lock:
            return any(one.after == after for one in self._unmatched)

    def has_calls_after(self, position: int) -> bool:
        """Return whether an unmatched call has followed the step at a position, other than in an exception handler."""
        with self._lock:
            return any(self._positions[one] > position and not one.in_handler for one in self._unmatched)

    # A release that moves a call into a step

    def note_function(self, key: StepKey, function: object) -> None:
        """Note the function of a step that is about to begin."""
        owner = getattr(function, "__self__", None)
        if isinstance(owner, Task | Signature | OutboxBase) and getattr(function, "__name__", "") in _SENDING_METHODS:
            self._sending_steps.add(key)

    def only_sends(self, key: StepKey) -> bool:
        """Return whether a step's function does nothing but make a call that may be recorded."""
        return key in self._sending_steps and key in self.taking_over

    def takes_over_call(self, key: StepKey, *, is_sleep_over: bool) -> bool:
        """Note a new step, and return whether it may run before the open wait, in place of a recorded call.

        A function that does more than make a call could be work that belongs after the wait. It may run only if the
        task was refused for a call, and if the wait is a sleep that is over, so that no answer can be skipped.
        """
        if not self.expects_call():
            return False
        self.taking_over.add(key)
        return key in self._sending_steps or (is_sleep_over and self.was_refused)

    # The calls of this run

    def make_aside(self, call: Outgoing[Any], *, is_behind: bool) -> Any:
        """Skip a call from `_ASIDE` that has a record, or else make it. The run `is_behind` what it has stored.

        Such a call never stops the task. With new arguments it can be meant for every run, or be that of other code.
        """
        digest = digest_of(call)
        with self._lock:
            recorded = results.popleft() if (results := self._aside.get(digest)) else None
        if recorded:
            return self.restore(call, recorded)
        return call.send() if is_behind else self.make(call, digest, _ASIDE)

    def make(self, call: Outgoing[Any], digest: str, place: _Place | None = None) -> Any:
        """Make a call, and return its result."""
        place = place or self._place(call.what)
        try:
            result = call.send()
        except BaseException as error:
            with self._lock:
                section = self._open_section()
                if isinstance(error, DefinitiveError):
                    self._add_refusal(section, place, digest, error)
                else:
                    section.add(place, digest, _RAISED)
            raise
        is_in_transaction = call.is_in_transaction()
        with self._lock:
            section = self._open_section()
            if is_in_transaction:
                section.add(place, _IN_TRANSACTION)
            elif pending := (result if isinstance(result, Answer) else current_batch.get()):
                section.buffered.append((pending, place, digest, result))
                self._add_ended(section)
            else:
                section.add(place, digest, _as_json(result))
        return result

    def _add_ended(self, section: _Section) -> None:
        """Add the lines of the buffered calls that have ended by now. A merged call has its final id only then."""
        while section.buffered and _has_ended(section.buffered[0][0]):
            pending, place, digest, result = section.buffered.popleft()
            if pending.refusal is None:
                section.add(place, digest, _as_json(result))
            else:
                self._add_refusal(
                    section, place, digest, pending.refusal, "" if pending is result else _as_json(result)
                )

    def _add_refusal(self, section: _Section, place: _Place, digest: str, error: Exception, result: str = "") -> None:
        text = packed(json.dumps([encode_error(self._app, "json", error), result]))
        section.add(place, digest, _RAISED)
        section.add(place, f"{digest}:{text}", _RAISED)
        self._refusals.append((ref(error), section, place, digest))

    def withdraw_refusals(self, errors: Iterable[BaseException]) -> None:
        """Let a retry make the calls whose refusals are among the errors with which the run has ended."""
        withdrawn = _Section()
        error_ids = set(map(id, errors))
        with self._lock:
            for _position, section in self._followed:
                self._add_ended(section)
            for error, own_section, place, digest in self._refusals:
                is_stored = own_section is None or own_section is not self._section
                if is_stored and id(error()) in error_ids:
                    withdrawn.add(place, f"{digest}:", _RAISED)
            self._followed.append((0, withdrawn))

    def assume_made(self, call: Outgoing[Any]) -> Any:
        """Skip a call that precedes a wait without `follows_no_call`, and return a stand-in for its result."""
        result = call.restore(None)
        with self._lock:
            section = self._open_section()
            section.add(self._place(call.what), _ANY_ARGUMENTS, _as_json(result))
            section.has_assumed = True
        return result

    def note_refused(self, what: str, digest: str) -> None:
        """Note that a call was not made, because an earlier run has made it with other arguments."""
        place = self._place(what)
        with self._lock:
            if not self.was_refused:
                self._open_section().add(place, _REFUSED, json.dumps(digest))

    def _open_section(self) -> _Section:
        self._section = self._section or _Section()
        self._add_ended(self._section)  # Equal calls get their records in the order of the lines.
        return self._section

    @property
    def has_new_calls(self) -> bool:
        """Whether the run has made a call that no step has followed yet."""
        return self._section is not None

    @property
    def has_assumed(self) -> bool:
        """Whether the run has skipped a call without a record, and no stored step has confirmed that since."""
        return self._section is not None and self._section.has_assumed

    def note_followed(self, position: int) -> None:
        """Have the new calls recorded, because the step at this position follows them."""
        with self._lock:
            if self._section is not None:
                self._followed.append((position, self._section))
                self._section = None

    def note_passed(self, label: str) -> None:
        """Note that the current branch has passed a step. One that has taken over a call leaves the place as it is."""
        if label not in self._moved:
            _last_step.set((self._token, label))
            return
        with self._lock:
            for place, digest in self._moved[label]:
                self._take(place, digest)

    @property
    def has_texts(self) -> bool:
        """Whether `take_texts` may yield anything."""
        return bool(self._followed)

    def take_texts(self) -> Iterator[tuple[int, str]]:
        """Yield each new record's position and text. A call that a batch still holds is left for later."""
        with self._lock:
            followed, self._followed = self._followed, []
            for position, section in followed:
                section.buffered = deque(sorted(section.buffered, key=lambda call: not _has_ended(call[0])))
                self._add_ended(section)
                if section.buffered:
                    self._followed.append((position, _Section(buffered=section.buffered)))
        for position, section in followed:
            section.lines.seek(0)
            while text := "".join(section.lines.readlines(_CHARS_PER_TEXT)):
                yield position, text
